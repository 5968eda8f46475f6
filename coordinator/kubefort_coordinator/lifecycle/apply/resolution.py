"""Work out what a cluster.yaml means for the running cluster: what it sets, what it removes, and what stays."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from kubefort.config import addon_files, complete, host_files, loader
from kubefort.config.loader import ClusterFile, WrittenSettings
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.operations.operation import ConvertArguments
from kubefort.model.settings.cluster import Cluster
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.lifecycle.apply import omissions


class Resolution(NamedTuple):
    """A cluster.yaml whose references and omissions have been resolved against the running cluster.

    Attributes:
        file: The parsed file, including what stays although it was omitted.
        written: Data whose keys tell which settings the file sets. A complete file sets all.
        warnings: Lines about doubtful settings.
        removals: Lines about what the file removes.
        kept: Lines about what stays although the file would remove it.
    """

    file: ClusterFile
    written: WrittenSettings
    warnings: list[str]
    removals: list[str]
    kept: list[str]


class Source(NamedTuple):
    """A cluster.yaml, and how to read its references.

    Attributes:
        with_values: Returns the parsed file with the values to compare in place of its references and local files.
        stored: The references of the add-ons' local files; see ApplyArguments.
        secrets: The values that `kfctl config view` replaces with references.
    """

    content: bytes
    name: str
    with_values: Callable[[ClusterFile], ClusterFile]
    stored: Mapping[str, str] = {}
    secrets: Collection[str] = ()


def resolve(source: Source, cluster: Cluster, running: ClusterFile, coordinator: Coordinator) -> Resolution:
    """Parse a file for `cluster`, whose export is `running`. Raises InvalidInput."""
    record = coordinator.records.require_cluster()
    running = _without_interrupted_conversion(running, source, coordinator)
    file, written, kept_settings, warnings = loader.resolve(
        source.content, source.name, loader.Running(cluster, running.hosts, record.defaults_version)
    )
    file = source.with_values(file)
    file, kept_sans = omissions.with_kept_sans(cluster, record.endpoint_sans, file, written)
    with_all_hosts, kept_hosts = omissions.with_kept_hosts(running, file)
    kept = [f"{path}: {reason}" for path, reason in kept_settings]
    if file.complete:
        kept += [*kept_hosts, *omissions.kept_run_modes(cluster, file)]
        outcome = with_all_hosts
    else:
        outcome = replace(loader.overlay(running, file, written), hosts=with_all_hosts.hosts)
    kept += kept_sans
    removals = omissions.removals(running, addon_files.with_stored(outcome, source.stored), written, source.secrets)
    warnings += map(str, host_files.reboot_warnings(running, outcome))
    if not file.complete:
        return Resolution(file, written, warnings, removals, kept)

    # The comparison looks only at the settings that a file writes, and a complete file counts as writing them all.
    every_key = complete.all_keys({**written, "hosts": outcome.hosts}, cluster)
    return Resolution(omissions.with_run_modes(outcome), every_key, warnings, removals, kept)


def _without_interrupted_conversion(running: ClusterFile, source: Source, coordinator: Coordinator) -> ClusterFile:
    """Drop the run modes that a stopped conversion of the whole cluster has given some hosts, if the file names one.

    They look like a host's own, but the operator never chose them for single hosts.
    """
    conversions = [record for record in coordinator.records.operations() if record.state.kind == "convert"]
    started = [record for record in conversions if not record.deferred]
    if not started or started[-1].state.status == "succeeded":
        return running
    conversion = journal.arguments_of(started[-1], ConvertArguments)
    written = loader.explicit_settings(source.content, source.name).get("components")
    if not conversion.cluster_wide or not isinstance(written, dict):
        return running
    converted = CONTROL_PLANE_COMPONENTS if "all" in conversion.components else conversion.components
    named = [name for name in converted if isinstance(written.get(name), dict) and "runMode" in written[name]]
    hosts = []
    for host in running.hosts:
        own_modes = {name: mode for name, mode in host.run_modes.items() if name not in named or mode != conversion.to}
        hosts.append(replace(host, run_modes=own_modes))
    return replace(running, hosts=tuple(hosts))
