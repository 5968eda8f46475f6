"""The configure operation: change settings on a running cluster. The hosts get them in a rollout."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import get_args

import msgspec
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import BALANCERS
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.operations.operation import ConfigureArguments, Loss
from kubefort.model.settings.cluster import SETTINGS, Cluster, HostKubelet
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.model.text import format_names

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_settings
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases import objects, writes
from kubefort_coordinator.core.phases.kube_proxy import WaitForKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.features.nodes import labels
from kubefort_coordinator.features.nodes.labels import LabelNode
from kubefort_coordinator.features.reconfigure import convert, restart
from kubefort_coordinator.features.reconfigure.cert_sans import AddCertSANs, RemoveCertSANs
from kubefort_coordinator.features.reconfigure.control_plane_taint import AdmitWorkloads, taint_writes
from kubefort_coordinator.features.reconfigure.core_components import (
    ADDONS,
    RemoveCoreComponents,
    deletions,
    turned_off,
)
from kubefort_coordinator.features.reconfigure.effects import (
    affected_components,
    requested,
    restarted_by,
    restarts_on_host,
)
from kubefort_coordinator.features.reconfigure.host_settings import (
    CheckBgp,
    Reconfigure,
    RecordSettings,
    RepairMembers,
    RestartWithSettings,
    WriteFiles,
)
from kubefort_coordinator.features.reconfigure.tunnel import HoldTunnel, ReleaseTunnel
from kubefort_coordinator.features.reconfigure.validation import check_settings

ORDER = (*convert.ORDER, *BALANCERS, "kubelet")


def resolve(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Order all hosts. Hosts on which an earlier change stopped go first, because they may be unhealthy.

    A return to the recorded settings has no health checks between hosts: the bad ones may still be doing damage.
    """
    members = coordinator.hosts.members()
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    unfinished = [host.name for host in members if host.settings or host.fields]
    new = with_fields(with_settings(cluster, arguments.components), arguments.fields)
    if unfinished and not arguments.kubelets and not restarted_by(cluster, new):
        gate = msgspec.structs.replace(arguments.gate, settle_s=0.0, ignored=get_args(GateName))
        arguments = msgspec.structs.replace(arguments, gate=gate)
    return rollout.resolve(arguments, coordinator, [host.name for host in members], first=unfinished)


