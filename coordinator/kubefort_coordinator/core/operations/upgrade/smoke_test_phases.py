"""The phase that executes new binaries and images on every host, before anything is drained or stopped."""

from __future__ import annotations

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

from kubefort_coordinator.core.checks import health_gates, host_health, unchecked
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import artifacts_for
from kubefort_coordinator.core.engine.phase import Done, Outcome, Phase, Withdrawn, wait_for_all
from kubefort_coordinator.core.operations.upgrade.batched_updates import in_batches
from kubefort_coordinator.core.state.records.documents import HostRecord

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
    component: str = ""
    ignored: tuple[str, ...] = ()
    name: ClassVar[str] = "try-artifacts"
    deadline: ClassVar[float] = 3600.0

    @property
    def title(self) -> str:
        return f"Try the {self.component or 'binaries and images'} of bundle {self.version} on the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = [
            host
            for host in health_gates.participants(coordinator)
            if host.attempt is None and (self.component or not coordinator.hosts.has_version(host.name, self.version))
        ]
        skipped = [
            host.name for host in hosts if CHECK.lower() in map(str.lower, (*self.ignored, *host.ignored_checks))
        ]
        offline = unchecked.offline_workers(coordinator, hosts)
        left_out = set(skipped)
        hosts = [host for host in hosts if host.name not in left_out]
        if self.component == "etcd":
            hosts = [host for host in hosts if host.role == CONTROL_PLANE]
        # Only a component's smoke test downloads anything. See DistributeArtifacts for why etcd members take turns.
        turns = [[host] for host in hosts if self.component and host.role == CONTROL_PLANE]
        later = len(hosts)
        for group in (*turns, [host for host in hosts if [host] not in turns]):
            later -= len(group)
            due = [host.name for host in group if host.smoke_test is None]
            await in_batches(coordinator, due, partial(self._request, coordinator, secrets.token_hex(8)))
            waits = [host_health.not_converged(coordinator, host.name) for host in group if host.name not in offline]
            require_usable(coordinator, self.version, (host.name for host in group))
            if any(waits):
                return wait_for_all(waits, later=later)
        ignored = f"nothing was tried on {format_names(skipped)}: {CHECK} is ignored" if skipped else ""
        return Done("\n".join(filter(None, (ignored, unchecked.defer(coordinator, offline)))))

    def _request(self, coordinator: Coordinator, id: str, name: str) -> None:
        """Hosts get the same `id`, so that their specs are rendered and stored once."""
        artifacts = self._artifacts(coordinator, coordinator.records.require_host(name))
        coordinator.publisher.update_host(name, smoke_test=SmokeTestSpec(id, artifacts))

    def _artifacts(self, coordinator: Coordinator, host: HostRecord) -> tuple[Artifact, ...]:
        """Return the host's artifacts to try, each with the version that it must report."""
        bundles = coordinator.bundles
        overrides = {} if self.component else host.overrides
        expected = {
            **dict.fromkeys((*CONTROL_PLANE_COMPONENTS, PROXY), self.version),
            "kubelet": version_overrides.source(bundles, self.version, overrides, "kubelet"),
            "etcd": version_overrides.etcd_version(bundles, self.version, overrides),
        }
        cluster = coordinator.records.require_cluster().cluster
        return tuple(
            msgspec.structs.replace(each, version=expected.get(each.name, each.version))
            for each in artifacts_for(cluster, host, version_overrides.artifacts(bundles, self.version, overrides))
            if each.kind != "cni" and (not self.component or each.name in version_overrides.PARTS[self.component])
        )


def require_usable(coordinator: Coordinator, version: str, hosts: Iterable[str]) -> None:
    """Raise Withdrawn if a host cannot import or execute an artifact of bundle `version`."""
    failures: dict[str, list[str]] = {}
    for name in hosts:
        status = coordinator.sessions.session(name).status
        if status is None or status.observed_generation != coordinator.publisher.generation(name):
            coordinator.timers.reset("import-failed", name)
            continue
        imports = status.pending_with(reasons.IMPORT_FAILED)
        lasting = coordinator.timers.elapsed("import-failed", name, active=bool(imports)) > IMPORT_GRACE_S
        for each in (*status.pending_with(reasons.SMOKE_TEST_FAILED), *(imports if lasting else ())):
            failures.setdefault(each.message, []).append(name)
    if failures:
        lines = [f"  {format_names(names)}: {message}" for message, names in failures.items()][:MAX_FAILURES]
        raise Withdrawn(
            "\n".join([f"cannot use bundle {version}; this step stopped and changed nothing:", *lines]),
            "correct a rejected flag in the named file or with `kfctl apply`, "
            "or else create the bundle again and run `kfctl bundle add`; "
            f"then re-run the command; if only the smoke test is at fault, pass --ignore-preflight-errors={CHECK}",
        )


def end_smoke_tests(coordinator: Coordinator) -> None:
    """Remove the smoke tests from the specs."""
    if names := [host.name for host in coordinator.records.hosts() if host.smoke_test is not None]:
        with coordinator.publisher.transaction():
            for name in names:
                coordinator.publisher.update_host(name, smoke_test=None)
