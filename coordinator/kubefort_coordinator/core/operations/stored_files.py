"""The files for `files`, `registries`, `proxy`, `addons` and BMCs of cluster.yaml. See
kubefort.model.settings.host_files.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.settings import host_files, http_proxy
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.power import Bmc

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.access import FEATURE, Records


def require(coordinator: Coordinator, cluster: Cluster) -> None:
    """Raise InvalidInput unless the coordinator has every file that the settings name."""
    files = (*host_files.sources(cluster), *(source for addon in cluster.all_addons for source in addon.files))
    _require(coordinator, (*files, *host_files.references(document.encode(cluster).decode())))


def require_of_bmcs(coordinator: Coordinator, bmcs: Iterable[Bmc | None]) -> None:
    """Raise InvalidInput unless the coordinator has the passwords and CAs of these BMCs."""
    _require(coordinator, host_files.bmc_sources(bmcs))


def _require(coordinator: Coordinator, sources: Iterable[str]) -> None:
    stored = coordinator.pki.stored_files()
    for source in sources:
        if not host_files.is_stored(source) or host_files.secret_name(source) not in stored:
            raise InvalidInput(
                f"the coordinator does not have the file or secret {source}",
                "write the file's path or the value in cluster.yaml, and re-run the command",
            )


def prune(coordinator: Coordinator) -> None:
    """Delete the stored files that nothing uses any more, such as a replaced password."""
    coordinator.pki.prune_files(in_use(coordinator.records))


def in_use(records: Records) -> set[str]:
    """Return the secret names of the files that the cluster, a host, a feature or an unfinished operation refers to."""
    unfinished = (
        operation for operation in records.operations() if operation.state.status not in ("succeeded", "aborted")
    )
    texts = (
        records.cluster(),
        [msgspec.Raw(body) for _, body in records.store.items(FEATURE)],
        [(host.fields, host.attempt, host.bmc) for host in records.hosts()],
        [each.arguments for each in unfinished],
    )
    return set(map(host_files.secret_name, host_files.references(document.encode(texts).decode())))


def proxy_variables(coordinator: Coordinator, cluster: Cluster) -> dict[str, str]:
    """Return the environment for a request from the coordinator to a server outside the cluster."""
    if (proxy := cluster.proxy) is None:
        return {}
    password = coordinator.pki.stored_file(proxy.password_file) if proxy.username else b""
    direct = http_proxy.exceptions(cluster, (host.address for host in coordinator.hosts.control_planes()))
    return http_proxy.variables(proxy, password, direct)
