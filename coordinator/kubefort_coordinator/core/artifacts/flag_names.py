"""Check the names of the operator's flags before an operation starts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from kubefort.config import flag_probe
from kubefort.config.flag_check import name_problems, unconfirmed_names
from kubefort.errors import InvalidInput, Refused
from kubefort.model.document import encode
from kubefort.model.settings.cluster import Cluster, HostKubelet

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.util import off_loop


def require_known_flags(cluster: Cluster, bundles: Bundles) -> None:
    """Raise InvalidInput if a component would exit because it does not know one of its flags.

    Call this within `off_loop.run`: it runs a bundle's binary with --help for each name that the table does not list.
    """
    if not any(unconfirmed_names(cluster)):
        return
    binary = partial(bundles.executable, cluster.kubernetes_version)
    found = off_loop.result(encode(cluster), lambda: asyncio.run(name_problems(cluster, binary, strict=False)))
    if errors := [str(each) for each in found if each.severity == "error"]:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and check it with `kfctl config validate`")


def try_flags(
    cluster: Cluster, bundles: Bundles, etcd: str, stored: Callable[[str], bytes], kubelets: Iterable[HostKubelet] = ()
) -> set[str]:
    """Return the feature gates that the cluster's version does not know. Raises Refused if it rejects anything else.

    `etcd` is the bundle that provides etcd. `stored` reads a file. Call this within `off_loop.run`: it runs binaries.
    """
    version = cluster.kubernetes_version
    probes = flag_probe.probes(cluster, stored, kubelets)
    if not probes:
        return set()

    def binary(name: str) -> Path | None:
        return bundles.executable(etcd if name == "etcd" else version, name)

    verdict = off_loop.result((version, etcd, probes), partial(flag_probe.judge, probes, binary))
    if verdict.rejected:
        titles = {
            name: f"{name} {bundles.get(etcd).etcd_version if name == 'etcd' else version}" for name in verdict.rejected
        }
        raise Refused(
            "; ".join(
                f"{titles[name]} does not start with {', '.join(each)}" for name, each in verdict.rejected.items()
            ),
            "remove or correct each in cluster.yaml; if the cluster exists, run `kfctl apply`",
        )
    return verdict.removed_gates
