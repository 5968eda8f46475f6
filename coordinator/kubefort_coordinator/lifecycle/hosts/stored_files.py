"""The files that the coordinator stores for cluster.yaml, such as those of `files`, `addons` and `registries`.

See kubefort.model.settings.host_files.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.settings import host_files, http_proxy
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.power import Bmc

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.access import FEATURE, Records


def require(coordinator: Coordinator, cluster: Cluster) -> None:
    """Raise InvalidInput unless the coordinator has every file that the settings name."""
    sources = list(host_files.sources(cluster))
    for addon in cluster.all_addons:
        sources += addon.files
    # Any other setting may refer to a stored secret too.
    sources += host_files.references(document.encode(cluster).decode())
    _require(coordinator, sources)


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


@dataclass(frozen=True)
class PruneFiles(Phase):
    """Run `prune` after a change of a setting that needs no rollout, and so has no other phase that does."""

    name: ClassVar[str] = "prune-files"
    title: ClassVar[str] = "Delete credentials that are no longer used"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await coordinator.records.store.durable()
        prune(coordinator)
        return DONE


def in_use(records: Records) -> set[str]:
    """Return the secret names of the files that the cluster, a host, a feature or an unfinished operation refers to."""
    cluster = records.cluster()
    feature_records = [msgspec.Raw(body) for _, body in records.store.items(FEATURE)]
    host_settings = [(host.fields, host.attempt, host.bmc, host.pool) for host in records.hosts()]
    unfinished_arguments = [
        operation.arguments
        for operation in records.operations()
        if operation.state.status not in ("succeeded", "aborted")
    ]
    # A reference can be in any field, so search the JSON of all of these.
    text = document.encode((cluster, feature_records, host_settings, unfinished_arguments)).decode()
    return {host_files.secret_name(reference) for reference in host_files.references(text)}


def proxy_variables(coordinator: Coordinator, cluster: Cluster) -> dict[str, str]:
    """Return the environment for a request from the coordinator to a server outside the cluster."""
    return proxy_variables_of(cluster, coordinator.pki, (host.address for host in coordinator.hosts.control_planes()))


def proxy_variables_of(cluster: Cluster, pki: Pki, control_plane_addresses: Iterable[str]) -> dict[str, str]:
    """Like `proxy_variables`, for a coordinator that does not lead."""
    proxy = cluster.proxy
    if proxy is None:
        return {}
    password = pki.stored_file(proxy.password_file) if proxy.username else b""
    no_proxy = http_proxy.exceptions(cluster, control_plane_addresses)
    return http_proxy.variables(proxy, password, no_proxy)
