"""The phase that drains, upgrades and uncordons nodes.

The agent decides the order in which components restart (kubefort_agent.desired). Once it has the new spec, it finishes
without the coordinator.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import ClassVar

from kubefort import findings
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import parse

from kubefort_coordinator.core.checks import host_health, preflight, unchecked
from kubefort_coordinator.core.checks.etcd_members import failure
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.desired.version_overrides import etcd_revert_blocker, etcd_version
from kubefort_coordinator.core.engine.phase import Done, Outcome, Pause, Wait, Withdrawn, wait_for_all
from kubefort_coordinator.core.operations.upgrade.leases import HeldLeases
from kubefort_coordinator.core.operations.upgrade.smoke_test_phases import require_usable
from kubefort_coordinator.core.phases import drain, objects, writes
from kubefort_coordinator.core.phases.change import ChangeHosts
from kubefort_coordinator.core.phases.cordon import return_to_service
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, NodeUpgradeState

RETURN_TIMEOUT_S = 120.0
"""How long a worker that missed the first checks may be disconnected before its step pauses the upgrade."""


def has_switched(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host has been instructed to run the upgrade's target version."""
    node_upgrade = coordinator.records.require_host(name).node_upgrade
    return node_upgrade is not None and node_upgrade.step == "node"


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
        done = await writes.send(coordinator, [objects.node_labels(coordinator, name, self.version)], is_repair=True)
        if done.warnings:
            self._warnings[name] = done.warnings


@dataclass(frozen=True)
class UpgradeNodes(ChangeVersion):
    """Cordon, drain, upgrade and release all `hosts` at once.

    The next health gate checks that they stay healthy.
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
        deferred = (name for name in unchecked.among(coordinator, self.hosts) if name not in self.checked)
        due = [host for host in map(coordinator.records.require_host, deferred) if self.changes(coordinator, host)]
        if due and (outcome := await self._check_late(coordinator, due)):
            return outcome
        return await super().run(coordinator)

    async def _check_late(self, coordinator: Coordinator, hosts: list[HostRecord]) -> Wait | Pause | None:
        """Do what these workers missed at the start of the upgrade, before any host of the batch is drained."""
        names = [host.name for host in hosts]
        resume = "then run `kfctl operation resume`"
        if absent := [name for name in names if coordinator.sessions.disconnected_for(name) > RETURN_TIMEOUT_S]:
            hint = f"run `systemctl status kubefort-agent` on the host, {resume}\n{unchecked.SKIP_HINT}"
            return Pause(f"cannot upgrade {format_names(absent)}: the agent is not connected", hint)
        try:
            require_usable(coordinator, self.version, names)
        except Withdrawn as error:  # other hosts are already upgraded
            return Pause(error.message, error.hint)
        if isinstance(wait := wait_for_all([host_health.health_blocker(coordinator, name) for name in names]), Wait):
            return wait
        found = await preflight.of_members(coordinator, self.version, self.ignored, hosts, final=True)
        if any(check.severity == "error" for _, check in found):
            hint = f"fix the errors, {resume}; to skip a check, re-run the command with --ignore-preflight-errors=NAME"
            return Pause(f"preflight found {preflight.report(found)}", hint)
        for name, check in found:
            coordinator.events.record(name, "PreflightWarning", findings.describe(check, name), warning=True)
        self.checked.update(names)
        return None

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if coordinator.hosts.has_version(host.name, self.version) or has_switched(coordinator, host.name):
            return {}
        return {"node_upgrade": NodeUpgradeState(self.version, "node")}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        if host.role == CONTROL_PLANE and host.name not in self.leases:
            self.leases[host.name] = HeldLeases(host.name)
            await self.leases[host.name].note(coordinator)
        if wait := await drain.drain_host(coordinator, host.name, self.settings):
            return wait
        coordinator.hosts.require_unpaused(host.name)
        return ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        if coordinator.hosts.has_version(name, self.version):
            return ""
        if name in self.leases and has_switched(coordinator, name):  # after a revert, the old processes may still run
            await self.leases[name].release(coordinator, replaced=not host_health.not_converged(coordinator, name))
        running = coordinator.publisher.spec(name).running.cluster.kubernetes_version
        return await host_health.node_blocker(coordinator, name, running)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        if not coordinator.hosts.has_version(name, self.version):
            await self.label_node(coordinator, name)
            coordinator.publisher.update_host(name, node_upgrade=NodeUpgradeState(self.version, "node", done=True))
        return await return_to_service(coordinator, name)

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str:
        if host.role != CONTROL_PLANE:
            return ""
        old = version_of(coordinator.records.require_cluster(), host)
        workers = [member.name for member in coordinator.hosts.members() if member.role != CONTROL_PLANE]
        versions = {name: coordinator.publisher.spec(name).running.cluster.kubernetes_version for name in workers}
        if ahead := [name for name, version in versions.items() if parse(version).minor > parse(old).minor]:
            return f"the kubelet on {format_names(ahead)} would be newer than an API server of {old}"
        before, after = (etcd_version(coordinator.bundles, each, host.overrides) for each in (old, self.version))
        return etcd_revert_blocker(before, after, failure(coordinator, host.name)) if host.etcd is not None else ""

    def hint(self, coordinator: Coordinator) -> str:
        return "to give up the upgrade and return every host to the previous version, run `kfctl upgrade rollback`"
