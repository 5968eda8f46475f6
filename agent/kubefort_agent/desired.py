"""Compute a host's desired state: all of its resources, in dependency order. The functions do no I/O."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from kubefort.firewall.rules import for_host
from kubefort.kubeadm.addresses import local_api
from kubefort.kubeadm.certificates import CA_FILES, KUBELET_SERVING, certificates
from kubefort.kubeadm.hardening import ENCRYPTION_CONFIG
from kubefort.kubeadm.kubelet import chosen, keeps_swap
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.proxy import proxy_address, proxy_mode
from kubefort.kubeadm.run_modes import run_modes, runs_proxy
from kubefort.model.document import encode
from kubefort.model.hosts.spec import NodeSpec, minor_of
from kubefort.model.settings.defaults import FILES_HAVE_HEADERS
from kubefort.model.settings.keys import SIGNING
from kubefort.system.etcdutl import TOOLS
from kubefort.system.paths import ETCD_DATA, KUBERNETES, PKI

from kubefort_agent.core.components import component, disks, host_files, kernel_settings, kube_proxy
from kubefort_agent.core.components.bundled_runtime import planned_facts, with_bundled_runtime
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.coordinator import coordinator
from kubefort_agent.core.components.etcd import founding, peer_url
from kubefort_agent.core.components.hardening import still_used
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
from kubefort_agent.core.resources.headers import Headers, paths_with_header
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.kubectl import KubectlConfig
from kubefort_agent.core.resources.kubelet_settings import KubeletSettings
from kubefort_agent.core.resources.label import labelled
from kubefort_agent.core.resources.limits_at_boot import LimitsAtBoot
from kubefort_agent.core.resources.masquerade import Masquerade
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
from kubefort_agent.features.hand_back.keepalived import keepalived
from kubefort_agent.features.hand_back.release import release
from kubefort_agent.features.hand_back.saved_routes import NoSavedRoutes
from kubefort_agent.features.healing.runtime_state import with_runtime_state
from kubefort_agent.features.reboot.resources import Rebooted, UpdatedPackages
from kubefort_agent.features.service_addresses.follower import AddressFollower
from kubefort_agent.features.service_addresses.withdrawal import WithdrawServiceAddresses, leave_before_bird_restarts
from kubefort_agent.features.virtual_ip.handover import LeaveVipGroup, move_vip_before_restart
from kubefort_agent.features.virtual_ip.resources import virtual_ip
from kubefort_agent.system.facts import HostFacts

KUBERNETES_COMPONENTS = tuple(name for name in CONTROL_PLANE_COMPONENTS if name != "etcd")
"""The API server, the controller manager and the scheduler, in the order in which they start."""

# The name and the file mode of each secret. They include the CA keys, as with kubeadm, so that a host that was off
# for a year can reissue its own certificates.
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
    chosen_driver = chosen(spec.cluster).get("cgroupDriver")
    facts = replace(facts, cgroup_driver=chosen_driver or facts.cgroup_driver)
    context = Context(spec.running, planned_facts(spec.running, facts))

    # A resource such as Docker's unit or an image may be needed twice. It keeps its first position.
    by_key = {resource.key: resource for resource in _resources_by_stage(spec, facts, context)}
    ordered: Iterable[Resource] = by_key.values()

    # The versions differ only once an upgrade has switched this host to its target.
    old_version = spec.cluster.kubernetes_version
    new_version = context.spec.cluster.kubernetes_version
    if spec.serves_api and old_version != new_version and minor_of(old_version) == minor_of(new_version):
        ordered = _reorder_for_patch_upgrade(ordered, context)
    ordered = with_runtime_state(ordered, context.spec)
    if facts.selinux:
        ordered = labelled(ordered)
    host_resources = tuple(ordered)
    return (*host_resources, *_headers(spec, host_resources))


DESIRED = Desired(
    resources=resources,
    probes=probes,
    virtual_ip=virtual_ip,
    follower=AddressFollower,
    before_apply=(move_vip_before_restart, leave_before_bird_restarts),
    undo_steps=(LeaveVipGroup, WithdrawServiceAddresses),
    release=release,
)


def _headers(spec: NodeSpec, host_resources: Sequence[Resource]) -> Iterator[Resource]:
    # kube-proxy watches its file, and exits if it changes. That file gets its header when it is next written.
    paths = tuple(path for path in paths_with_header(host_resources) if path != kube_proxy.CONFIG)
    if paths and spec.defaults_version >= FILES_HAVE_HEADERS:
        yield Headers(paths)


def _resources_by_stage(spec: NodeSpec, facts: HostFacts, context: Context) -> Iterator[Resource]:
    """Yield the resources of each stage up to the spec's. `context` describes the version that must run now."""
    # During an upgrade keep both versions: the target, so that the rollout need not wait, and the old one for rollback.
    versions = [Context(spec, planned_facts(spec, facts))]
    if spec.upgrade:
        versions.append(Context(spec.upgraded, planned_facts(spec.upgraded, facts)))

    if spec.reaches("prepared"):
        yield from _prepared_stage(context, versions)
        yield from bird.resources(context)
    if spec.reaches("etcd"):
        yield from _etcd_stage(context)
    if spec.reaches("control-plane"):
        yield from _control_plane_stage(context)
    if spec.reaches("node"):
        yield from _node_stage(context)
        yield from _binaries(context, versions, after_kubelet=True)
        yield from _docker_images(versions)
        yield from smoke_tests(spec, facts)
        yield from _reboot(context)
        yield from pod_attachments(context)  # near the end, so that a failure holds back no component
        yield from _kubelet_settings(context)


