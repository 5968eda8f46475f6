"""Links to the host's CNI plugins in the directory that pod networks install their own plugins into."""

import os
from dataclasses import dataclass

from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.containerd_merge import CNI_PLUGINS, plugin_directories
from kubefort_agent.core.resources.containerd_plan import distribution_plugins, owners_config
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveLinks
from kubefort_agent.system import Host
from kubefort_agent.system.config_edits import local
from kubefort_agent.system.runtimes import containerd_config


@dataclass(frozen=True)
class PluginLinks(Resource):
    """A link in /opt/cni/bin for each plugin that exists only in another directory, such as `directory`.

    containerd before 2.1 searches one directory. A pod network may replace a link with its own plugin.
    """

    directory: str
    key = f"links {CNI_PLUGINS}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        missing = await self._missing_links(host)
        return (f"{CNI_PLUGINS}: has no link to {', '.join(missing.values())}",) if missing else ()

    async def _source_directories(self, host: Host) -> list[str]:
        """Return the other directories that may have plugins, the preferred one first."""
        current = containerd_config.current(host.root, await host.containerd.version())
        owners = owners_config(host.root, current.documents, current.release)
        candidates = [*plugin_directories(owners), self.directory, *distribution_plugins(host.root)]
        distinct = dict.fromkeys(os.path.normpath(directory) for directory in candidates)
        return [directory for directory in distinct if directory != CNI_PLUGINS]

    async def _missing_links(self, host: Host) -> dict[str, str]:
        """Return name → target for each link that must be created."""
        if containerd_config.release_of(await host.containerd.version()) >= (2, 1):
            return {}
        links = {}
        # The preferred directory comes last, so that its plugins replace those of the same name.
        for directory in reversed(await self._source_directories(host)):
            for plugin in sorted(local(host.root, directory).glob("[!.]*")):
                if file_status.is_file(plugin) and not file_status.exists(
                    local(host.root, f"{CNI_PLUGINS}/{plugin.name}")
                ):
                    links[plugin.name] = f"{directory}/{plugin.name}"
        return links

    async def apply(self, host: Host) -> None:
        for name, target in (await self._missing_links(host)).items():
            files.link(host.path(CNI_PLUGINS) / name, target)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        existing_links = sorted(
            entry.name for entry in host.path(CNI_PLUGINS).glob("*") if file_status.is_symlink(entry)
        )
        directories = (CNI_PLUGINS, os.path.dirname(CNI_PLUGINS))
        missing_directories = tuple(
            directory for directory in directories if not file_status.exists(host.path(directory))
        )
        return (RemoveLinks(CNI_PLUGINS, kept=tuple(existing_links), created=missing_directories),)
