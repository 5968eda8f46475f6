"""The phase that executes new binaries and images on every host, before anything is drained or stopped."""

import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import msgspec
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, SmokeTestSpec
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import artifacts_for
from kubefort_coordinator.core.engine.phase import Done, Outcome, Phase, Withdrawn, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout import health_gates, unchecked
from kubefort_coordinator.lifecycle.upgrade.batched_updates import in_batches

CHECK = "SmokeTest"
"""The name that skips the smoke test in --ignore-preflight-errors. "all" does not: hosts keep it from their join."""
IMPORT_GRACE_S = 60.0
"""How long an image import may keep failing. containerd may be restarting."""
MAX_FAILURES = 10


@dataclass(frozen=True)
class TryArtifacts(Phase):
    """Make every host execute its artifacts of bundle `version`, or only those of `component`.

    The smoke test stays in the specs until the operation ends, so that the hosts keep what they downloaded for it.
    """

    version: str = ""
    component: str | None = None
    ignored: tuple[str, ...] = ()
    name: ClassVar[str] = "try-artifacts"
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        return f"Try the {self.component or 'binaries and images'} of bundle {self.version} on the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        candidates = [host for host in health_gates.participants(coordinator) if self._will_change(coordinator, host)]
        skipped = [host.name for host in candidates if self._is_ignored_on(host)]
        offline = unchecked.offline_workers(coordinator, candidates)
        hosts = [host for host in candidates if not self._is_ignored_on(host)]
        if self.component == "etcd":
            hosts = [host for host in hosts if host.role == CONTROL_PLANE]

        hosts_in_later_groups = len(hosts)
        for group in self._groups(hosts):
            hosts_in_later_groups -= len(group)
            not_requested = [host.name for host in group if host.smoke_test is None]
            request_smoke_test = partial(self._request, coordinator, secrets.token_hex(8))
            await in_batches(coordinator, not_requested, request_smoke_test)
            waits = [host_health.not_converged(coordinator, host.name) for host in group if host.name not in offline]
            require_usable(coordinator, self.version, (host.name for host in group))
            if any(waits):
                return wait_for_all(waits, later=hosts_in_later_groups)

        warnings: list[str] = []
        if skipped:
            warnings.append(f"nothing was tried on {format_names(skipped)}: {CHECK} is ignored")
        if offline_warning := unchecked.defer(coordinator, offline):
            warnings.append(offline_warning)
        return Done("\n".join(warnings))

    def _will_change(self, coordinator: Coordinator, host: HostRecord) -> bool:
        """Return whether the host's change is still to come: it is neither under way nor finished."""
        if host.attempt is not None:
            return False
        return bool(self.component) or not coordinator.hosts.has_version(host.name, self.version)

    def _is_ignored_on(self, host: HostRecord) -> bool:
        """Return whether the request, or the host's own settings, ignore the smoke test."""
        return any(name.lower() == CHECK.lower() for name in (*self.ignored, *host.ignored_checks))

    def _groups(self, hosts: list[HostRecord]) -> list[list[HostRecord]]:
        """Return the hosts in the groups that run the smoke test one after the other."""
        if not self.component:
            return [hosts]
        # A component's smoke test also downloads its artifacts. As in DistributeArtifacts, control-plane hosts take
        # turns, because heavy disk writes slow down etcd.
        groups = [[host] for host in hosts if host.role == CONTROL_PLANE]
        groups.append([host for host in hosts if host.role != CONTROL_PLANE])
        return groups

    def _request(self, coordinator: Coordinator, id: str, name: str) -> None:
        """Add the smoke test to a host's spec. With the same `id`, hosts' specs are rendered and stored only once."""
        artifacts = self._artifacts(coordinator, coordinator.records.require_host(name))
        coordinator.publisher.update_host(name, smoke_test=SmokeTestSpec(id, artifacts))

    def _artifacts(self, coordinator: Coordinator, host: HostRecord) -> tuple[Artifact, ...]:
        """Return the host's artifacts to try, each with the version that it must report."""
        bundles = coordinator.bundles
        overrides = {} if self.component else host.overrides
        expected_versions = dict.fromkeys((*CONTROL_PLANE_COMPONENTS, PROXY), self.version)
        expected_versions["kubelet"] = version_overrides.source(bundles, self.version, overrides, "kubelet")
        expected_versions["etcd"] = version_overrides.etcd_version(bundles, self.version, overrides)

        cluster = coordinator.records.require_cluster().cluster
        to_try: list[Artifact] = []
        for artifact in artifacts_for(cluster, host, version_overrides.artifacts(bundles, self.version, overrides)):
            if artifact.kind == "cni":
                continue
            if self.component and artifact.name not in version_overrides.PARTS[self.component]:
                continue
            version = expected_versions.get(artifact.name, artifact.version)
            to_try.append(msgspec.structs.replace(artifact, version=version))
        return tuple(to_try)


def require_usable(coordinator: Coordinator, version: str, hosts: Iterable[str]) -> None:
    """Raise Withdrawn if a host cannot import or execute an artifact of bundle `version`."""
    hosts_by_failure: dict[str, list[str]] = {}
    for name in hosts:
        for message in _failures_of(coordinator, name):
            hosts_by_failure.setdefault(message, []).append(name)
    if not hosts_by_failure:
        return
    lines = [f"  {format_names(names)}: {message}" for message, names in hosts_by_failure.items()]
    raise Withdrawn(
        "\n".join([f"cannot use bundle {version}; this step stopped and changed nothing:", *lines[:MAX_FAILURES]]),
        "correct a rejected flag in the named file or with `kfctl apply`, "
        "or else create the bundle again and run `kfctl bundle add`; "
        f"then re-run the command; if only the smoke test is at fault, pass --ignore-preflight-errors={CHECK}",
    )


def _failures_of(coordinator: Coordinator, name: str) -> list[str]:
    """Return the messages of a host's failed smoke tests, and of its image imports once they have failed for too long.

    This starts and resets the timer for those imports. A status that is not about the current spec has no failures.
    """
    status = coordinator.sessions.session(name).status
    if status is None or status.observed_generation != coordinator.publisher.generation(name):
        coordinator.timers.reset("import-failed", name)
        return []
    failures = list(status.pending_with(reasons.SMOKE_TEST_FAILED))
    failed_imports = status.pending_with(reasons.IMPORT_FAILED)
    failing_for_s = coordinator.timers.elapsed("import-failed", name, active=bool(failed_imports))
    if failing_for_s > IMPORT_GRACE_S:
        failures += failed_imports
    return [failure.message for failure in failures]


def end_smoke_tests(coordinator: Coordinator) -> None:
    """Remove the smoke tests from the specs."""
    if names := [host.name for host in coordinator.records.hosts() if host.smoke_test is not None]:
        with coordinator.publisher.transaction():
            for name in names:
                coordinator.publisher.update_host(name, smoke_test=None)
