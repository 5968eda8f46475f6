"""The hand-back operation, the reverse of an adoption. It restarts no pod, no kubelet and no container runtime.

    check ─▶ one coordinator ─▶ snapshot ─▶ unsigned VRRP ─▶ keepalived ─▶ ConfigMaps ─▶ release ─▶ forget

Until the first host runs keepalived or is released, an abort leaves a cluster that Kubefort manages as before. From
then on, the hand-back can only be finished.
"""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.document import Object
from kubefort.model.hosts.spec import HandBackSpec, VipAuthMode
from kubefort.model.operations.operation import HandBackArguments, Loss
from kubefort.model.text import format_names

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption, checked_by_phases
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.hand_back import config_maps, plan
from kubefort_coordinator.lifecycle.backups.phases import SaveSnapshot
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.hosts.host_health import health_blocker, not_converged
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.replication.store_phases import MigrateStore, delete_old_state

NAME = "hand-back"
POLL_INTERVAL_S = 0.5
KEEPALIVED_SETTLE_S = 8.0
"""How long keepalived runs on a host before the next one switches: its first health check, and one election."""
INDEFINITE_PAUSE_S = 3650 * 86400.0
_HINT = (
    "run `kfctl doctor`, and then `kfctl hand-back` again; remove a lost host with "
    "`kfctl node remove HOST --force --no-drain`"
)


@dataclass(frozen=True)
class CheckHosts(Phase):
    """Wait until the hosts that Kubefort still manages are healthy, and repeat the checks of the request."""

    name: ClassVar[str] = "check-hand-back"
    title: ClassVar[str] = "Check that every host can run without Kubefort"
    deadline: ClassVar[float] = 180.0
    timeout_hint: ClassVar[str] = _HINT

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.cluster() is None:  # only the last phase has failed
            return DONE
        waits = [health_blocker(coordinator, host.name) for host in plan.remaining_hosts(coordinator)]
        if any(waits):
            return wait_for_all(waits, POLL_INTERVAL_S)
        await plan.require_no_blockers(coordinator)
        return DONE


@dataclass(frozen=True)
class KeepOneCoordinator(Phase):
    """Take the coordinator state out of etcd, and wait until the other hosts have removed their coordinators.

    It also sets `store: sqlite`, so that nothing returns to etcd if the hand-back stops.
    """

    name: ClassVar[str] = "keep-one-coordinator"
    title: ClassVar[str] = "Keep one coordinator, and delete its state from etcd"
    timeout_hint: ClassVar[str] = _HINT

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.cluster() is None:
            return DONE
        outcome = await MigrateStore(to="sqlite").run(coordinator)
        if isinstance(outcome, Wait):
            return outcome
        managed = [host for host in coordinator.hosts.control_planes() if not _is_released(host)]
        waits = [not_converged(coordinator, host.name) for host in managed]
        if any(waits):
            return wait_for_all(waits, POLL_INTERVAL_S)
        await delete_old_state(coordinator)
        return DONE


@dataclass(frozen=True)
class StopSigning(Phase):
    """Send unsigned VRRP advertisements, once all hosts accept them. keepalived before 2.4 knows no others."""

    name: ClassVar[str] = "stop-signing"
    title: ClassVar[str] = "Stop signing VRRP advertisements, if there are any"
    deadline: ClassVar[float] = 300.0
    timeout_hint: ClassVar[str] = _HINT

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.cluster()
        if record is None or not record.vip_keys:
            return DONE
        if record.vip_auth == "enforce":
            # If the hand-back is aborted, the rotation that is then due turns authentication on again.
            coordinator.publisher.update_cluster(vip_auth="permissive", vip_rotated=0.0)
        if coordinator.records.require_cluster().vip_auth == "permissive":
            outcome = self._wait_for_mode(coordinator, "permissive")
            if isinstance(outcome, Wait):
                return outcome
            coordinator.publisher.update_cluster(vip_auth="receive-only")
        return self._wait_for_mode(coordinator, "receive-only")

    def _wait_for_mode(self, coordinator: Coordinator, mode: VipAuthMode) -> Outcome:
        waits = []
        for host in _not_switched(coordinator):
            status = vip.reported(coordinator, host.name)
            if status is None or status.auth_mode != mode:
                waits.append(f"kubefort-vip on {host.name} to use the authentication mode {mode}")
            elif wait := not_converged(coordinator, host.name):
                waits.append(wait)
        return wait_for_all(waits, POLL_INTERVAL_S)


