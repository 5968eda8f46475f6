"""Check requests against the container runtimes that the hosts report. A host that has not reported passes."""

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
    """Return the container runtimes that a host last reported, or None if it has not."""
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
    missing = []
    for name in hosts:
        runtime = reported(coordinator, name)
        if runtime and not runtime.docker:
            missing.append(name)
    if missing:
        raise Refused(
            f"cannot use the run mode docker on {format_names(missing)}: docker.service not found",
            "install Docker Engine, which is not part of a bundle, or choose the run mode static-pod or systemd",
        )


def require_source(coordinator: Coordinator, settings: ContainerRuntime) -> None:
    """Raise Refused if the source has no containerd that works with the cluster's Kubernetes version."""
    version = coordinator.records.require_cluster().cluster.kubernetes_version
    containerd_by_provider: dict[str, str] = {}
    if settings.source == "bundle":
        containerd_by_provider = {f"bundle {version}": version_of("containerd", coordinator.bundles.artifacts(version))}
    elif settings.source == "host":
        runtimes = {host.name: reported(coordinator, host.name) for host in coordinator.hosts.members()}
        containerd_by_provider = {name: runtime.own_containerd for name, runtime in runtimes.items() if runtime}
    for provider, containerd in containerd_by_provider.items():
        required = unmet_requirement(parse(version), containerd)
        if required or not containerd:
            problem = f"containerd {containerd} (requires {required})" if containerd else "no containerd of its own"
            fix = "install containerd" if settings.source == "host" else "recreate it with `kfctl bundle create`"
            raise Refused(f"cannot set containerRuntime.source to {settings.source}: {provider} has {problem}", fix)


def _containerd_after_upgrade(coordinator: Coordinator, version: str, host: HostRecord, runtime: RuntimeStatus) -> str:
    """Return the version of the containerd that the host would use with Kubernetes `version`; "" if none."""
    artifacts = coordinator.publisher.artifacts(version, host) if runtime.bundled_containerd else ()
    return version_of("containerd", artifacts) or runtime.own_containerd


def _runc_after_upgrade(coordinator: Coordinator, version: str, host: HostRecord, runtime: RuntimeStatus) -> str:
    """Return the version of the runc that the host would use with Kubernetes `version`; "" if it is unknown."""
    artifacts = coordinator.publisher.artifacts(version, host) if runtime.bundled_runc else ()
    return version_of("runc", artifacts) or runtime.own_runc


def support_warnings(coordinator: Coordinator, version: str) -> list[str]:
    """Return a warning for each outdated containerd or runc that hosts would use after an upgrade to `version`."""
    hosts_by_release: dict[tuple[outdated.Product, str], list[str]] = {}
    for host in coordinator.hosts.members():
        if runtime := reported(coordinator, host.name):
            containerd = _containerd_after_upgrade(coordinator, version, host, runtime)
            hosts_by_release.setdefault(("containerd", containerd), []).append(host.name)
            runc = _runc_after_upgrade(coordinator, version, host, runtime)
            hosts_by_release.setdefault(("runc", runc), []).append(host.name)
    warnings = []
    for (product, release), names in hosts_by_release.items():
        if warning := outdated.warning(product, release):
            warnings.append(f"{format_names(names)}: {warning}; {outdated.BACKPORTS}")
    return warnings


def require_for_upgrade(coordinator: Coordinator, arguments: UpgradeArguments, settings: Cluster | None = None) -> None:
    """Raise Refused if the preflight check ContainerdVersion would stop the upgrade.

    If earlier steps of a plan change the cluster's settings, pass the `settings` that it will have by then.
    """
    version = arguments.version
    skipped_hosts = set(arguments.skipped)
    hosts_by_problem: dict[str, list[str]] = {}
    for host in coordinator.hosts.members():
        if host.name in skipped_hosts:
            continue
        runtime = reported(coordinator, host.name)
        ignored_checks = (*arguments.ignored_checks, *coordinator.publisher.spec(host.name).ignored_checks)
        is_ignored = any(check.lower() in ("containerdversion", "all") for check in ignored_checks)
        if runtime is None or is_ignored:
            continue

        containerd = _containerd_after_upgrade(coordinator, version, host, runtime)
        if settings and settings.container_runtime.source == "bundle":
            containerd = version_of("containerd", coordinator.publisher.artifacts(version, host))
        if required := unmet_requirement(parse(version), containerd):
            hosts_by_problem.setdefault(f"containerd {containerd} (requires {required})", []).append(host.name)
        elif runtime.bundled_containerd and not containerd:
            hosts_by_problem.setdefault("no containerd, because the bundle has none", []).append(host.name)

    if hosts_by_problem:
        problems = [f"{format_names(names)} would have {problem}" for problem, names in hosts_by_problem.items()]
        raise Refused(
            f"cannot upgrade to {version}: {'; '.join(problems)}",
            "upgrade the host's containerd first, or use a bundle with a newer one and set containerRuntime.source to "
            "bundle",
        )