def replan(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Follow joins and removals, and drop the labels and kubelet settings of the removed hosts."""
    members = {host.name for host in coordinator.hosts.members()}
    return msgspec.structs.replace(
        rollout.replan(arguments, coordinator),
        nodes={name: each for name, each in arguments.nodes.items() if name in members},
        kubelets={name: each for name, each in arguments.kubelets.items() if name in members},
    )


def phases(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Record the settings only after the last gate, so that the recorded ones are known to work."""
    arguments = msgspec.structs.replace(arguments, fields=_fields(arguments, "rollout"))  # `begin` records the others
    components = arguments.components
    modes = arguments.run_modes
    fields = arguments.fields
    record = RecordSettings(components=components, run_modes=modes, fields=fields, skipped=arguments.skipped)
    at_once = _without_restart(arguments, coordinator)
    proxy = WaitForKubeProxy(max_unavailable=arguments.max_unavailable)
    is_repair = _is_repair(coordinator)
    first = []
    changes_hosts = components or fields or arguments.kubelets or arguments.nodes or arguments.cert_sans
    if changes_hosts and _changes_configuration(arguments):
        first.append(writes.TryWrites(writes=partial(_required_writes, arguments, coordinator, is_repair=is_repair)))
    return (
        *first,
        *((CheckBgp(arguments=arguments),) if fields.get("bgp") else ()),
        *(LabelNode(name, each) for name, each in arguments.nodes.items()),
        *((AddCertSANs(names=arguments.cert_sans),) if arguments.cert_sans else ()),
        *((HoldTunnel(skipped=arguments.skipped, fields=fields),) if "bgp" in fields else ()),
        *_rollout(arguments, coordinator, [host for host in arguments.hosts if host not in at_once]),
        *((WriteFiles(hosts=tuple(at_once), fields=fields),) if at_once else ()),
        *((RemoveCoreComponents(fields=fields),) if fields.keys() & {"kube_proxy", "dns"} else ()),
        *((AdmitWorkloads(fields=fields),) if "control_plane_workloads" in fields else ()),
        *((record,) if components or modes or fields else ()),
        *((ReleaseTunnel(skipped=arguments.skipped),) if "bgp" in fields else ()),
        *((RemoveCertSANs(names=arguments.removed_sans),) if arguments.removed_sans else ()),
        *((ApplyObjects(is_repair=is_repair),) if _changes_configuration(arguments) else ()),
        *((ApplyCoreComponents(is_repair=is_repair), proxy) if ADDONS & affected_components(arguments) else ()),
    )


def _changes_configuration(arguments: ConfigureArguments) -> bool:
    """Return whether kubeadm's ConfigMaps may change. None of them describes the files."""
    if arguments.components or arguments.run_modes or arguments.nodes or arguments.kubelets:
        return True
    return bool(arguments.cert_sans or arguments.removed_sans) or arguments.fields.keys() != {"files"}


def _is_repair(coordinator: Coordinator) -> bool:
    """Return whether an earlier change has stopped halfway, or a control-plane host is unhealthy."""
    if any(host.settings or host.fields for host in coordinator.hosts.members()):
        return True
    return any(host_health.health_blocker(coordinator, host.name) for host in coordinator.hosts.control_planes())


def _object_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the writes that follow from the settings, and that a repair can leave for later."""
    changed = requested(arguments, coordinator.records.require_cluster().cluster)
    if not coordinator.bundles.has(changed.kubernetes_version) or not coordinator.hosts.control_planes():
        return []  # the objects cannot be built, which their phase reports
    wanted = []
    if _changes_configuration(arguments):
        wanted += objects.configuration(coordinator, changed)
    if ADDONS & affected_components(arguments):
        wanted += objects.core_components(coordinator, changed)
    return writes.of_objects(wanted)


def _requested_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the writes that are themselves what the operator has asked for."""
    requested = [labels.node_write(name, change) for name, change in arguments.nodes.items()]
    requested += deletions(coordinator, arguments.fields)
    if "control_plane_workloads" in arguments.fields:
        requested += taint_writes(coordinator, arguments.fields)
    return requested


def _required_writes(arguments: ConfigureArguments, coordinator: Coordinator, *, is_repair: bool) -> list[writes.Write]:
    """Return the writes whose refusal keeps the operation from starting."""
    if is_repair:
        return []
    return _requested_writes(arguments, coordinator) + _object_writes(arguments, coordinator)


async def live_warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str]:
    arguments = msgspec.structs.replace(arguments, fields=_fields(arguments, "rollout"))
    requested, following = await asyncio.gather(
        writes.plan_warnings(coordinator, _requested_writes(arguments, coordinator)),
        writes.plan_warnings(coordinator, _object_writes(arguments, coordinator), is_repair=_is_repair(coordinator)),
    )
    return requested + following


def _rollout(arguments: ConfigureArguments, coordinator: Coordinator, hosts: list[str]) -> tuple[Phase, ...]:
    components = arguments.components
    fields = arguments.fields
    kubelets = arguments.kubelets
    requested_at = coordinator.records.require_cluster().restarts

    def step(batch: rollout.Batch) -> Iterator[Phase]:
        if fields or kubelets:
            yield Reconfigure(hosts=batch, fields=fields, components=components, kubelets=kubelets)
            return
        for name in (name for name in ORDER if name in components):
            if some := tuple(host for host in batch if name in run_modes(coordinator.publisher.spec(host))):
                yield RestartWithSettings("", name, requested_at.get(name, ""), components[name], hosts=some)

    def restarts_nothing(name: str) -> bool:
        host = coordinator.records.require_host(name)
        return kubelets.get(name, host.kubelet) == host.kubelet and not restarts_on_host(
            coordinator, host, components, fields
        )

    def changes(name: str) -> bool:
        return bool(
            fields or name in kubelets or components.keys() & run_modes(coordinator.publisher.spec(name)).keys()
        )

    order = rollout.batches(arguments, coordinator, filter(changes, hosts))
    repairs = order and "etcd" in affected_components(arguments) and len(coordinator.hosts.control_planes("etcd")) > 1
    return rollout.phases(
        arguments,
        coordinator,
        step,
        order=order,
        restarts=affected_components(arguments),
        affects_pods=bool(kubelets),
        done=restarts_nothing,
        before=[RepairMembers(components=components, fields=fields)] if repairs else [],
    )


