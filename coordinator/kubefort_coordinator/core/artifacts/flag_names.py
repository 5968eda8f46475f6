"""Check the names of the operator's flags before an operation starts."""

from __future__ import annotations

import asyncio
from functools import partial

from kubefort.config.flag_check import doubts, name_problems
from kubefort.errors import InvalidInput
from kubefort.model.cluster import Cluster
from kubefort.model.document import encode

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.util import off_loop


def require_known_flags(cluster: Cluster, bundles: Bundles) -> None:
    """Raise InvalidInput if a component would exit because it does not know one of its flags.

    Call this within `off_loop.run`: it runs a bundle's binary with --help for each name that the table does not list.
    """
    if not any(doubts(cluster)):
        return
    binary = partial(bundles.executable, cluster.kubernetes_version)
    found = off_loop.result(encode(cluster), lambda: asyncio.run(name_problems(cluster, binary, strict=False)))
    if errors := [str(each) for each in found if each.severity == "error"]:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and check it with `kfctl config validate`")
