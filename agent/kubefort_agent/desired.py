"""Compute a host's desired state: all of its resources, in dependency order. The functions do no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from kubefort.firewall.rules import for_host
from kubefort.kubeadm.addresses import local_api
from kubefort.kubeadm.certificates import CA_FILES, KUBELET_SERVING, certificates
from kubefort.kubeadm.hardening import ENCRYPTION_CONFIG
from kubefort.kubeadm.kubelet import chosen, keeps_swap
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.proxy import proxy_address, proxy_mode, proxy_modules
from kubefort.kubeadm.run_modes import run_modes, runs_proxy
from kubefort.model.document import encode
from kubefort.model.hosts.spec import NodeSpec, Stage, minor_of
from kubefort.model.settings.keys import SIGNING
from kubefort.system.etcdutl import TOOLS
from kubefort.system.paths import ETCD_DATA, KUBERNETES, PKI

from kubefort_agent.core.components import component, disks, host_files
from kubefort_agent.core.components.bundled_runtime import planned_facts, with_bundled_runtime
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.coordinator import coordinator
from kubefort_agent.core.components.etcd import founding, peer_url
from kubefort_agent.core.components.hardening import still_used
from kubefort_agent.core.components.kernel_settings import LIMITS, MODULES, sysctls
from kubefort_agent.core.components.kubelet import api_server, digest, kubelet
from kubefort_agent.core.components.network import routes
from kubefort_agent.core.components.network_managers import network_managers
from kubefort_agent.core.components.probes import probes
from kubefort_agent.core.components.runtime import pod_attachments, pod_network, runtime
from kubefort_agent.core.components.self_upgrade import self_upgrade_resources
from kubefort_agent.core.components.smoke_tests import smoke_tests
from kubefort_agent.core.components.stagger import stagger
from kubefort_agent.core.reconcile.reconciler import Desired
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import TOOLS as COMMAND_LINE_TOOLS
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.firewall import Firewall
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.kubectl import KubectlConfig
from kubefort_agent.core.resources.kubelet_settings import KubeletSettings
from kubefort_agent.core.resources.label import labelled
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.package_version import PackageVersion
from kubefort_agent.core.resources.peer_redirect import PeerRedirect
from kubefort_agent.core.resources.proxy_mode import ProxyMode
from kubefort_agent.core.resources.restore_check import RestoreVerification
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.snapshot import SnapshotCopy
from kubefort_agent.core.resources.stop_barrier import StopBarrier
from kubefort_agent.core.resources.swap import NoSwap
from kubefort_agent.core.runmodes import run
from kubefort_agent.features.bgp import bird
from kubefort_agent.features.healing.runtime_state import with_runtime_state
from kubefort_agent.features.reboot.resources import Rebooted, UpdatedPackages
from kubefort_agent.features.service_addresses.follower import AddressFollower
from kubefort_agent.features.service_addresses.withdrawal import WithdrawServiceAddresses, leave_before_bird_restarts
from kubefort_agent.features.virtual_ip.handover import LeaveVipGroup, move_vip_before_restart
from kubefort_agent.features.virtual_ip.resources import virtual_ip
from kubefort_agent.system.facts import HostFacts

# Includes the CA keys, as with kubeadm, so that a host that was off for a year can reissue its own certificates.
CONTROL_PLANE_SECRETS = (
    ("pki/ca.crt", 0o644),
    ("pki/ca.key", 0o600),
    ("pki/front-proxy-ca.crt", 0o644),
    ("pki/front-proxy-ca.key", 0o600),
    ("pki/etcd/ca.crt", 0o644),
    ("pki/etcd/ca.key", 0o600),
    ("pki/sa.key", 0o600),
    ("pki/sa.pub", 0o644),
)


def resources(spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
    """Return all resources of the host at the spec's stage. Raises InvalidInput if the spec is incomplete."""
    facts = replace(facts, cgroup_driver=chosen(spec.cluster).get("cgroupDriver") or facts.cgroup_driver)
    context = Context(spec.running, planned_facts(spec.running, facts))
    # During an upgrade keep both versions: the target, so that the rollout need not wait, and the old one for rollback.
    versions = [
        Context(each, planned_facts(each, facts)) for each in ((spec, spec.upgraded) if spec.upgrade else (spec,))
    ]
    stages: tuple[tuple[Stage, Callable[[Context], Iterator[Resource]]], ...] = (
        ("prepared", lambda context: _prepared(context, versions)),
        ("prepared", bird.resources),
        ("etcd", _etcd),
        ("control-plane", _control_plane),
        ("node", _node),
        ("node", lambda context: _binaries(context, versions, late=True)),
        ("node", lambda _: _docker_images(versions)),
        ("node", lambda _: iter(smoke_tests(spec, facts))),
        ("node", _reboot),
        ("node", lambda context: iter(pod_attachments(context))),  # last, so that a failure holds back nothing
        ("node", _kubelet_settings),
    )
    staged = (resource for stage, make in stages if spec.reaches(stage) for resource in make(context))
    unique = {resource.key: resource for resource in staged}.values()  # Docker and images may be needed twice
    old = spec.cluster.kubernetes_version
    new = context.spec.cluster.kubernetes_version
    patched = spec.serves_api and old != new and minor_of(old) == minor_of(new)
    ordered = with_runtime_state(_within_minor(unique, context) if patched else unique, context.spec)
    return tuple(labelled(ordered) if facts.selinux else ordered)