def _reorder_for_patch_upgrade(ordered: Iterable[Resource], context: Context) -> Iterator[Resource]:
    """Move a control-plane host's API server and kubelet behind its scheduler, and do not stop the API server early.

    Within a minor version any order is allowed, and the new kubelet takes over running pods. So the controller manager
    and scheduler start while the old API server drains its clients, and kubelet restarts while the new one starts.
    """
    api_server_runner = _runner("kube-apiserver", context)
    scheduler_runner = _runner("kube-scheduler", context)
    kubelet_unit = kubelet(context)[-1]
    moved = (api_server_runner, kubelet_unit)
    for resource in ordered:
        if isinstance(resource, StopBarrier) and resource.name == "version":  # see `_upgrade_barriers`
            still_stopped = tuple(runner for runner in resource.stopped if runner != api_server_runner)
            yield replace(resource, stopped=still_stopped)
        elif resource == scheduler_runner:
            yield resource
            yield from moved
        elif resource not in moved:
            yield resource


def _prepared_stage(context: Context, versions: Sequence[Context]) -> Iterator[Resource]:
    """Yield what every host needs before it runs a component: its settings, the runtime, images and binaries.

    `versions` has the installed Kubernetes version, followed by the target of an upgrade if there is one.
    """
    spec = context.spec
    if not keeps_swap(spec.cluster):
        yield NoSwap()
    yield from kernel_settings.modules(spec)
    yield from kernel_settings.sysctls(spec)
    yield from kernel_settings.chosen_sysctls(spec)
    yield from host_files.resources(context)
    yield host_files.system_files(spec.cluster)  # before any unit is started
    limits = kernel_settings.limits(spec)
    yield from limits  # after the files, which may set them
    yield LimitsAtBoot(limits)
    yield Firewall(for_host(spec))
    yield from network_managers()
    yield from disks.guards(spec)
    yield from with_bundled_runtime(context, versions, runtime(context))
    yield from _images(versions)
    yield from _binaries(context, versions, after_kubelet=False)
    yield from pod_network(context)
    if spec.cluster.pod_network == "routed":
        yield Masquerade(spec.cluster.pod_subnets, spec.cluster.service_subnets)


def _images(versions: Sequence[Context]) -> Iterator[Resource]:
    """Yield the images of all versions. Those that only the target of an upgrade uses are staged."""
    installed_refs = {artifact.ref for artifact in versions[0].spec.artifacts}
    for version in versions:
        for artifact in version.spec.artifacts:
            if artifact.kind == "image":
                yield Image(artifact, staged=artifact.ref not in installed_refs)


def _binaries(context: Context, versions: Sequence[Context], *, after_kubelet: bool) -> Iterator[Resource]:
    """Yield the binaries that are installed before kubelet starts or after it, and the links to the running version.

    A worker does not need its command-line tools (150 MB), so they come after kubelet, and its join does not wait for
    them. An upgrade does, because it tests them.
    """
    is_upgrading = len(versions) > 1
    background = after_kubelet and not is_upgrading
    binaries: list[Binary] = []
    for version in versions:
        for artifact in version.spec.artifacts:
            belongs_after_kubelet = artifact.name in COMMAND_LINE_TOOLS and not context.spec.is_control_plane
            if artifact.kind == "binary" and belongs_after_kubelet == after_kubelet:
                binaries.append(Binary(artifact, version.spec.cluster.kubernetes_version, background=background))
    yield from binaries
    for binary in binaries:
        if binary.version == context.spec.cluster.kubernetes_version:
            yield binary.link


def _docker_images(versions: Sequence[Context]) -> Iterator[Resource]:
    for version in versions:
        for name, mode in run_modes(version.spec).items():
            if mode == "docker":
                yield DockerImage(version.artifact("image", name))


