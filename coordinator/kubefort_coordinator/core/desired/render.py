"""Render each host's NodeSpec from the records. No I/O; no other module decides what a spec contains."""

import contextlib
import functools
import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import host_capacity, node_prefix
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, OWN_PROXY, PROXY, components_of
from kubefort.kubeadm.node_pools import lasting, registration_labels, with_pool
from kubefort.model.hosts.spec import STAGES, Artifact, Balancer, Node, NodeSpec, Stage, Upgrade
from kubefort.model.network import bgp
from kubefort.model.settings import named_addons
from kubefort.model.settings.cluster import (
    CONTROL_PLANE,
    SETTINGS,
    CAName,
    Cluster,
    ComponentSettings,
    EtcdSnapshots,
    ProvidedCA,
    RunMode,
)
from kubefort.model.settings.host_files import files_for, without_s3_credentials
from kubefort.model.settings.removed_flags import in_version

from kubefort_coordinator.core.desired.key_versions import rotated_keys, rotating_keys
from kubefort_coordinator.core.desired.load_balancers import balancer_mode, balancer_of
from kubefort_coordinator.core.desired.service_addresses import SERVICE_FIELDS, with_addresses_of
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

_WORKERS_BINARIES = ("kubelet", "kubectl", "kubeadm", "crictl")
_NODE_PORTS = "service-node-port-range"
MAX_CANDIDATES = 16

_network = functools.lru_cache(8)(ipaddress.ip_network)


def _default_of(field: msgspec.structs.FieldInfo) -> Any:
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()


_CHANGEABLE_FIELD_TYPES = {
    field.name: field.type
    for field in msgspec.structs.fields(Cluster)
    if SETTINGS[field.name].change in ("at-once", "rollout")
}
_COORDINATOR_ONLY = {
    field.name: _default_of(field) for field in msgspec.structs.fields(Cluster) if not SETTINGS[field.name].on_hosts
}
"""The defaults that hosts get in place of the settings on which they do not act."""


def reaches(host: HostRecord, stage: Stage) -> bool:
    """Return whether a host's desired stage is `stage` or a later one."""
    return STAGES.index(host.stage) >= STAGES.index(stage)


def pod_cidrs(cluster: Cluster, index: int) -> tuple[str, ...]:
    """Return host number `index`'s CIDR in each pod subnet.

    Return () if another network plugin assigns pod addresses. Raises InvalidInput if a subnet is exhausted.
    """
    if cluster.pod_network != "routed":
        return ()
    return tuple(_pod_cidr(cluster, subnet, index) for subnet in cluster.pod_subnets)


def _pod_cidr(cluster: Cluster, pod_subnet: str, index: int) -> str:
    subnet = _network(pod_subnet)
    prefix = node_prefix(cluster, subnet)
    capacity = host_capacity(cluster, subnet)
    if index >= capacity:
        raise InvalidInput(
            f"pod subnet {subnet} has no /{prefix} left: it holds {capacity} hosts, and this would be host {index + 1}",
            "remove a host with `kfctl node remove NAME`; podSubnets cannot be changed, so more hosts need a new "
            "cluster with a larger subnet",
        )
    addresses_per_host = 2 ** (subnet.max_prefixlen - prefix)
    return f"{subnet.network_address + index * addresses_per_host}/{prefix}"


def pod_index_of(cluster: Cluster, cidrs: tuple[str, ...]) -> int | None:
    """Reverse `pod_cidrs`. Return None if `cidrs` are not those of any host number."""
    with contextlib.suppress(ValueError, IndexError, InvalidInput):
        cidr = ipaddress.ip_network(cidrs[0])
        subnet = _network(cluster.pod_subnets[0])
        index = (int(cidr.network_address) - int(subnet.network_address)) // cidr.num_addresses
        return index if index >= 0 and pod_cidrs(cluster, index) == cidrs else None
    return None


def free_pod_index(hosts: Iterable[HostRecord]) -> int:
    """Return the lowest unused pod CIDR index."""
    taken = {host.pod_index for host in hosts}
    return next(index for index in range(len(taken) + 1) if index not in taken)


def node_of(cluster: Cluster, host: HostRecord) -> Node:
    """Return the desired Kubernetes node of a host."""
    return Node(
        name=host.name,
        address=host.address,
        role=host.role,
        pod_cidrs=pod_cidrs(cluster, host.pod_index),
        labels=host.node_labels,
        # A kubelet registers with every taint, and an agent of 0.1.0 rejects a spec that has the flag.
        taints=tuple(msgspec.structs.replace(taint, registration_only=False) for taint in host.node_taints),
        second_address=second_address(cluster, host) or "",
        previous_addresses=host.previous_addresses,
        registration_labels=registration_labels(host.pool, host.labels),
    )