DESIRED = Desired(
    resources=resources,
    probes=probes,
    virtual_ip=virtual_ip,
    follower=AddressFollower,
    before_apply=(move_vip_before_restart, leave_before_bird_restarts),
    undo_steps=(LeaveVipGroup, WithdrawServiceAddresses),
)


def _within_minor(found: Iterable[Resource], context: Context) -> Iterator[Resource]:
    """Reorder a control-plane host's resources for a patch upgrade.

    Within a minor version any order is allowed, and the new kubelet takes over running pods. So the controller manager
    and scheduler start while the old API server drains its clients, and kubelet restarts while the new one starts.
    """
    server, scheduler = (_run(name, context)[-1] for name in ("kube-apiserver", "kube-scheduler"))
    late = (server, kubelet(context)[-1])
    for each in found:
        if isinstance(each, StopBarrier) and each.name == "version":
            yield replace(each, stopped=tuple(other for other in each.stopped if other != server))
        elif each == scheduler:
            yield from (each, *late)
        elif each not in late:
            yield each


def _prepared(context: Context, versions: Sequence[Context]) -> Iterator[Resource]:
    spec = context.spec
    if not keeps_swap(spec.cluster):
        yield NoSwap()
    yield from (Module(name) for name in (*MODULES, *proxy_modules(spec.cluster), *spec.modules))
    yield from sysctls(spec)
    yield from host_files.resources(context)
    yield from LIMITS  # after the files, which may set them
    yield Firewall(for_host(spec))
    yield from network_managers()
    yield from disks.guards(spec)
    yield from with_bundled_runtime(context, versions, runtime(context))
    in_use = {artifact.ref for artifact in versions[0].spec.artifacts}
    images = (artifact for version in versions for artifact in version.spec.artifacts if artifact.kind == "image")
    yield from (Image(image, staged=image.ref not in in_use) for image in images)
    yield from _binaries(context, versions, late=False)
    yield from pod_network(context)
    if spec.cluster.pod_network == "routed":
        yield Masquerade(spec.cluster.pod_subnets, spec.cluster.service_subnets)


def _binaries(context: Context, versions: Sequence[Context], *, late: bool) -> Iterator[Resource]:
    """Yield the binaries that are installed before kubelet starts or, with `late`, after it.

    A worker does not need its command-line tools (150 MB), so its join does not wait for them. An upgrade does,
    because it tries them.
    """
    binaries = [
        Binary(artifact, version.spec.cluster.kubernetes_version, background=late and len(versions) == 1)
        for version in versions
        for artifact in version.spec.artifacts
        if artifact.kind == "binary"
        and late == (artifact.name in COMMAND_LINE_TOOLS and not context.spec.is_control_plane)
    ]
    yield from binaries
    yield from (binary.link for binary in binaries if binary.version == context.spec.cluster.kubernetes_version)