def _etcd_stage(context: Context) -> Iterator[Resource]:
    """Yield a control-plane host's keys and certificates, its kubelet, and its etcd member."""
    spec = context.spec
    if not spec.is_control_plane:
        return
    yield Directory(PKI, 0o755)
    yield from _control_plane_secrets(spec)
    yield from still_used(spec.cluster)
    yield from _credentials(context)
    if spec.cluster.external_cas:
        # Request kubelet's CSR with the others, so that the external CA can sign all of them at once.
        yield from (resource for resource in kubelet(context) if isinstance(resource, CertificateFiles))
    if not spec.cluster.external_etcd:
        yield Directory(ETCD_DATA, 0o700)
        yield from _restore_check(context)
        yield from _etcd_origin(context)
        yield EtcdData()
    yield from _upgrade_barriers(context)
    yield from kubelet(context)
    if spec.etcd is not None:
        yield from _peer_redirect(spec)
        yield founding(component("etcd", context), spec)
        yield from _etcd_member(context)


def _control_plane_secrets(spec: NodeSpec) -> Iterator[Resource]:
    """Yield the secrets that all control-plane hosts share. The key of an external CA is not among them."""
    external_keys = [CA_FILES[name].with_suffix(".key") for name in spec.cluster.external_cas]
    for name, mode in CONTROL_PLANE_SECRETS:
        if KUBERNETES / name not in external_keys:
            yield _secret(spec, name, KUBERNETES / name, mode)
    if "kubernetes" in spec.rotating_keys:
        yield _secret(spec, SIGNING, KUBERNETES / SIGNING, 0o644)
    if spec.cluster.encryption_at_rest:
        yield _secret(spec, "encryption-config", ENCRYPTION_CONFIG, 0o600)


def _secret(spec: NodeSpec, name: str, path: Path, mode: int) -> Secret:
    """Return the file with the named secret. If the spec has a digest for the secret, the content must match it."""
    return Secret(path, name, mode, sha256=spec.secrets.get(name, ""))


def _peer_redirect(spec: NodeSpec) -> Iterator[Resource]:
    """Let two members that both have a new address find each other. Otherwise one can connect, which is enough.

    If a member has taken another one's address, every host needs the redirect: etcd exits if it reaches the wrong one.
    """
    old_and_new_addresses: list[tuple[str, str]] = []
    for peer in spec.peers:
        old_and_new_addresses += [(old_address, peer.address) for old_address in peer.previous_addresses]
    current_addresses = {node.address for node in spec.control_planes()}
    is_one_taken = any(old_address in current_addresses for old_address, _ in old_and_new_addresses)
    if old_and_new_addresses and (spec.node.previous_addresses or is_one_taken):
        yield PeerRedirect(spec.node.address, tuple(old_and_new_addresses))


def _upgrade_barriers(context: Context) -> Iterator[Resource]:
    """Stop the control plane before the kubelet of another minor version starts, and start it afterwards, as at boot.

    As a result kubelet never talks to an older API server, and no pod starts twice: a kubelet of another minor version
    may restart all of its pods. That is the only reason to stop etcd here.
    """
    if not context.spec.serves_api:
        return
    version = context.spec.cluster.kubernetes_version
    yield StopBarrier("version", version, stopped=tuple(_runner(name, context) for name in KUBERNETES_COMPONENTS))
    if context.spec.etcd is not None:
        yield StopBarrier("minor-version", minor_of(version), stopped=(_runner("etcd", context),))


def _etcd_member(context: Context) -> Iterator[Resource]:
    """Stop the API server before its etcd member and start it afterwards, even if its run mode also changes.

    An API server that kept running would hang its clients, including kubelet, which then would not start the new etcd
    for half a minute (kubernetes#139502). Its connections would also keep the old etcd from exiting.
    """
    if not context.spec.reaches("control-plane"):
        yield from _component_resources("etcd", context)
        return
    *api_server_prerequisites, api_server_runner = _component_resources("kube-apiserver", context)
    # The API server in its previous run mode, if any, is removed before etcd in its previous run mode.
    *etcd_prerequisites, etcd_runner = _component_resources("etcd", context, undo_first=api_server_runner.replaces)
    etcd = component("etcd", context)
    etcd_settings = encode((etcd.image, etcd.command, etcd.restarted, context.spec.cluster.component("etcd")))
    yield from api_server_prerequisites
    yield from etcd_prerequisites
    # Stops the API server whenever something changes that restarts etcd.
    yield StopBarrier("etcd", digest(etcd_settings)[:12], stopped=(api_server_runner,))
    yield etcd_runner


def _restore_check(context: Context) -> Iterator[Resource]:
    check = context.spec.restore_check
    if check is not None:
        yield RestoreVerification(check.token, check.snapshot, _restore_tool(context))


