"""The adopt operation: take over a kubeadm cluster, keeping its CAs, etcd data and running pods."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.config.node_settings import change_errors, host_errors
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import adopted
from kubefort.kubeadm.documents import combined
from kubefort.kubeadm.kubelet import for_host
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, EtcdMembership, Upgrade
from kubefort.model.hosts.status import Check, KubeletFiles
from kubefort.model.operations.operation import AdoptArguments
from kubefort.model.settings.cluster import CONTROL_PLANE, HostKubelet
from kubefort.model.text import format_names
from kubefort.system.paths import PKI
from msgspec.structs import replace

from kubefort_coordinator.core.checks import health_gates, preflight
from kubefort_coordinator.core.checks.etcd_members import peer_url
from kubefort_coordinator.core.checks.host_health import stability_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Resumption,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.operations import bootstrap
from kubefort_coordinator.core.phases.hosts import Preflight, WaitForHosts
from kubefort_coordinator.core.phases.nodes import CompleteBootstrap
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.features.adopt import addons
from kubefort_coordinator.features.backups.phases import SaveSnapshot

POLL_INTERVAL_S = 0.5

INDEFINITE_PAUSE_S = 3650 * 86400.0
"""Hosts stay paused until the operator confirms the plan, however long that takes."""


@dataclass(frozen=True)
class KeepKubeletSettings(Phase):
    """Record how each host's running kubelet differs from the cluster's KubeletConfiguration `common`, and its flags.

    A host that was taken over earlier no longer has kubeadm's files, and keeps what was recorded then.
    """

    hosts: tuple[str, ...] = ()
    common: Mapping[str, object] = field(default_factory=dict)
    mirrored: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    name: ClassVar[str] = "keep-kubelet-settings"
    title: ClassVar[str] = "Read the kubelet settings of each host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        found = {}
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            status = coordinator.sessions.session(name).status
            if host.joined:
                continue
            if status is None or status.observed_generation < coordinator.publisher.spec(name).generation:
                return Wait(f"{name} to report its kubelet settings")
            if status.kubelet is not None:
                self._require_mirrored(name, status.kubelet)
                found[name] = self._own(coordinator, host, status.kubelet)
        with coordinator.publisher.transaction():
            for name, own in found.items():
                coordinator.publisher.update_host(name, kubelet=own)
        kept = {name: {**own.fields, **{f"--{k}": v for k, v in own.flags.items()}} for name, own in found.items()}
        return Done(
            "\n".join(f"{name} keeps its own kubelet settings: {json.dumps(own)}" for name, own in kept.items() if own)
        )

    def _require_mirrored(self, host: str, files: KubeletFiles) -> None:
        """Raise Refused if the settings were read from a mirror pod that does not show the running pod."""
        for name, uid in self.mirrored.get(host, {}).items():
            if uid not in (files.pods.get(name) or (uid,)):
                raise Refused(
                    f"cannot adopt {host}: the running {name} is not the one in the mirror pod {name}-{host}",
                    "re-run `kfctl adopt` in a minute; if that does not help, see `journalctl -u kubelet` on the host",
                )

    def _own(self, coordinator: Coordinator, host: HostRecord, files: KubeletFiles) -> HostKubelet:
        """Return the host's settings, overridden by its entry. Raises Refused if they cannot be kept."""
        record = coordinator.records.require_cluster()
        hint = "change the host's kubelet, then re-run `kfctl adopt`"
        common = adopted.kubelet_fields(self.common)
        try:
            own = adopted.host_kubelet(common, files, host.address)
        except InvalidInput as error:
            raise Refused(f"cannot adopt {host.name}: {error.message}", hint) from error
        running = for_host(replace(record.cluster, kubelet=common), own)
        if entry := record.entry(host.name):
            own = HostKubelet(combined(own.fields, entry.kubelet), {**own.flags, **entry.kubelet_extra_args})
        errors = host_errors(record.cluster, host.role, own) or list(
            change_errors(running, for_host(record.cluster, own), host.address)
        )
        if errors:
            raise Refused(f"cannot adopt {host.name}: {'; '.join(errors)}", hint)
        return own