def _docker_images(versions: Sequence[Context]) -> Iterator[Resource]:
    for context in versions:
        names = [name for name, mode in run_modes(context.spec).items() if mode == "docker"]
        yield from (DockerImage(context.artifact("image", name)) for name in names)


def _etcd(context: Context) -> Iterator[Resource]:
    if not context.spec.is_control_plane:
        return
    yield Directory(PKI, 0o755)
    replaced = context.spec.secrets
    external_keys = [CA_FILES[name].with_suffix(".key") for name in context.spec.cluster.external_cas]
    secrets = (Secret(KUBERNETES / name, name, mode, replaced.get(name, "")) for name, mode in CONTROL_PLANE_SECRETS)
    yield from (secret for secret in secrets if secret.path not in external_keys)
    if "kubernetes" in context.spec.rotating_keys:
        yield Secret(KUBERNETES / SIGNING, SIGNING, 0o644, replaced.get(SIGNING, ""))
    if context.spec.cluster.encryption_at_rest:
        yield Secret(ENCRYPTION_CONFIG, "encryption-config", 0o600, replaced.get("encryption-config", ""))
    yield from still_used(context.spec.cluster)
    yield from _credentials(context)
    if external_keys:  # request kubelet's CSR with the others, so that the external CA can sign all of them at once
        yield from (each for each in kubelet(context) if isinstance(each, CertificateFiles))
    if not context.spec.cluster.external_etcd:
        yield from (Directory(ETCD_DATA, 0o700), *_restore_check(context), *_origin(context), EtcdData())
    yield from _changeover(context)
    yield from kubelet(context)
    if context.spec.etcd is not None:
        yield from _peer_redirect(context.spec)
        yield founding(component("etcd", context), context.spec)
        yield from _member(context)


def _peer_redirect(spec: NodeSpec) -> Iterator[Resource]:
    """Let two members that both have a new address find each other. Otherwise one can connect, which is enough."""
    moved = tuple((old, peer.address) for peer in spec.peers for old in peer.previous_addresses)
    if moved and spec.node.previous_addresses:
        yield PeerRedirect(spec.node.address, moved)


def _changeover(context: Context) -> Iterator[Resource]:
    """Stop the control plane before the kubelet of another minor version starts, and start it afterwards, as at boot.

    As a result kubelet never talks to an older API server, and no pod starts twice: a kubelet of another minor version
    may restart all of its pods. That is the only reason to stop etcd here.
    """
    if context.spec.serves_api:
        version = context.spec.cluster.kubernetes_version
        yield StopBarrier("version", version, tuple(_run(name, context)[-1] for name in CONTROL_PLANE_COMPONENTS[1:]))
        if context.spec.etcd is not None:
            yield StopBarrier("minor-version", minor_of(version), _run("etcd", context)[-1:])


def _member(context: Context) -> Iterator[Resource]:
    """Stop the API server before its etcd member and start it afterwards, even if its run mode also changes.

    An API server that kept running would hang its clients, including kubelet, which then would not start the new etcd
    for half a minute (kubernetes#139502). Its connections would also keep the old etcd from exiting.
    """
    if not context.spec.reaches("control-plane"):
        yield from _run("etcd", context)
        return
    *server_needs, api_server = _run("kube-apiserver", context)
    *member_needs, member = _run("etcd", context, api_server.replaces)
    etcd = component("etcd", context)
    settings = encode((etcd.image, etcd.command, etcd.restarted, context.spec.cluster.component("etcd")))
    yield from (*server_needs, *member_needs, StopBarrier("etcd", digest(settings)[:12], (api_server,)), member)


def _restore_check(context: Context) -> Iterator[Resource]:
    if (check := context.spec.restore_check) is not None:
        yield RestoreVerification(check.token, check.snapshot, _restore_tool(context))


