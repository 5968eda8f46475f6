"""Check the names of the operator's flags before an operation starts."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from kubefort.config import flag_probe
from kubefort.config.flag_check import name_problems, pool_settings, unconfirmed_names
from kubefort.errors import InvalidInput, Refused
from kubefort.model.document import encode
from kubefort.model.settings.cluster import Cluster, HostKubelet

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.util import off_loop


def require_known_flags(cluster: Cluster, bundles: Bundles) -> None:
    """Raise InvalidInput if a component would exit because it does not know one of its flags.

    Call this within `off_loop.run`: it runs a bundle's binary with --help for each name that the table does not list.
    """
    if not any(any(unconfirmed_names(settings)) for settings in (cluster, *pool_settings(cluster))):
        return
    find_binary = partial(bundles.executable, cluster.kubernetes_version)
    problems = off_loop.result(encode(cluster), lambda: asyncio.run(name_problems(cluster, find_binary, strict=False)))
    errors = [str(problem) for problem in problems if problem.severity == "error"]
    if errors:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and check it with `kfctl config validate`")


def try_flags(
    cluster: Cluster,
    bundles: Bundles,
    etcd_bundle: str,
    read_file: Callable[[str], bytes],
    kubelets: Iterable[HostKubelet] = (),
) -> set[str]:
    """Start the components with their flags, and return the feature gates that the cluster's version does not know.

    Raises Refused if a component rejects anything else. `etcd_bundle` is the version of the bundle that provides etcd.
    Call this within `off_loop.run`: it runs binaries.
    """
    version = cluster.kubernetes_version
    probes = flag_probe.probes(cluster, read_file, kubelets)
    if not probes:
        return set()

    def find_binary(component: str) -> Path | None:
        return bundles.executable(etcd_bundle if component == "etcd" else version, component)

    verdict = off_loop.result((version, etcd_bundle, probes), partial(flag_probe.judge, probes, find_binary))
    failures = []
    for component, flags in verdict.rejected.items():
        component_version = bundles.get(etcd_bundle).etcd_version if component == "etcd" else version
        failures.append(f"{component} {component_version} does not start with {', '.join(flags)}")
    if failures:
        raise Refused(
            "; ".join(failures), "remove or correct each in cluster.yaml; if the cluster exists, run `kfctl apply`"
        )
    return verdict.removed_gates