@dataclass(frozen=True)
class MarkAdopted(Phase):
    """Mark the hosts as existing nodes."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "mark-adopted"
    title: ClassVar[str] = "Mark the hosts as existing nodes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            for name in self.hosts:
                coordinator.publisher.update_host(name, adopted=True)
        return DONE


@dataclass(frozen=True)
class CompareHosts(Phase):
    """Send the hosts their full spec while they are paused, so that they report differences and change nothing."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "compare-hosts"
    title: ClassVar[str] = "Compare the hosts with the desired state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = [coordinator.records.require_host(name) for name in self.hosts]
        external = coordinator.records.require_cluster().cluster.external_etcd
        members = [host for host in hosts if host.role == CONTROL_PLANE and not external]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in members), "existing")
        with coordinator.publisher.transaction():
            for host in hosts:
                if host.stage == "enrolled":
                    etcd = membership if host in members else None
                    until = coordinator.clock() + INDEFINITE_PAUSE_S
                    coordinator.publisher.update_host(host.name, stage="node", etcd=etcd, paused_until=until)
        restarted = []
        for name in self.hosts:
            status = coordinator.sessions.session(name).status
            old = status is None or status.observed_generation < coordinator.publisher.spec(name).generation
            if status is None or old or status.pending_with(reasons.COMPARING):
                return Wait(f"{name} to report its differences")
            restarted += [f"{name}: {each.message}" for each in status.pending_with(reasons.POD_WILL_RESTART)]
        return Done("\n".join(restarted))


@dataclass(frozen=True)
class CheckForLosses(Phase):
    """Repeat the checks for what would be lost. A host may have waited for days since its preflight checks."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "check-for-losses"
    title: ClassVar[str] = "Check that the hosts would lose no setting"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async def ask(name: str) -> tuple[Check, ...]:
            spec = coordinator.publisher.spec(name)
            same = Upgrade(spec.cluster.kubernetes_version, spec.artifacts, "artifacts")
            return await coordinator.questions.preflight.ask(name, same, preflight.RESPONSE_TIMEOUT_S)

        waiting = [name for name in self.hosts if coordinator.hosts.is_paused(name)]
        answers = await fan_out(waiting, ask, timeout=None, at_once=preflight.AT_ONCE)
        if answers.failures:
            return Wait(f"{format_names(sorted(answers.failures))} to run the checks", 2.0)
        if errors := [
            preflight.HostCheck(name, check)
            for name, checks in answers.results.items()
            for check in checks
            if check.severity == "error" and check.name.partition("-")[0] in adopted.HOST_CHECKS
        ]:
            hint = "fix the errors or skip them with --ignore-preflight-errors=NAME,..., then re-run `kfctl adopt`"
            raise Refused(f"preflight found {preflight.report(errors)}", hint)
        return DONE


@dataclass(frozen=True)
class TakeOver(Phase):
    """Unpause the host once etcd is healthy, and wait until it has converged and is healthy."""

    name: ClassVar[str] = "take-over"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Take over node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.hosts.is_paused(self.host):
            if wait := await health_gates.etcd_blocker(coordinator, HealthBaseline()):
                return Wait(wait, 2.0)
            coordinator.publisher.update_host(self.host, paused_until=0.0)
        if wait := await stability_blocker(
            coordinator, self.host, coordinator.records.require_cluster().cluster.kubernetes_version
        ):
            return Wait(wait, POLL_INTERVAL_S)
        coordinator.publisher.update_host(self.host, joined=True)
        return DONE


def phases(arguments: AdoptArguments, _: Coordinator) -> tuple[Phase, ...]:
    hosts = tuple(entry.name for entry in bootstrap.entries(arguments))
    return (
        WaitForHosts(hosts=hosts),
        MarkAdopted(hosts=hosts),
        KeepKubeletSettings(hosts=hosts, common=arguments.kubelet, mirrored=arguments.mirrored),
        Preflight(hosts=hosts),
        CompareHosts(hosts=hosts),
        CheckForLosses(hosts=hosts),
        *(
            (SaveSnapshot(snapshot="before-adoption"), *map(TakeOver, hosts), CompleteBootstrap())
            if arguments.proceed
            else ()
        ),
    )


def check(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if the settings are invalid or differ from those of hosts already adopted."""
    record = coordinator.records.cluster()
    hosts = coordinator.records.hosts()
    taken = [host for host in hosts if reaches(host, "prepared") and not coordinator.hosts.is_paused(host.name)]
    if record is not None and (record.bootstrapped or not all(host.adopted for host in taken)):
        raise Refused("this coordinator already manages a cluster", "run `kfctl status` to see it")
    if record is not None and taken and record.cluster != arguments.cluster:
        raise Refused(
            f"{', '.join(host.name for host in taken)}: already adopted with different settings",
            "run `kfctl operation resume` to finish the adoption, then change the settings with `kfctl apply`",
        )
    bootstrap.check_settings(arguments, coordinator, new=False)
    coordinator.bundles.restore_tool(arguments.cluster.kubernetes_version)
    artifacts = coordinator.bundles.artifacts(arguments.cluster.kubernetes_version)
    require_same_images(arguments, artifacts)
    addons.require_kept(arguments, artifacts)