def peer_of(cluster: Cluster, host: HostRecord) -> Node:
    """Return a host's node as the other hosts see it. They have no route to the pods of a host that was left behind."""
    node = node_of(cluster, host)
    return msgspec.structs.replace(node, pod_cidrs=()) if host.left_behind else node


def labelled_node_of(cluster: Cluster, host: HostRecord) -> Node:
    """Return `node_of` as the coordinator writes it to the Node object.

    It has the label that excludes the kube-proxy DaemonSet if the host runs its own kube-proxy. It lacks the taints for
    registration only: the kubelet sets those, and a driver may remove them before the join has ended.
    """
    node = msgspec.structs.replace(node_of(cluster, host), taints=lasting(host.node_taints))
    runs_own_proxy = run_modes(cluster, host)[PROXY] != "static-pod"
    return msgspec.structs.replace(node, labels={**node.labels, OWN_PROXY: ""}) if runs_own_proxy else node


def second_address(cluster: Cluster, host: HostRecord) -> str | None:
    """Return the host's address in the other IP family: "" unless the cluster is dual-stack, None if it is missing."""
    is_dual_stack = len({_is_ipv6(subnet) for subnet in cluster.pod_subnets}) == 2
    if not is_dual_stack:
        return ""
    virtual_ip = cluster.vip.address if cluster.vip else None
    for address in host.facts.addresses:
        if _is_ipv6(address) != _is_ipv6(host.address) and address != virtual_ip:
            return address
    return None


def _is_ipv6(address_or_subnet: str) -> bool:
    return ":" in address_or_subnet


def run_modes(cluster: Cluster, host: HostRecord) -> dict[str, RunMode]:
    """Return component → run mode on a host. For a worker, the only component is kube-proxy."""
    return {name: host.run_modes.get(name) or cluster.component(name).run_mode for name in components_of(host.role)}


def with_run_modes(cluster: Cluster, modes: Mapping[str, RunMode]) -> Cluster:
    """Return a copy of the cluster with these run modes."""
    changed = {
        name: msgspec.structs.replace(cluster.component(name), run_mode=mode)
        for name, mode in modes.items()
        if cluster.component(name).run_mode != mode
    }
    return msgspec.structs.replace(cluster, components={**cluster.components, **changed}) if changed else cluster


def with_settings(cluster: Cluster, settings: Mapping[str, ComponentSettings]) -> Cluster:
    """Return a copy of the cluster with these component settings, keeping the run modes."""
    changed = {
        name: msgspec.structs.replace(new, run_mode=cluster.component(name).run_mode) for name, new in settings.items()
    }
    return msgspec.structs.replace(cluster, components={**cluster.components, **changed}) if changed else cluster


def with_fields(cluster: Cluster, fields: Mapping[str, object]) -> Cluster:
    """Return a copy of the cluster with these fields, given as JSON data. Raises InvalidInput if one is invalid."""
    if not fields:
        return cluster
    try:
        values = {name: msgspec.convert(data, _CHANGEABLE_FIELD_TYPES[name]) for name, data in fields.items()}
        return msgspec.structs.replace(cluster, **values)
    except (KeyError, msgspec.ValidationError) as error:
        raise InvalidInput(f"cannot change the cluster settings: invalid field: {error}") from error


def cluster_of(cluster: Cluster, host: HostRecord) -> Cluster:
    """Return the settings that a host uses. They differ from the cluster's while a change rolls out."""
    # A reverted host can have empty settings for a component that the cluster does not list. They change nothing.
    settings = {
        name: own for name, own in host.settings.items() if name in cluster.components or own != ComponentSettings()
    }
    return with_fields(with_settings(cluster, settings), host.fields)


def artifacts_for(cluster: Cluster, host: HostRecord, artifacts: Iterable[Artifact]) -> tuple[Artifact, ...]:
    """Return the artifacts that a host needs. A component's binary is needed only in the systemd run mode."""
    modes = run_modes(cluster, host)
    is_needed = _control_plane_needs if host.role == CONTROL_PLANE else _worker_needs
    return tuple(artifact for artifact in artifacts if is_needed(artifact, modes))


def _control_plane_needs(artifact: Artifact, modes: Mapping[str, RunMode]) -> bool:
    if artifact.kind == "image" or artifact.name not in modes:
        return True
    return modes[artifact.name] == "systemd"


