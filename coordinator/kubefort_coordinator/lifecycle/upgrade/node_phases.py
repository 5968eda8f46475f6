"""The phase that drains, upgrades and uncordons nodes.

The agent decides the order in which components restart (kubefort_agent.desired). Once it has the new spec, it finishes
without the coordinator.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar

from kubefort import findings
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import parse

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.desired.version_overrides import etcd_revert_blocker, etcd_version
from kubefort_coordinator.core.engine.phase import Done, Outcome, Pause, Wait, Withdrawn, wait_for_all
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, NodeUpgradeState
from kubefort_coordinator.lifecycle.hosts import host_health, preflight
from kubefort_coordinator.lifecycle.hosts.etcd_members import failure
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.rollout import drain, unchecked
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts
from kubefort_coordinator.lifecycle.rollout.cordon import return_to_service
from kubefort_coordinator.lifecycle.upgrade.leases import HeldLeases
from kubefort_coordinator.lifecycle.upgrade.smoke_test_phases import require_usable

RETURN_TIMEOUT_S = 120.0
"""How long a worker that missed the first checks may be disconnected before its step pauses the upgrade."""


def has_switched(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host has been instructed to run the upgrade's target version."""
    node_upgrade = coordinator.records.require_host(name).node_upgrade
    return node_upgrade is not None and node_upgrade.step == "node"


def version_in_spec(coordinator: Coordinator, name: str) -> str:
    """Return the Kubernetes version that a host's current spec tells it to run."""
    return coordinator.publisher.spec(name).running.cluster.kubernetes_version


@dataclass(frozen=True)
class ChangeVersion(ChangeHosts):
    """The base of the phases that take hosts to another version of Kubernetes."""

    version: str = ""
    settings: DrainSettings = field(default_factory=DrainSettings)
    _warnings: dict[str, str] = field(default_factory=dict, init=False, compare=False, repr=False)
    deadline: ClassVar[float] = 86400.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        outcome = await super().run(coordinator)
        if isinstance(outcome, Done) and self._warnings:
            lines = first_lines(list(self._warnings.values()), writes.SHOWN)
            return replace(outcome, warnings="\n".join(lines))
        return outcome

    async def label_node(self, coordinator: Coordinator, name: str) -> None:
        """Apply the labels that the node should have in `version`. The host has changed, so a refusal only warns."""
        if name in self._warnings:
            return
        outcome = await writes.send(coordinator, [objects.node_labels(coordinator, name, self.version)], is_repair=True)
        if outcome.warnings:
            self._warnings[name] = outcome.warnings


@dataclass(frozen=True)
class UpgradeNodes(ChangeVersion):
    """Cordon, drain, upgrade and release all `hosts` at once. The next health gate checks that they stay healthy.

    Attributes:
        ignored: The preflight checks to skip.
        checked: The workers that were offline at the start of the upgrade, and have passed its checks since.
        leases: Control-plane host → the leader election leases that it held before its upgrade.
    """

    ignored: tuple[str, ...] = ()
    checked: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    leases: dict[str, HeldLeases] = field(default_factory=dict, init=False, compare=False, repr=False)
    name: ClassVar[str] = "upgrade-nodes"

    @property
    def title(self) -> str:
        return f"Drain and upgrade {format_names(self.hosts)} to {self.version}"

    @property
    def poll_interval_s(self) -> float:
        return drain.POLL_INTERVAL_S

    @property
    def change_id(self) -> str:
        return f"upgrade {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        # Workers that were offline at the start of the upgrade have missed its checks.
        hosts_to_check: list[HostRecord] = []
        for name in unchecked.among(coordinator, self.hosts):
            if name in self.checked:
                continue
            host = coordinator.records.require_host(name)
            if self.changes(coordinator, host):
                hosts_to_check.append(host)

        if hosts_to_check:
            outcome = await self._run_missed_checks(coordinator, hosts_to_check)
            if outcome is not None:
                return outcome
        return await super().run(coordinator)

    async def _run_missed_checks(self, coordinator: Coordinator, hosts: list[HostRecord]) -> Wait | Pause | None:
        """Run the checks that these workers missed, before any of the batch is drained. Return None if they pass."""
        names = [host.name for host in hosts]
        resume = "then run `kfctl operation resume`"
        absent = [name for name in names if coordinator.sessions.disconnected_for(name) > RETURN_TIMEOUT_S]
        if absent:
            hint = f"run `systemctl status kubefort-agent` on the host, {resume}\n{unchecked.SKIP_HINT}"
            return Pause(f"cannot upgrade {format_names(absent)}: the agent is not connected", hint)

        try:
            require_usable(coordinator, self.version, names)
        except Withdrawn as error:
            # It is too late to withdraw the upgrade, because other hosts are already upgraded.
            return Pause(error.message, error.hint)

        health = wait_for_all([host_health.health_blocker(coordinator, name) for name in names])
        if isinstance(health, Wait):
            return health

        failed_checks = await preflight.of_members(coordinator, self.version, self.ignored, hosts, final=True)
        if any(check.severity == "error" for _, check in failed_checks):
            hint = f"fix the errors, {resume}; to skip a check, re-run the command with --ignore-preflight-errors=NAME"
            return Pause(f"preflight found {preflight.report(failed_checks)}", hint)
        for name, check in failed_checks:
            coordinator.events.record(name, "PreflightWarning", findings.describe(check, name), warning=True)
        self.checked.update(names)
        return None

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if coordinator.hosts.has_version(host.name, self.version) or has_switched(coordinator, host.name):
            return {}
        return {"node_upgrade": NodeUpgradeState(self.version, "node")}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        if host.role == CONTROL_PLANE and host.name not in self.leases:
            self.leases[host.name] = HeldLeases(host.name)
            await self.leases[host.name].note(coordinator)
        if wait := await drain.drain_host(coordinator, host.name, self.settings):
            return wait
        coordinator.hosts.require_unpaused(host.name)
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        if coordinator.hosts.has_version(name, self.version):
            return None
        # After a revert, the host is no longer switched, and the old processes may still run and hold their leases.
        if name in self.leases and has_switched(coordinator, name):
            has_converged = not host_health.not_converged(coordinator, name)
            await self.leases[name].release(coordinator, replaced=has_converged)
        return await host_health.node_blocker(coordinator, name, version_in_spec(coordinator, name))

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        if not coordinator.hosts.has_version(name, self.version):
            await self.label_node(coordinator, name)
            coordinator.publisher.update_host(name, node_upgrade=NodeUpgradeState(self.version, "node", done=True))
        return await return_to_service(coordinator, name)

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Return why a host whose upgrade has failed cannot return to its old version, or None if it can."""
        if host.role != CONTROL_PLANE:
            return None
        old_version = version_of(coordinator.records.require_cluster(), host)
        old_minor = parse(old_version).minor
        workers = [member.name for member in coordinator.hosts.members() if member.role != CONTROL_PLANE]
        newer_workers = [name for name in workers if parse(version_in_spec(coordinator, name)).minor > old_minor]
        if newer_workers:
            return f"the kubelet on {format_names(newer_workers)} would be newer than an API server of {old_version}"

        old_etcd = etcd_version(coordinator.bundles, old_version, host.overrides)
        new_etcd = etcd_version(coordinator.bundles, self.version, host.overrides)
        if host.etcd is None:
            return None
        return etcd_revert_blocker(old_etcd, new_etcd, failure(coordinator, host.name))

    def hint(self, coordinator: Coordinator) -> str:
        return "to give up the upgrade and return every host to the previous version, run `kfctl upgrade rollback`"
