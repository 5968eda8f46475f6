"""What forbids a hand-back, and what ends with it."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

import kubefort
from kubefort.errors import Refused
from kubefort.kubeadm.kubelet import gets_serving_certificate
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.access import OPERATORS_BINDING
from kubefort.model.hosts.spec import HandBackSpec
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import Loss
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from kubefort.system import paths

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.hosts import preflight

GUIDE = "/usr/share/kubefort/hand-back.md"


class HandBackBlocker(NamedTuple):
    """What was found, and what the operator does about it."""

    problem: str
    remedy: str


def remaining_hosts(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts that the hand-back has not changed yet."""
    return [host for host in coordinator.records.hosts() if host.hand_back is None]


async def require_no_blockers(coordinator: Coordinator) -> None:
    """Raise Refused with everything that forbids the hand-back, including what the hosts find."""
    record = coordinator.records.require_bootstrapped_cluster()
    blockers = [*_traffic_blockers(coordinator, record), *_unfinished_changes(record), *_host_blockers(coordinator)]
    lines = [f"{blocker.problem}; {blocker.remedy}" for blocker in blockers]
    if not record.announces_vip:
        lines += await _keepalived_errors(coordinator)
    if lines:
        # Only the hint of an RPC's error keeps its lines.
        raise Refused("cannot hand the cluster back yet", "\n".join([*lines, f"see {GUIDE}"]))


def _traffic_blockers(coordinator: Coordinator, record: ClusterRecord) -> Iterator[HandBackBlocker]:
    """Yield what serves traffic and has no successor. Turning it off shows the effect while that can be undone."""
    cluster = record.cluster
    if cluster.service_load_balancer is not None or coordinator.records.service_addresses():
        yield HandBackBlocker(
            "the addresses of Services of type LoadBalancer would stop answering",
            "replace them, for example with MetalLB, or waive them, and apply `serviceLoadBalancer: null`",
        )
    if record.announces_vip:
        yield HandBackBlocker(
            "keepalived cannot announce the virtual IP over BGP",
            "apply a `vip` with `mode: layer2`, or `loadBalancer: external` with `vip: null`",
        )
    if cluster.announces_pods:
        yield HandBackBlocker(
            "the routers would lose their routes to the pods",
            "apply `bgp.announcePodRanges: false`, so that a tunnel carries that traffic",
        )
    if cluster.bgp is not None:
        yield HandBackBlocker("the BGP sessions would end", "once nothing needs them, apply `bgp: null`")


def _unfinished_changes(record: ClusterRecord) -> Iterator[HandBackBlocker]:
    finish = "run `kfctl status` to see how to finish it"
    if record.upgrade is not None and not record.upgrade.done:
        yield HandBackBlocker(f"the upgrade to {record.upgrade.new} is unfinished", finish)
    if record.rotation is not None:
        yield HandBackBlocker("a rotation of keys is unfinished", finish)
    if record.other_vips:
        yield HandBackBlocker("a change of the virtual IP is unfinished", finish)
    if record.unconfirmed or record.data_problem:
        yield HandBackBlocker("a restore is unfinished", "run `kfctl restore`")


def _host_blockers(coordinator: Coordinator) -> Iterator[HandBackBlocker]:
    """Yield each kind of blocker once, with its hosts."""
    names_by_blocker: defaultdict[HandBackBlocker, list[str]] = defaultdict(list)
    for host in remaining_hosts(coordinator):
        for blocker in _blockers_of_host(coordinator, host):
            names_by_blocker[blocker].append(host.name)
    for blocker, names in names_by_blocker.items():
        yield HandBackBlocker(f"{format_names(names)}: {blocker.problem}", blocker.remedy)


def _blockers_of_host(coordinator: Coordinator, host: HostRecord) -> Iterator[HandBackBlocker]:
    if not host.joined or host.leaving:
        yield HandBackBlocker("a join or a removal is unfinished", "finish it, or run `kfctl node remove HOST`")
        return
    if coordinator.sessions.status_of(host.name) is None:
        yield HandBackBlocker("the agent is not connected", "run `kfctl doctor`, or `kfctl node remove HOST`")
    elif not has_this_version(coordinator, host.name) or host.self_upgrade is not None:
        yield HandBackBlocker(f"the agent does not run Kubefort {kubefort.__version__}", "run `kfctl self-upgrade`")
    if coordinator.hosts.is_paused(host.name):
        yield HandBackBlocker("the agent is paused", "run `kfctl node unpause HOST`")
    cluster = coordinator.records.require_cluster().cluster
    is_behind = host.node_upgrade is not None or not coordinator.hosts.has_version(
        host.name, cluster.kubernetes_version
    )
    if is_behind or cluster_of(cluster, host) != cluster or host.previous_addresses:
        yield HandBackBlocker("a change is unfinished", "run `kfctl status` to see how to finish it")
    for component, mode in run_modes(coordinator.publisher.spec(host.name)).items():
        is_configurable = component in (*CONTROL_PLANE_COMPONENTS, *BALANCERS, "kube-proxy")
        if is_configurable and mode != "static-pod":
            yield HandBackBlocker(
                f"{component} has the run mode {mode}, which kubeadm does not know",
                f"apply `components.{component}.runMode: static-pod`, without `runModes` under `hosts`",
            )


