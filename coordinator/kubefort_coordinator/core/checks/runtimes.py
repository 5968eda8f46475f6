"""Check requests against the container runtimes that the hosts report. A host that has not reported passes."""

from __future__ import annotations

from collections.abc import Iterable

from kubefort.errors import Refused
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.operations.operation import UpgradeArguments
from kubefort.model.releases import outdated
from kubefort.model.releases.runtimes import unmet_requirement, version_of
from kubefort.model.settings.cluster import Cluster, ContainerRuntime
from kubefort.model.text import format_names
from kubefort.model.versions import parse

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord


def reported(coordinator: Coordinator, host: str) -> RuntimeStatus | None:
    status = coordinator.sessions.session(host).status
    return status.runtime if status else None


def is_bundle_version(version: str) -> bool:
    """Return whether the version in a containerd upgrade names a bundle. Package versions start with a digit."""
    return version.startswith("v")


def is_affected(coordinator: Coordinator, host: str, version: str) -> bool:
    """Return whether a containerd upgrade to `version`, of a bundle or a package, changes the host's containerd."""
    runtime = reported(coordinator, host)
    return runtime is None or bool(runtime.bundled_containerd) == is_bundle_version(version)


def require_docker(coordinator: Coordinator, hosts: Iterable[str]) -> None:
    """Raise Refused if Docker Engine is missing on any of the hosts."""
    if missing := [name for name in hosts if (runtime := reported(coordinator, name)) and not runtime.docker]:
        raise Refused(
            f"cannot use the run mode docker on {format_names(missing)}: docker.service not found",
            "install Docker Engine, which is not part of a bundle, or choose the run mode static-pod or systemd",
        )


def require_source(coordinator: Coordinator, settings: ContainerRuntime) -> None:
    """Raise Refused if the source has no containerd that works with the cluster's Kubernetes version."""
    version = coordinator.records.require_cluster().cluster.kubernetes_version
    offered: dict[str, str] = {}
    if settings.source == "bundle":
        offered = {f"bundle {version}": version_of("containerd", coordinator.bundles.artifacts(version))}
    elif settings.source == "host":
        runtimes = {host.name: reported(coordinator, host.name) for host in coordinator.hosts.members()}
        offered = {name: runtime.own_containerd for name, runtime in runtimes.items() if runtime}
    for owner, containerd in offered.items():
        required = unmet_requirement(parse(version), containerd)
        if required or not containerd:
            found = f"containerd {containerd} (requires {required})" if containerd else "no containerd of its own"
            fix = "install containerd" if settings.source == "host" else "recreate it with `kfctl bundle create`"
            raise Refused(f"cannot set containerRuntime.source to {settings.source}: {owner} has {found}", fix)


def _after_upgrade(coordinator: Coordinator, version: str, host: HostRecord, runtime: RuntimeStatus) -> str:
    """Return the version of the containerd that the host would use with Kubernetes `version`, or ""."""
    artifacts = coordinator.publisher.artifacts(version, host) if runtime.bundled_containerd else ()
    return version_of("containerd", artifacts) or runtime.own_containerd


def support_warnings(coordinator: Coordinator, version: str) -> list[str]:
    """Return a warning for each outdated containerd that hosts would use after an upgrade to `version`."""
    hosts: dict[str, list[str]] = {}
    for host in coordinator.hosts.members():
        if runtime := reported(coordinator, host.name):
            hosts.setdefault(_after_upgrade(coordinator, version, host, runtime), []).append(host.name)
    return [
        f"{format_names(names)}: {what}; {outdated.BACKPORTS}"
        for containerd, names in hosts.items()
        if (what := outdated.warning("containerd", containerd))
    ]


def require_for_upgrade(coordinator: Coordinator, arguments: UpgradeArguments, settings: Cluster | None = None) -> None:
    """Raise Refused if the preflight check ContainerdVersion would stop the upgrade, with these `settings` by then."""
    version = arguments.version
    ignored = arguments.ignored_checks
    left_out = set(arguments.skipped)
    failing: dict[str, list[str]] = {}
    for host in (member for member in coordinator.hosts.members() if member.name not in left_out):
        runtime = reported(coordinator, host.name)
        skipped = {each.lower() for each in (*ignored, *coordinator.publisher.spec(host.name).ignored_checks)}
        if runtime is None or skipped & {"containerdversion", "all"}:
            continue
        found = _after_upgrade(coordinator, version, host, runtime)
        if settings and settings.container_runtime.source == "bundle":
            found = version_of("containerd", coordinator.publisher.artifacts(version, host))
        if required := unmet_requirement(parse(version), found):
            failing.setdefault(f"containerd {found} (requires {required})", []).append(host.name)
        elif runtime.bundled_containerd and not found:
            failing.setdefault("no containerd, because the bundle has none", []).append(host.name)
    if failing:
        raise Refused(
            f"cannot upgrade to {version}: "
            + "; ".join(f"{format_names(names)} would have {found}" for found, names in failing.items()),
            "upgrade the host's containerd first, or use a bundle with a newer one and set containerRuntime.source to "
            "bundle",
        )