@dataclass(frozen=True)
class SwitchToKeepalived(Phase):
    """Replace kubefort-vip by keepalived on one host at a time. The holder is last, so the address moves only once."""

    name: ClassVar[str] = "switch-to-keepalived"
    title: ClassVar[str] = "Give any virtual IP to keepalived, one host at a time"
    deadline: ClassVar[float] = 300.0
    timeout_hint: ClassVar[str] = _HINT

    async def run(self, coordinator: Coordinator) -> Outcome:
        remaining = _not_switched(coordinator)
        wait = self._unhealthy_host(coordinator)
        has_switched_host = len(remaining) < len(vip.candidates(coordinator))
        settled_s = coordinator.timers.elapsed("keepalived", "", active=has_switched_host and not wait)
        if wait:
            return Wait(wait, POLL_INTERVAL_S, left=len(remaining))
        if has_switched_host and settled_s < KEEPALIVED_SETTLE_S:
            return Wait("keepalived to settle", POLL_INTERVAL_S, left=len(remaining))
        coordinator.timers.reset("keepalived", "")
        if not remaining:
            return DONE
        holders = vip.holders(coordinator)
        next_host = min(remaining, key=lambda host: host.name in holders)
        coordinator.publisher.update_host(next_host.name, hand_back=HandBackSpec("keepalived"))
        return Wait(f"keepalived to start on {next_host.name}", POLL_INTERVAL_S, left=len(remaining) - 1)

    def _unhealthy_host(self, coordinator: Coordinator) -> str | None:
        """Return what to wait for until every host could hold the address, or None."""
        for host in vip.candidates(coordinator):
            if _is_released(host):
                continue
            if wait := health_blocker(coordinator, host.name):
                return wait
            _require_this_version(coordinator, host.name)
        return None


@dataclass(frozen=True)
class UploadConfiguration(Phase):
    """Complete the ConfigMaps from which `kubeadm upgrade` writes the hosts' files."""

    name: ClassVar[str] = "upload-kubeadm-config"
    title: ClassVar[str] = "Complete the ConfigMaps kubeadm-config and kubelet-config"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.cluster() is None:
            return DONE
        return await writes.send(coordinator, _config_map_writes(coordinator), is_repair=False)


@dataclass(frozen=True)
class ReleaseHosts(Phase):
    """Have every agent write what replaces it, and give up its host."""

    name: ClassVar[str] = "release-hosts"
    title: ClassVar[str] = "Leave routes, binaries and settings to each host"
    deadline: ClassVar[float] = 600.0
    timeout_hint: ClassVar[str] = _HINT

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.records.cluster() is None:
            return DONE
        released = HandBackSpec("released", _kubelet_configuration(coordinator))
        # The pause keeps the agent's repairs and other operations away from a host that would ignore them.
        paused_until = coordinator.clock() + INDEFINITE_PAUSE_S
        waits: list[str | None] = []
        ready: list[str] = []
        for host in coordinator.hosts.members():
            # An agent repairs nothing once it is released, so it must have converged before.
            wait = coordinator.sessions.not_converged(host.name, coordinator.publisher.generation(host.name))
            if not wait:
                _require_this_version(coordinator, host.name)
            if not wait and not _is_released(host):
                ready.append(host.name)
                wait = f"{host.name} to be released"
            waits.append(wait)
        with coordinator.publisher.transaction():
            for name in ready:
                coordinator.publisher.update_host(name, hand_back=released, paused_until=paused_until)
        return wait_for_all(waits, POLL_INTERVAL_S)