def _etcd_origin(context: Context) -> Iterator[Resource]:
    """Yield the marker that distinguishes this etcd membership's data from that of an earlier membership."""
    spec = context.spec
    membership = context.spec.etcd
    if membership is not None and membership.token:
        tool = _restore_tool(context) if membership.restore is not None else None
        url = membership.first_url or peer_url(spec.node)
        yield EtcdOrigin(membership.token, spec.node.name, url, membership.restore, tool)


def _restore_tool(context: Context) -> Path:
    """Return the path of the best binary for restoring a snapshot. Raises InvalidInput if the bundle has none."""
    binaries = {artifact.name: artifact for artifact in context.spec.artifacts if artifact.kind == "binary"}
    available = [binaries[name] for name in TOOLS if name in binaries]
    # If there is none, `artifact` raises the usual error about the preferred one.
    tool = available[0] if available else context.artifact("binary", TOOLS[0])
    return Binary(tool, context.spec.cluster.kubernetes_version).path


def _credentials(context: Context) -> Iterator[Resource]:
    """Yield all certificates and kubeconfigs but kubelet's. Only the first host gets super-admin.conf (no RBAC)."""
    spec = context.spec
    algorithm = spec.cluster.key_algorithm
    for certificate in certificates(spec.cluster, spec.node, spec.peers):
        if certificate.name in ("kubelet", KUBELET_SERVING):
            continue
        if certificate.name == "super-admin.conf" and not spec.is_first:
            continue
        wanted = replace(certificate, issued_after=spec.renew_before)
        if wanted.kubeconfig is None:
            yield CertificateFiles(wanted, algorithm)
        else:
            server = local_api(spec.node) if spec.is_control_plane else api_server(context)
            yield Kubeconfig(wanted, algorithm, server, spec.cluster.name, PKI / "ca.crt")


def _control_plane_stage(context: Context) -> Iterator[Resource]:
    if not context.spec.is_control_plane:
        return
    if context.spec.serves_api:
        for name in KUBERNETES_COMPONENTS:
            yield from _component_resources(name, context)
    yield from _balancer(context)


def _reboot(context: Context) -> Iterator[Resource]:
    """Yield the requested update or reboot. The control plane stops before its load balancer, and etcd stops last."""
    spec = context.spec
    request = spec.reboot
    if request is None:
        return
    if request.action == "update":
        yield UpdatedPackages(request, context.facts.os_family)
    elif spec.serves_api:
        control_plane = tuple(_runner(name, context) for name in KUBERNETES_COMPONENTS)
        balancer = (_runner(spec.balancer.kind, context),) if spec.balancer else ()
        yield Rebooted(request, (control_plane, balancer))
    else:
        yield Rebooted(request)


def _kubelet_settings(context: Context) -> Iterator[Resource]:
    cluster = context.spec.cluster
    flags = cluster.component("kubelet").extra_args
    if flags or cluster.kubelet:
        yield KubeletSettings(cluster.kubelet, flags, context.spec.adopted)


def _balancer(context: Context) -> tuple[Resource, ...]:
    return _component_resources(context.spec.balancer.kind, context) if context.spec.balancer else ()


def _component_resources(name: str, context: Context, undo_first: tuple[str, ...] = ()) -> tuple[Resource, ...]:
    """Return the resources of the named component in its run mode. The last one runs it."""
    return run(component(name, context), context.spec.cluster.component(name).run_mode, context, undo_first)


def _runner(name: str, context: Context) -> Resource:
    """Return the static pod, unit or container that runs the named component."""
    return _component_resources(name, context)[-1]


def _node_stage(context: Context) -> Iterator[Resource]:
    """Yield what makes the host a node of the cluster. A control-plane host already has its kubelet by then."""
    spec = context.spec
    if not spec.is_control_plane:
        yield _secret(spec, "pki/ca.crt", PKI / "ca.crt", 0o644)
        yield from kubelet(context)
        yield from _credentials(context)
        yield from _balancer(context)
    if runs_proxy(spec):
        yield from _component_resources(PROXY, context)
    yield ProxyMode(proxy_mode(spec.cluster), proxy_address(spec.cluster, "metricsBindAddress"))
    yield from routes(context)
    yield from virtual_ip(context)
    yield from keepalived(spec)
    if spec.cluster.pod_network == "routed":
        yield NoSavedRoutes()
    if spec.is_control_plane:
        yield KubectlConfig(f"https://{spec.cluster.endpoint}")
        yield from stagger(spec)
        for snapshot in spec.snapshots:
            yield SnapshotCopy(snapshot)
        if spec.store_epoch:  # the coordinator is replicated
            yield from coordinator(spec)
    if spec.containerd:
        yield PackageVersion(("containerd", "containerd.io"), spec.containerd, context.facts.os_family)
    if spec.self_upgrade is not None:
        yield from self_upgrade_resources(spec.self_upgrade, context.facts.os_family)
