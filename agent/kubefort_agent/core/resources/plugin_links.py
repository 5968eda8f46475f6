"""Links to the host's CNI plugins in the directory that pod networks install their own plugins into."""

from __future__ import annotations

import os
from dataclasses import dataclass

from kubefort.system import files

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
        missing = await self._missing(host)
        return (f"{CNI_PLUGINS}: has no link to {', '.join(missing.values())}",) if missing else ()

    async def _sources(self, host: Host) -> list[str]:
        found = containerd_config.current(host.root, await host.containerd.version())
        owners = owners_config(host.root, found.documents, found.release)
        named = [*plugin_directories(owners), self.directory, *distribution_plugins(host.root)]
        return [fromkey for fromkey in dict.fromkeys(map(os.path.normpath, named)) if fromkey != CNI_PLUGINS]

    async def _missing(self, host: Host) -> dict[str, str]:
        if containerd_config.release_of(await host.containerd.version()) >= (2, 1):
            return {}
        return {
            plugin.name: f"{directory}/{plugin.name}"
            for directory in reversed(await self._sources(host))
            for plugin in sorted(local(host.root, directory).glob("[!.]*"))
            if plugin.is_file() and not local(host.root, f"{CNI_PLUGINS}/{plugin.name}").exists()
        }

    async def apply(self, host: Host) -> None:
        for name, target in (await self._missing(host)).items():
            files.link(host.path(CNI_PLUGINS) / name, target)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        kept = tuple(sorted(each.name for each in host.path(CNI_PLUGINS).glob("*") if each.is_symlink()))
        created = tuple(each for each in (CNI_PLUGINS, os.path.dirname(CNI_PLUGINS)) if not host.path(each).exists())
        return (RemoveLinks(CNI_PLUGINS, kept, created),)