def _worker_needs(artifact: Artifact, modes: Mapping[str, RunMode]) -> bool:
    if artifact.kind == "binary":
        return artifact.name in _WORKERS_BINARIES or modes.get(artifact.name) == "systemd"
    return artifact.name not in CONTROL_PLANE_COMPONENTS


def version_of(record: ClusterRecord, host: HostRecord) -> str:
    """Return a host's Kubernetes version. During an upgrade, this is the old version until all hosts are done."""
    return host.version or record.cluster.kubernetes_version


def running_version(record: ClusterRecord, host: HostRecord) -> str:
    """Return the Kubernetes version that a host runs: the old one until its own upgrade is done."""
    if host.node_upgrade is not None and host.node_upgrade.done:
        return host.node_upgrade.version
    return version_of(record, host)


def defaults_for_new_host(record: ClusterRecord, control_planes: Iterable[HostRecord]) -> int:
    """Return the version of the defaults with which a host joins: the newest that the cluster already uses."""
    return max((record.defaults_version, *(host.defaults_version for host in control_planes)))


def bootstrap_sample(record: ClusterRecord) -> tuple[str, ...]:
    """Return the hosts that each host of the bootstrap checks its route to, for the pod network or for VRRP."""
    has_vrrp = record.cluster.vip is not None and not record.announces_vip
    is_checked = not record.bootstrapped and (record.cluster.pod_network == "routed" or has_vrrp)
    return tuple(entry.name for entry in record.expected[:MAX_CANDIDATES]) if is_checked else ()


def render(
    record: ClusterRecord,
    hosts: Iterable[HostRecord],
    host: HostRecord,
    artifacts: Iterable[Artifact],
    upcoming: Iterable[Artifact] = (),
    *,
    secrets: Mapping[str, str] | None = None,
    bundles: Mapping[str, tuple[Artifact, ...]] | None = None,
) -> NodeSpec:
    """Return a host's spec, with generation 0.

    Of the `hosts`, only the control-plane hosts and the `bootstrap_sample` matter. `artifacts` belong to the host's
    version and `upcoming` to its upgrade target. See NodeSpec for `secrets` and `bundles`.
    """
    hosts = tuple(hosts)
    is_control_plane = host.role == CONTROL_PLANE
    modules = named_addons.modules(record.cluster.addons)
    host_settings = _host_settings(record.cluster, host)
    # From here on, `cluster` and `record` have only what this host uses in its Kubernetes version.
    cluster = in_version(host_settings, version_of(record, host), record.removed_gates)
    record = msgspec.structs.replace(record, cluster=cluster)
    cluster_with_run_modes = with_run_modes(cluster, {**run_modes(cluster, host), **balancer_mode(host)})
    balancer = balancer_of(record, host, hosts)
    upgrade = None
    if host.node_upgrade:
        # `host_settings` still has the settings that only the new version may use.
        upgrade_artifacts = artifacts_for(host_settings, host, upcoming)
        upgrade = Upgrade(host.node_upgrade.version, upgrade_artifacts, host.node_upgrade.step, record.removed_gates)
    spec = NodeSpec(
        generation=0,
        cluster=cluster_with_run_modes if is_control_plane else _worker_settings(cluster_with_run_modes, balancer),
        node=node_of(cluster, host),
        stage=host.stage,
        peers=_peers(cluster, hosts, host),
        candidates=_candidates(record, hosts, host),
        artifacts=artifacts_for(cluster, host, artifacts),
        ignored_checks=tuple(dict.fromkeys((*record.ignored_checks, *host.ignored_checks))),
        balancer=balancer,
        paused_until=host.paused_until,
        restarts=host.restarts,
        secrets=dict(secrets or {}),
        rotating_keys=rotating_keys(record, host),
        key_versions=rotated_keys(record, host),
        renew_before=host.renew_before,
        upgrade=upgrade,
        smoke_test=host.smoke_test,
        snapshots=host.snapshots,
        restore_check=host.restore_check,
        accepted_data=host.accepted_data,
        term=record.term,
        adopted=host.adopted,
        store_epoch=record.store_epoch,
        self_upgrade=host.self_upgrade,
        containerd=host.containerd,
        reboot=host.reboot_request,
        modules=modules,
        defaults_version=host.defaults_version,
        hand_back=host.hand_back,
        tunnel=record.tunnel if host_settings.announces_pods else "",
    )
    if not is_control_plane:
        return spec
    return msgspec.structs.replace(
        spec,
        etcd=host.etcd,
        bundles=dict(bundles or {}),
        vip_leaving=record.announces_vip and record.drained_api_server == host.name,
        vip_keys=record.vip_keys,
        vip_send_key=record.vip_send_key,
        vip_auth=record.vip_auth,
        vip_holder=record.vip_holder,
        other_vips=record.other_vips,
    )


