"""Run modes. Each module turns a component into resources, the last of which runs the component."""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Protocol, cast

from kubefort.kubeadm.names import RUN_MODES as NAMES
from kubefort.kubeadm.run_modes import require_run_mode
from kubefort.model.hosts.log import LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import RunMode as Name

from kubefort_agent.core.components.component import Component, Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.volume_source import volume_source
from kubefort_agent.system.log_lines import Log


class RunMode(Protocol):
    """The interface that each module of this package implements."""

    def resources(self, component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
        """Return the component's resources. The last one runs it and replaces the resources with the keys `replaces`.

        Raises InvalidInput if the bundle lacks a required artifact.
        """

    def key(self, component: str) -> str:
        """Return the key of the resource that runs the named component."""

    def log(self, component: str, query: LogQuery, root: Path) -> Log:
        """Return the log of the named component."""

    async def restarts(self, component: str, root: Path) -> int:
        """Return how often the named component was restarted after it exited. Raises KubefortError or OSError."""


RUN_MODES: Mapping[Name, RunMode] = {
    name: cast(RunMode, import_module(f"{__name__}.{name.replace('-', '_')}")) for name in NAMES
}


def run(component: Component, mode: Name, context: Context, undo_first: tuple[str, ...] = ()) -> tuple[Resource, ...]:
    """Return the resources that run a component in a run mode, replacing it and its alternatives in all other modes.

    Args:
        undo_first: Keys of resources to undo before the replaced ones.
    """
    run_mode = RUN_MODES[mode]
    runner_key = run_mode.key(component.name)
    replaced_keys = list(undo_first)
    for name in (component.name, *component.alternatives):
        keys = [any_mode.key(name) for any_mode in RUN_MODES.values()]
        replaced_keys += [key for key in keys if key != runner_key]

    resources = list(component.settings)
    if mode != "static-pod":  # for a static pod, kubelet creates the host paths of the volumes
        for volume in context.spec.cluster.component(component.name).extra_volumes:
            source = volume_source(volume)
            if source is not None:
                resources.append(source)
    resources += run_mode.resources(component, context, tuple(replaced_keys))
    return tuple(resources)


def log(spec: NodeSpec, query: LogQuery, root: Path) -> Log:
    """Return a component's log from its run mode. Raises InvalidInput if the host does not run the component."""
    return RUN_MODES[require_run_mode(spec, query.component)].log(query.component, query, root)


async def restarts(spec: NodeSpec, component: str, root: Path) -> int:
    """Return a component's restart count from its run mode. Raises KubefortError or OSError."""
    return await RUN_MODES[require_run_mode(spec, component)].restarts(component, root)