@dataclass(frozen=True)
class ForgetCluster(Phase):
    """Delete the hosts and the cluster from the coordinator state, which makes each agent delete its enrolment.

    As after the reset of the last host, the CAs, keys and snapshots are moved aside and not deleted.
    """

    name: ClassVar[str] = "forget-cluster"
    title: ClassVar[str] = "Remove the cluster from the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if managed := [host.name for host in coordinator.hosts.members() if not _is_released(host)]:
            raise Refused(f"cannot forget the cluster: Kubefort still manages {format_names(managed)}", _HINT)
        names = [host.name for host in coordinator.records.hosts()]
        with coordinator.publisher.transaction():
            for name in names:
                coordinator.records.delete_host(name)
            coordinator.records.delete_cluster()
        coordinator.pki.retire_cluster()
        for name in names:
            feature.notice(coordinator, hooks.HostRemoved(name))
            coordinator.sessions.forget(name)
            coordinator.timers.reset_all(name)
        return DONE


def _is_released(host: HostRecord) -> bool:
    return host.hand_back is not None and host.hand_back.step == "released"


def _not_switched(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts on which kubefort-vip still serves the virtual IP."""
    return [host for host in vip.candidates(coordinator) if host.hand_back is None]


def _require_this_version(coordinator: Coordinator, name: str) -> None:
    if not plan.has_this_version(coordinator, name):
        raise Refused(
            f"cannot hand {name} back: its agent is now version {coordinator.sessions.version_of(name)}",
            f"install the coordinator's version of the package on {name}, then run `kfctl hand-back` again",
        )


def _kubelet_configuration(coordinator: Coordinator) -> Object:
    cgroup_version = coordinator.hosts.control_planes()[0].facts.cgroup_version or 2  # 2 if it has not reported it
    return config_maps.kubelet_configuration(coordinator.records.require_cluster().in_effect, cgroup_version)


def _config_map_writes(coordinator: Coordinator) -> list[writes.Write]:
    cluster = coordinator.records.require_cluster().in_effect
    artifacts = coordinator.publisher.artifacts(cluster.kubernetes_version)
    defaults_version = min(host.defaults_version for host in coordinator.hosts.control_planes())
    cluster_config = config_maps.cluster_configuration(cluster, artifacts, defaults_version)
    return writes.of_objects(config_maps.config_maps(cluster_config, _kubelet_configuration(coordinator)))


def phases(_: HandBackArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    # The list depends on no record: the phases are planned again after a restart, when the cluster may be gone.
    return (
        CheckHosts(),
        KeepOneCoordinator(),
        SaveSnapshot(snapshot="before-hand-back"),
        StopSigning(),
        SwitchToKeepalived(),
        UploadConfiguration(),
        ReleaseHosts(),
        ForgetCluster(),
    )


async def is_satisfied_live(_: HandBackArguments, coordinator: Coordinator) -> bool:
    """Return whether the cluster has been handed back. Raises Refused if it cannot be."""
    earlier = [record.state for record in coordinator.records.operations() if record.state.kind == NAME]
    if earlier and earlier[-1].status == "running":
        return False  # the request follows it
    if earlier and coordinator.records.cluster() is None:
        return earlier[-1].status == "succeeded"
    await plan.require_no_blockers(coordinator)
    return False


def warnings(_: HandBackArguments, coordinator: Coordinator) -> tuple[str, ...]:
    record = coordinator.records.cluster()
    if record is None:
        return ()
    address = coordinator.records.settings().address
    names_by_address = {host.address: host.name for host in coordinator.records.hosts()}
    return tuple(plan.warnings(record.cluster, names_by_address.get(address, address)))


async def live_warnings(_: HandBackArguments, coordinator: Coordinator) -> list[str | Loss]:
    if coordinator.records.cluster() is None:
        return []
    return [*await writes.plan_warnings(coordinator, _config_map_writes(coordinator)), *plan.endings(coordinator)]


_REPEATED = (CheckHosts, KeepOneCoordinator, StopSigning, SwitchToKeepalived, UploadConfiguration, ReleaseHosts)
"""Other operations may have undone these, or added a host, while the hand-back had stopped."""

OPERATION_TYPE: OperationType[HandBackArguments] = OperationType(
    name=NAME,
    arguments=HandBackArguments,
    title=lambda arguments: "Hand the cluster back to kubeadm",
    phases=phases,
    needs=concurrency.BOOTSTRAP,
    admission=Admission(is_satisfied_live=is_satisfied_live),
    preview=Preview(warnings=warnings, live_warnings=live_warnings),
    resumption=Resumption(revalidate=checked_by_phases, repeated_phases=tuple(phase.name for phase in _REPEATED)),
)