def _host_settings(cluster: Cluster, host: HostRecord) -> Cluster:
    """Return the cluster's settings with the pool's and the host's, without those on which this host does not act."""
    settings = for_host(with_pool(cluster_of(cluster, host), host.pool), host.kubelet)
    settings = without_s3_credentials(settings)
    settings = msgspec.structs.replace(
        settings, files=files_for(settings, host.role), bgp=bgp.of_host(settings.bgp, host), **_COORDINATOR_ONLY
    )
    if host.untainted:
        return msgspec.structs.replace(settings, control_plane_workloads=True)
    return settings


def _peers(cluster: Cluster, hosts: Iterable[HostRecord], host: HostRecord) -> tuple[Node, ...]:
    """Return the other control-plane hosts from the stage "prepared" on, sorted by name."""
    peers = [
        peer for peer in hosts if peer.role == CONTROL_PLANE and peer.name != host.name and reaches(peer, "prepared")
    ]
    peers.sort(key=lambda peer: peer.name)
    return tuple(peer_of(cluster, peer) for peer in peers)


def _worker_settings(cluster: Cluster, balancer: Balancer | None) -> Cluster:
    """Return the settings for a worker that runs `balancer`. Those of the control plane can hold credentials.

    It keeps the NodePort range for its firewall, and the API server's SANs, which its own certificate must not have.
    """
    worker_components = ["kubelet", "containerd", PROXY]
    if balancer is not None:
        worker_components.append(balancer.kind)
    components = {name: settings for name, settings in cluster.components.items() if name in worker_components}
    if ports := cluster.component("kube-apiserver").flag(_NODE_PORTS):
        components["kube-apiserver"] = ComponentSettings(extra_args={_NODE_PORTS: ports})
    # Of the CAs, a worker learns only whether the Kubernetes CA is external.
    external_cas: dict[CAName, ProvidedCA] = {}
    if "kubernetes" in cluster.external_cas:
        external_cas["kubernetes"] = ProvidedCA("")
    return msgspec.structs.replace(
        cluster,
        components=components,
        certificate_authorities=external_cas,
        etcd_snapshots=EtcdSnapshots(),
        external_etcd=(),
        etcd_cert_sans=(),
    )


def _candidates(record: ClusterRecord, hosts: Iterable[HostRecord], host: HostRecord) -> tuple[Node, ...]:
    """Return the hosts that are checked together with `host`, and so are not its peers yet."""
    if host.stage != "enrolled":
        return ()
    names = set(bootstrap_sample(record)) - {host.name}
    candidates = [candidate for candidate in hosts if candidate.name in names and candidate.stage == "enrolled"]
    # A host learns nothing about another host's pool.
    return tuple(node_of(record.cluster, msgspec.structs.replace(candidate, pool=None)) for candidate in candidates)


HOST_OWNED_FIELDS = ("renew_before", "restarts", "snapshots")
"""Spec fields that a restored coordinator copies from a diverged host, whose values are newer."""


_STORE_FIELDS = ("store_epoch", "bundles")


def changed_since(held: NodeSpec, published: NodeSpec, now: float) -> list[str]:
    """Return the fields in which the host's spec differs from the published one.

    The generation, the term, the store fields, SERVICE_FIELDS and HOST_OWNED_FIELDS are ignored. So is a pause that is
    over at `now`.
    """
    if held.paused_until <= now:
        held = msgspec.structs.replace(held, paused_until=published.paused_until)
    ignored = ("generation", "term", *_STORE_FIELDS, *SERVICE_FIELDS, *HOST_OWNED_FIELDS)
    fields = [name for name in NodeSpec.__struct_fields__ if name not in ignored]
    return [name for name in fields if getattr(held, name) != getattr(published, name)]


def next_spec(published: NodeSpec | None, rendered: NodeSpec, *, force: bool = False) -> NodeSpec | None:
    """Return `rendered` with the next generation, or None if nothing changed. SERVICE_FIELDS need no generation."""
    if published is None:
        return msgspec.structs.replace(rendered, generation=1)
    same_generation = msgspec.structs.replace(rendered, generation=published.generation)
    differs_beyond_services = with_addresses_of(published, same_generation) != same_generation
    if force or differs_beyond_services:
        return msgspec.structs.replace(rendered, generation=published.generation + 1)
    differs_only_in_services = same_generation != published
    if differs_only_in_services:
        return same_generation
    return None