def require_same_images(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if the bundle would change the version of a component."""
    bundled = {
        artifact.name: artifact.ref.partition("@")[0].rpartition(":")[2]
        for artifact in artifacts
        if artifact.kind == "image"
    }
    different = [(name, tag, bundled[name]) for name, tag in arguments.images if bundled.get(name, tag) != tag]
    for name, tag, other in different:
        if name == "etcd" and tag.lstrip("v").split(".")[:2] != other.lstrip("v").split(".")[:2]:
            raise Refused(
                f"the cluster runs etcd {tag}, but the bundle has {other}",
                f"nothing was changed; use a bundle from `kfctl bundle create {arguments.cluster.kubernetes_version} "
                f"--etcd {tag}`; a later upgrade plans the steps that etcd needs",
            )
    if different and not {"all", "images"} & {name.lower() for name in arguments.ignored_checks}:
        raise Refused(
            "; ".join(f"the cluster runs {name} {tag}, but the bundle has {other}" for name, tag, other in different),
            "nothing was changed; to switch to the bundle's images, add --ignore-preflight-errors=Images",
        )


def begin(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    try:
        coordinator.pki.import_secret("pki/sa.key", (PKI / "sa.key").read_text())
    except OSError as error:
        raise InvalidInput(
            f"cannot read {error.filename}: {error.strerror}", "run `kfctl adopt` on a control-plane host"
        ) from error
    bootstrap.begin(arguments, coordinator)
    # A new generation makes the hosts report again. Their owner may have changed them since an earlier run.
    coordinator.publisher.publish(force=[host.name for host in coordinator.records.hosts()])


OPERATION_TYPE: OperationType[AdoptArguments] = OperationType(
    name="adopt",
    arguments=AdoptArguments,
    title=lambda arguments: f"{'Adopt' if arguments.proceed else 'Plan the adoption of'} {arguments.cluster.name}",
    phases=phases,
    hosts=bootstrap.OPERATION_TYPE.hosts,
    needs=concurrency.BOOTSTRAP,
    admission=Admission(check=check),
    preview=Preview(warnings=bootstrap.warnings),
    lifecycle=Lifecycle(on_begin=begin),
    resumption=Resumption(
        revalidate=checked_by_phases, repeated_phases=(KeepKubeletSettings.name, CheckForLosses.name)
    ),
)