def _fields(arguments: ConfigureArguments, change: str) -> dict[str, object]:
    return {name: value for name, value in arguments.fields.items() if SETTINGS[name].change == change}


def _without_restart(arguments: ConfigureArguments, coordinator: Coordinator) -> dict[str, None]:
    """Return the hosts, in order, on which only files change that none of their components uses."""
    if arguments.fields.keys() != {"files"} or arguments.components:
        return {}
    cluster = coordinator.records.require_cluster().cluster

    def restarted(old: Cluster) -> set[str]:
        return restarted_by(old, with_fields(old, arguments.fields))

    common = restarted(cluster)
    found = dict[str, None]()
    for name in (name for name in arguments.hosts if name not in arguments.skipped):
        host = coordinator.records.require_host(name)
        names = common
        if host.settings or host.fields or host.kubelet != HostKubelet():
            names = common | restarted(for_host(cluster_of(cluster, host), host.kubelet))
        restarts = names and names & run_modes(coordinator.publisher.spec(name)).keys()
        if not restarts and host.attempt is None and name not in arguments.kubelets:
            found[name] = None
    return found


def begin(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, with_fields(coordinator.records.require_cluster().cluster, arguments.fields))
    restart.request_restart(coordinator, *arguments.components)
    if fields := _fields(arguments, "at-once"):
        coordinator.publisher.update_cluster(cluster=with_fields(coordinator.records.require_cluster().cluster, fields))


def warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[str, ...]:
    rolls = arguments.components or arguments.kubelets or _fields(arguments, "rollout")
    return rollout.warnings(arguments, coordinator) if rolls else ()


async def consequences(arguments: ConfigureArguments, coordinator: Coordinator) -> list[Loss]:
    """Return what the settings take away. Only the operator knows whether an add-on replaces kube-proxy or CoreDNS."""
    old = coordinator.records.require_cluster().cluster
    new = with_fields(old, arguments.fields)
    uses = {"kube-proxy": "reach Services", "coredns": "resolve names"}
    found = [
        Loss("service", f"{name} is deleted: pods cannot {uses[name]} unless a replacement runs")
        for name in turned_off(old, arguments.fields)
    ]
    if new.profile == "cis" != old.profile:
        message = (
            "profile: cis rejects new privileged pods outside kube-system, including replacements of running pods; "
            "label each namespace that needs them with pod-security.kubernetes.io/enforce=privileged"
        )
        found.append(Loss("service", message))
    if (kept := new.etcd_snapshots.retention) < old.etcd_snapshots.retention:
        found.append(Loss("data", f"etcd snapshots expire, except for the newest {kept} of each series"))
    if evicting := [
        name for name, each in arguments.nodes.items() if any(t.effect == "NoExecute" for t in each.taints)
    ]:
        found.append(Loss("service", f"a NoExecute taint deletes pods at once on {format_names(evicting)}"))
    return found


def title(arguments: ConfigureArguments) -> str:
    fields = (field.encode_name for field in msgspec.structs.fields(Cluster) if field.name in arguments.fields)
    what = list(
        dict.fromkeys((*arguments.components, *arguments.run_modes, *fields, *arguments.nodes, *arguments.kubelets))
    )
    return f"Reconfigure {format_names(what, 20) or 'the API servers'}"


OPERATION_TYPE: OperationType[ConfigureArguments] = OperationType(
    name="configure",
    arguments=ConfigureArguments,
    title=title,
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.ROLLING,
    admission=Admission(resolve=resolve, check=check_settings),
    preview=Preview(warnings=warnings, live_warnings=live_warnings, consequences=consequences),
    lifecycle=Lifecycle(on_begin=begin, on_end=rollout.ended),
    replanning=Replanning(replan=replan, follows_joins=True),
)