def _origin(context: Context) -> Iterator[Resource]:
    """Yield the marker that distinguishes this etcd membership's data from that of an earlier membership."""
    spec = context.spec
    membership = context.spec.etcd
    if membership is not None and membership.token:
        tool = _restore_tool(context) if membership.restore is not None else None
        url = membership.first_url or peer_url(spec.node)
        yield EtcdOrigin(membership.token, spec.node.name, url, membership.restore, tool)


def _restore_tool(context: Context) -> Path:
    found = {artifact.name: artifact for artifact in context.spec.artifacts if artifact.kind == "binary"}
    tool = next((found[name] for name in TOOLS if name in found), None) or context.artifact("binary", TOOLS[0])
    return Binary(tool, context.spec.cluster.kubernetes_version).path


def _credentials(context: Context) -> Iterator[Resource]:
    """Yield all certificates and kubeconfigs but kubelet's. Only the first host gets super-admin.conf (no RBAC)."""
    spec = context.spec
    algorithm = context.spec.cluster.key_algorithm
    for certificate in certificates(spec.cluster, spec.node, spec.peers):
        kubelets = certificate.name in ("kubelet", KUBELET_SERVING)
        if kubelets or (certificate.name == "super-admin.conf" and not spec.is_first):
            continue
        certificate = replace(certificate, issued_after=spec.renew_before)
        if certificate.kubeconfig is None:
            yield CertificateFiles(certificate, algorithm)
        else:
            server = local_api(spec.node) if spec.is_control_plane else api_server(context)
            yield Kubeconfig(certificate, algorithm, server, spec.cluster.name, PKI / "ca.crt")


def _control_plane(context: Context) -> Iterator[Resource]:
    if context.spec.is_control_plane:
        for name in CONTROL_PLANE_COMPONENTS[1:] if context.spec.serves_api else ():
            yield from _run(name, context)
        yield from _balancer(context)


def _reboot(context: Context) -> Iterator[Resource]:
    """Yield the requested update or reboot. The control plane stops before its load balancer, and etcd stops last."""
    spec = context.spec
    request = context.spec.reboot
    if request is not None and request.action == "update":
        yield UpdatedPackages(request, context.facts.os_family)
    elif request is not None and spec.serves_api:
        control_plane = tuple(_run(name, context)[-1] for name in CONTROL_PLANE_COMPONENTS[1:])
        yield Rebooted(request, (control_plane, _balancer(context)[-1:]))
    elif request is not None:
        yield Rebooted(request)


def _kubelet_settings(context: Context) -> Iterator[Resource]:
    cluster = context.spec.cluster
    if (flags := cluster.component("kubelet").extra_args) or cluster.kubelet:
        yield KubeletSettings(cluster.kubelet, flags, context.spec.adopted)


def _balancer(context: Context) -> tuple[Resource, ...]:
    return _run(context.spec.balancer.kind, context) if context.spec.balancer else ()


def _run(name: str, context: Context, after: tuple[str, ...] = ()) -> tuple[Resource, ...]:
    return run(component(name, context), context.spec.cluster.component(name).run_mode, context, after)


def _node(context: Context) -> Iterator[Resource]:
    spec = context.spec
    if not spec.is_control_plane:
        yield Secret(PKI / "ca.crt", "pki/ca.crt", 0o644, spec.secrets.get("pki/ca.crt", ""))
        yield from kubelet(context)
        yield from _credentials(context)
        yield from _balancer(context)
    if runs_proxy(spec):
        yield from _run(PROXY, context)
    yield ProxyMode(proxy_mode(spec.cluster), proxy_address(spec.cluster, "metricsBindAddress"))
    yield from routes(context)
    yield from virtual_ip(context)
    if spec.is_control_plane:
        yield KubectlConfig(f"https://{spec.cluster.endpoint}")
        yield from stagger(spec)
        yield from map(SnapshotCopy, spec.snapshots)
    if spec.is_control_plane and spec.store_epoch:
        yield from coordinator(spec)
    if spec.containerd:
        yield PackageVersion(("containerd", "containerd.io"), spec.containerd, context.facts.os_family)
    if spec.self_upgrade is not None:
        yield from self_upgrade_resources(spec.self_upgrade, context.facts.os_family)
