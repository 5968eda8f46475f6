"""The adopt operation: take over a kubeadm cluster, keeping its CAs, etcd data and running pods."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from kubefort.config.node_settings import change_errors, host_errors
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import adopted
from kubefort.kubeadm.documents import combined
from kubefort.kubeadm.kubelet import for_host
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, EtcdMembership, Upgrade
from kubefort.model.hosts.status import Check, KubeletFiles
from kubefort.model.operations.operation import AdoptArguments
from kubefort.model.releases.runtimes import numbers
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import CONTROL_PLANE, HostKubelet
from kubefort.model.text import format_names
from kubefort.system.paths import PKI
from msgspec.structs import replace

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
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.features.adopt import addons
from kubefort_coordinator.lifecycle.backups.phases import SaveSnapshot
from kubefort_coordinator.lifecycle.bootstrap import operation as bootstrap
from kubefort_coordinator.lifecycle.hosts import preflight
from kubefort_coordinator.lifecycle.hosts.etcd_members import peer_url
from kubefort_coordinator.lifecycle.hosts.host_health import stability_blocker
from kubefort_coordinator.lifecycle.join.hosts import Preflight, WaitForHosts
from kubefort_coordinator.lifecycle.join.nodes import CompleteBootstrap
from kubefort_coordinator.lifecycle.rollout import health_gates

POLL_INTERVAL_S = 0.5
RETRY_INTERVAL_S = 2.0

INDEFINITE_PAUSE_S = 3650 * 86400.0
"""Hosts stay paused until the operator confirms the plan, however long that takes."""


@dataclass(frozen=True)
class KeepKubeletSettings(Phase):
    """Record each host's kubelet flags, and how its running kubelet differs from the cluster's KubeletConfiguration.

    A host that was taken over earlier no longer has kubeadm's files, and keeps what was recorded then.

    Attributes:
        common: The cluster's KubeletConfiguration.
        mirrored: Host → control-plane component → the UID of the static pod that its mirror pod showed.
    """

    hosts: tuple[str, ...] = ()
    common: Mapping[str, object] = field(default_factory=dict)
    mirrored: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    name: ClassVar[str] = "keep-kubelet-settings"
    title: ClassVar[str] = "Read the kubelet settings of each host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubelet_by_host: dict[str, HostKubelet] = {}
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            status = coordinator.sessions.session(name).status
            if host.joined:
                continue
            if status is None or status.observed_generation < coordinator.publisher.spec(name).generation:
                return Wait(f"{name} to report its kubelet settings")
            if status.kubelet is not None:
                self._require_mirrored(name, status.kubelet)
                kubelet_by_host[name] = self._host_settings(coordinator, host, status.kubelet)
        with coordinator.publisher.transaction():
            for name, kubelet in kubelet_by_host.items():
                coordinator.publisher.update_host(name, kubelet=kubelet)

        lines: list[str] = []
        for name, kubelet in kubelet_by_host.items():
            flags = {f"--{flag}": value for flag, value in kubelet.flags.items()}
            if settings := {**kubelet.fields, **flags}:
                lines.append(f"{name} keeps its own kubelet settings: {json.dumps(settings)}")
        return Done("\n".join(lines))

    def _require_mirrored(self, host: str, files: KubeletFiles) -> None:
        """Raise Refused if the settings were read from a mirror pod that does not show the running pod."""
        for name, uid in self.mirrored.get(host, {}).items():
            running_uids = files.pods.get(name)
            if running_uids and uid not in running_uids:
                raise Refused(
                    f"cannot adopt {host}: the running {name} is not the one in the mirror pod {name}-{host}",
                    "re-run `kfctl adopt` in a minute; if that does not help, see `journalctl -u kubelet` on the host",
                )

    def _host_settings(self, coordinator: Coordinator, host: HostRecord, files: KubeletFiles) -> HostKubelet:
        """Return the kubelet settings that are specific to a host. Raises Refused if they cannot be kept.

        They are those of its running kubelet, overridden by the host's entry in cluster.yaml.
        """
        record = coordinator.records.require_cluster()
        hint = "change the host's kubelet, then re-run `kfctl adopt`"
        common_fields = adopted.kubelet_fields(self.common)
        try:
            running_settings = adopted.host_kubelet(common_fields, files, host.address)
        except InvalidInput as error:
            raise Refused(f"cannot adopt {host.name}: {error.message}", hint) from error
        running_config = for_host(replace(record.cluster, kubelet=common_fields), running_settings)

        settings = running_settings
        if entry := record.entry(host.name):
            fields = combined(running_settings.fields, entry.kubelet)
            settings = HostKubelet(fields, {**running_settings.flags, **entry.kubelet_extra_args})
        errors = host_errors(record.cluster, host.role, settings)
        if not errors:
            planned_config = for_host(record.cluster, settings)
            errors = list(change_errors(running_config, planned_config, host.address))
        if errors:
            raise Refused(f"cannot adopt {host.name}: {'; '.join(errors)}", hint)
        return settings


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
        self._publish_paused_specs(coordinator)
        expected_restarts: list[str] = []
        for name in self.hosts:
            status = coordinator.sessions.session(name).status
            is_outdated = status is None or status.observed_generation < coordinator.publisher.spec(name).generation
            if status is None or is_outdated or status.pending_with(reasons.COMPARING):
                return Wait(f"{name} to report its differences")
            for condition in status.pending_with(reasons.POD_WILL_RESTART):
                expected_restarts.append(f"{name}: {condition.message}")
        return Done("\n".join(expected_restarts))

    def _publish_paused_specs(self, coordinator: Coordinator) -> None:
        """Make each host that is only enrolled a paused node, with the existing etcd members in its spec."""
        hosts = [coordinator.records.require_host(name) for name in self.hosts]
        has_external_etcd = coordinator.records.require_cluster().cluster.external_etcd
        etcd_hosts = [host for host in hosts if host.role == CONTROL_PLANE and not has_external_etcd]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in etcd_hosts), "existing")
        with coordinator.publisher.transaction():
            for host in hosts:
                if host.stage == "enrolled":
                    etcd = membership if host in etcd_hosts else None
                    paused_until = coordinator.clock() + INDEFINITE_PAUSE_S
                    coordinator.publisher.update_host(host.name, stage="node", etcd=etcd, paused_until=paused_until)


@dataclass(frozen=True)
class CheckForLosses(Phase):
    """Repeat the checks for what would be lost. A host may have waited for days since its preflight checks."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "check-for-losses"
    title: ClassVar[str] = "Check that the hosts would lose no setting"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async def run_checks(name: str) -> tuple[Check, ...]:
            # The agent runs the checks as it would for an upgrade, here to the version that it already has.
            spec = coordinator.publisher.spec(name)
            same_version = Upgrade(spec.cluster.kubernetes_version, spec.artifacts, "artifacts")
            return await coordinator.questions.preflight.ask(name, same_version, preflight.RESPONSE_TIMEOUT_S)

        not_taken_over = [name for name in self.hosts if coordinator.hosts.is_paused(name)]
        answers = await fan_out(not_taken_over, run_checks, timeout=None, at_once=preflight.AT_ONCE)
        if answers.failures:
            return Wait(f"{format_names(sorted(answers.failures))} to run the checks", RETRY_INTERVAL_S)
        errors: list[preflight.HostCheck] = []
        for name, checks in answers.results.items():
            errors += [preflight.HostCheck(name, check) for check in checks if _is_adoption_error(check)]
        if errors:
            hint = "fix the errors or skip them with --ignore-preflight-errors=NAME,..., then re-run `kfctl adopt`"
            raise Refused(f"preflight found {preflight.report(errors)}", hint)
        return DONE


