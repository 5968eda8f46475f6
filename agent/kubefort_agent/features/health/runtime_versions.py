"""Report which containerd the host uses, and warn if a containerd package is installed next to the bundle's."""

from __future__ import annotations

from kubefort import findings
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.releases.runtimes import version_of

from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes import installations


class RuntimeWatcher(HostWatcher):
    """The last versions stay after a failure: they say nothing of health, and guards would skip a host without any."""

    name = "runtime-versions"
    interval_s = 10.0

    _own: tuple[object, str] = (None, "")

    async def check(self) -> FindingsUpdate:
        """Check once. containerd is run only if its binary has changed."""
        binary = installations.own_binary("containerd")
        token = binary and fingerprint(binary)
        if token != self._own[0]:
            self._own = (token, await installations.own_containerd_version())
        spec = self._spec()
        own = self._own[1]
        installed = installations.installed(self._host.root)
        bundled = ""
        if spec is not None and "containerd" in installed.bundled & from_bundle(spec.running, installed):
            bundled = version_of("containerd", spec.running.artifacts)
        self._report.publish(
            runtime=RuntimeStatus(own, bundled, installations.has_unit_file("docker.service", self._host.root))
        )
        unused = bundled and binary and spec and spec.cluster.container_runtime.source == "auto"
        warning = findings.UNUSED_CONTAINERD.check(
            f"{binary} ({own}) is installed but not used; Kubernetes and Docker use the bundle's containerd {bundled}"
        )
        return (warning,) if unused else ()