def has_this_version(coordinator: Coordinator, name: str) -> bool:
    """Return whether an agent knows the hand-back. An older one never sees it in its spec, and reports success."""
    return coordinator.sessions.version_of(name) == kubefort.__version__


async def _keepalived_errors(coordinator: Coordinator) -> list[str]:
    """Ask the hosts that can hold the virtual IP whether keepalived would work. Others are reported as blockers."""

    async def ask(name: str) -> tuple[Check, ...]:
        return await coordinator.questions.preflight.ask(name, HandBackSpec("keepalived"), preflight.RESPONSE_TIMEOUT_S)

    if coordinator.records.require_cluster().cluster.vip is None:
        return []
    names = []
    for host in coordinator.hosts.control_planes("node"):
        can_answer = coordinator.sessions.status_of(host.name) is not None and has_this_version(coordinator, host.name)
        if host.hand_back is None and can_answer:
            names.append(host.name)
    answers = await fan_out(names, ask, timeout=None, at_once=preflight.AT_ONCE)
    lines = [f"{name}: the agent did not answer; run `kfctl doctor`" for name in sorted(answers.failures)]
    errors = []
    for name, checks in answers.results.items():
        errors += [preflight.HostCheck(name, check) for check in checks if check.severity == "error"]
    if errors:
        lines += preflight.report(errors).splitlines()
    return lines


def endings(coordinator: Coordinator) -> list[Loss]:
    """Return what Kubefort stops doing for the cluster, each with what replaces it."""
    cluster = coordinator.records.require_cluster().cluster
    lines = [
        f"upgrades and patches: run `kubeadm upgrade` with `--patches {paths.KUBEADM_PATCHES}` on every host",
        "etcd snapshots and backups: schedule `etcdctl snapshot save`, and copy /etc/kubernetes",
        _certificate_renewal(coordinator),
    ]
    if gets_serving_certificate(cluster):
        lines.append(
            "the kubelets' serving certificates, which kubeadm neither renews nor verifies after its first upgrade: "
            "set serverTLSBootstrap, and run `kubectl certificate approve` for each request"
        )
    lines += _network_endings(cluster)
    if cluster.addons:
        names = format_names([addon.name for addon in cluster.addons])
        lines.append(f"updates and repairs of the add-ons {names}, which keep running: use Helm or kubectl")
    if operators.kubernetes_admins(coordinator.records):
        lines.append(f"the revocation of operators' kubeconfigs: edit the ClusterRoleBinding {OPERATORS_BINDING}")
    lines.append(
        "repairs of hosts, the wait for missing disks, scheduled reboots, fencing, notifications and Kubefort's "
        "metrics: use your own tools"
    )
    return [Loss("service", line) for line in lines]


def _certificate_renewal(coordinator: Coordinator) -> str:
    expiries = []
    for host in coordinator.records.hosts():
        status = coordinator.sessions.session(host.name).status
        # The kubelet renews its client certificate itself.
        expiries += [cert.not_after for cert in (status.certificates if status else ()) if cert.name != "kubelet"]
    deadline = f"before {datetime.fromtimestamp(min(expiries), UTC):%Y-%m-%d}" if expiries else "in time"
    return f"the renewal of certificates: run `kubeadm upgrade` or `kubeadm certs renew all` {deadline}"


def _network_endings(cluster: Cluster) -> Iterator[str]:
    if cluster.vip is not None:
        yield (
            f"kubefort-vip: keepalived serves {cluster.vip.address}, needs about four seconds for a failover, "
            "and does not authenticate its advertisements"
        )
    if cluster.pod_network == "routed":
        yield f"pod ranges and routes for new nodes: add them to {paths.POD_ROUTES_SCRIPT} on every host"
    if cluster.load_balancer in (*BALANCERS, "local"):
        yield f"updates of the load balancers, which keep running: edit their files in {paths.KUBERNETES}"
    if cluster.load_balancer == "local":
        yield "kube-proxy's use of the local load balancer: edit its ConfigMap again after each `kubeadm upgrade`"


def warnings(cluster: Cluster, coordinator_host: str) -> Sequence[str]:
    """Return what else the operator must know. `coordinator_host` is the name or the address of the leader's host."""
    messages = [
        f"only {coordinator_host} keeps a coordinator: run kfctl there to resume, or to adopt the cluster again"
    ]
    for component in CONTROL_PLANE_COMPONENTS:
        for flag, value in cluster.component(component).extra_args.items():
            if value is None:
                messages.append(f"kubeadm cannot leave out a flag, so its upgrade may give {component} --{flag} again")
    return messages