def _is_adoption_error(check: Check) -> bool:
    """Return whether a check is an error from one of adoption's checks, whose names may have a "-SUBJECT" suffix."""
    base_name, _, _subject = check.name.partition("-")
    return check.severity == "error" and base_name in adopted.HOST_CHECKS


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
            if blocker := await health_gates.etcd_blocker(coordinator, HealthBaseline()):
                return Wait(blocker, RETRY_INTERVAL_S)
            coordinator.publisher.update_host(self.host, paused_until=0.0)
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        if blocker := await stability_blocker(coordinator, self.host, version):
            return Wait(blocker, POLL_INTERVAL_S)
        coordinator.publisher.update_host(self.host, joined=True)
        return DONE


def phases(arguments: AdoptArguments, _: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that compare the hosts and, if the operator has confirmed the plan, take them over."""
    hosts = tuple(entry.name for entry in bootstrap.entries(arguments))
    steps: list[Phase] = [
        WaitForHosts(hosts=hosts),
        MarkAdopted(hosts=hosts),
        KeepKubeletSettings(hosts=hosts, common=arguments.kubelet, mirrored=arguments.mirrored),
        Preflight(hosts=hosts),
        CompareHosts(hosts=hosts),
        CheckForLosses(hosts=hosts),
    ]
    if arguments.proceed:
        steps.append(SaveSnapshot(snapshot="before-adoption"))
        steps += [TakeOver(host) for host in hosts]
        steps.append(CompleteBootstrap())
    return tuple(steps)


def check(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if the settings are invalid or differ from those of hosts already adopted."""
    record = coordinator.records.cluster()
    hosts = coordinator.records.hosts()
    managed_hosts = [host for host in hosts if reaches(host, "prepared") and not coordinator.hosts.is_paused(host.name)]
    # Only an unfinished adoption may have left a record of the cluster.
    has_installed_hosts = not all(host.adopted for host in managed_hosts)
    if record is not None and (record.bootstrapped or has_installed_hosts):
        raise Refused("this coordinator already manages a cluster", "run `kfctl status` to see it")
    if record is not None and managed_hosts and record.cluster != arguments.cluster:
        raise Refused(
            f"{', '.join(host.name for host in managed_hosts)}: already adopted with different settings",
            "run `kfctl operation resume` to finish the adoption, then change the settings with `kfctl apply`",
        )
    bootstrap.check_settings(arguments, coordinator, new=False)
    # Raises Refused if the bundle has no tool to verify the etcd snapshot with which the adoption starts.
    coordinator.bundles.restore_tool(arguments.cluster.kubernetes_version)
    artifacts = coordinator.bundles.artifacts(arguments.cluster.kubernetes_version)
    require_same_images(arguments, artifacts)
    addons.require_kept(arguments, artifacts)


class _TagMismatch(NamedTuple):
    component: str
    running: str
    bundled: str


def _mismatches(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> list[_TagMismatch]:
    bundled_tags = {artifact.name: _image_tag(artifact.ref) for artifact in artifacts if artifact.kind == "image"}
    mismatches: list[_TagMismatch] = []
    for component, running_tag in arguments.images:
        if component in bundled_tags and bundled_tags[component] != running_tag:
            mismatches.append(_TagMismatch(component, running_tag, bundled_tags[component]))
    return mismatches


def _is_newer_etcd_patch(mismatch: _TagMismatch) -> bool:
    """Return whether the bundle only updates etcd's patch. Every default bundle does, because kubeadm's is older."""
    running = numbers(mismatch.running)
    bundled = numbers(mismatch.bundled)
    return mismatch.component == "etcd" and running[:2] == bundled[:2] and running < bundled


def etcd_update_warnings(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> list[str]:
    """Return a warning if the adoption updates etcd to the bundle's newer patch."""
    version = arguments.cluster.kubernetes_version
    return [
        f"etcd is updated from {mismatch.running} to {mismatch.bundled}, which restarts one member at a time; "
        f"to keep it, use a bundle from `kfctl bundle create {version} --etcd {mismatch.running}`"
        for mismatch in _mismatches(arguments, artifacts)
        if _is_newer_etcd_patch(mismatch)
    ]


def warnings(arguments: AdoptArguments, coordinator: Coordinator) -> tuple[str, ...]:
    artifacts = coordinator.bundles.artifacts(arguments.cluster.kubernetes_version)
    return (*bootstrap.warnings(arguments, coordinator), *etcd_update_warnings(arguments, artifacts))


def require_same_images(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if the bundle would change the version of a component, except to a newer patch of etcd."""
    mismatches = [mismatch for mismatch in _mismatches(arguments, artifacts) if not _is_newer_etcd_patch(mismatch)]

    # Another minor version of etcd cannot be accepted with --ignore-preflight-errors.
    for component, running, bundled in mismatches:
        if component == "etcd" and _major_and_minor(running) != _major_and_minor(bundled):
            raise Refused(
                f"the cluster runs etcd {running}, but the bundle has {bundled}",
                f"nothing was changed; use a bundle from `kfctl bundle create {arguments.cluster.kubernetes_version} "
                f"--etcd {running}`; a later upgrade plans the steps that etcd needs",
            )
    is_ignored = any(name.lower() in ("all", "images") for name in arguments.ignored_checks)
    if mismatches and not is_ignored:
        raise Refused(
            "; ".join(
                f"the cluster runs {component} {running}, but the bundle has {bundled}"
                for component, running, bundled in mismatches
            ),
            "nothing was changed; to switch to the bundle's images, add --ignore-preflight-errors=Images",
        )


def _image_tag(image: str) -> str:
    """Return the tag of an image reference of the form NAME:TAG or NAME:TAG@DIGEST."""
    without_digest, _, _digest = image.partition("@")
    _name, _, tag = without_digest.rpartition(":")
    return tag


def _major_and_minor(tag: str) -> list[str]:
    return tag.lstrip("v").split(".")[:2]


def begin(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    """Import the cluster's service account key from this host, and record the cluster and its hosts."""
    try:
        coordinator.pki.import_secret("pki/sa.key", (PKI / "sa.key").read_text())
    except OSError as error:
        raise InvalidInput(
            f"cannot read {error.filename}: {error.strerror}", "run `kfctl adopt` on a control-plane host"
        ) from error
    bootstrap.begin(arguments, coordinator, defaults.FIRST)  # the hosts keep the flags that kubeadm gave them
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
    preview=Preview(warnings=warnings),
    lifecycle=Lifecycle(on_begin=begin),
    resumption=Resumption(
        revalidate=checked_by_phases, repeated_phases=(KeepKubeletSettings.name, CheckForLosses.name)
    ),
)
