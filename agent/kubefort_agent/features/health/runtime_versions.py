"""Report which containerd and runc the host uses, and warn of a containerd package next to the bundle's."""

from kubefort import findings
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.releases.runtimes import Part, version_of

from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes import installations

INTERVAL_S = 60.0
JOINING_INTERVAL_S = 10.0
"""Before a host has joined, its owner may be installing what a preflight check has asked for."""


class RuntimeWatcher(HostWatcher):
    """Publishes the versions of the host's own containerd and runc, and of the bundle's. "" stands for none.

    The last versions stay after a failure: they say nothing of health, and guards would skip a host without any.
    """

    name = "runtime-versions"
    interval_s = JOINING_INTERVAL_S
    follows_changes = True
    follows_spec = True

    _host_fingerprint: object = None
    _host_version = ""

    async def check(self) -> FindingsUpdate:
        """Check once. A binary is run only if it has changed."""
        host_binary = installations.own_binary("containerd")
        current_fingerprint = fingerprint(host_binary) if host_binary else None
        if current_fingerprint != self._host_fingerprint:
            self._host_version = await installations.own_containerd_version()
            self._host_fingerprint = current_fingerprint

        spec = self._spec()
        self.interval_s = INTERVAL_S if spec is not None and spec.reaches("node") else JOINING_INTERVAL_S
        installed = installations.installed(self._host.root)
        bundled_versions: dict[Part, str] = {}
        if spec is not None:
            for part in installed.bundled & from_bundle(spec.running, installed):
                bundled_versions[part] = version_of(part, spec.running.artifacts)
        bundled_version = bundled_versions.get("containerd", "")
        runtime = RuntimeStatus(
            own_containerd=self._host_version,
            bundled_containerd=bundled_version,
            docker=installations.has_unit_file("docker.service", self._host.root),
            own_runc=await installations.own_runc_version(),
            bundled_runc=bundled_versions.get("runc", ""),
        )
        self._report.publish(runtime=runtime)

        has_both = bool(bundled_version and host_binary)
        if has_both and spec is not None and spec.cluster.container_runtime.source == "auto":
            message = (
                f"{host_binary} ({self._host_version}) is installed but not used; "
                f"Kubernetes and Docker use the bundle's containerd {bundled_version}"
            )
            return (findings.UNUSED_CONTAINERD.check(message),)
        return ()
