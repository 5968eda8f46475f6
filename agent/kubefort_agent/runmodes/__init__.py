"""Run modes: each is the module of its name, and turns any component into resources, the last of which runs it."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Protocol, cast

from kubefort.kubeadm.names import RUN_MODES as NAMES
from kubefort.kubeadm.run_modes import require_run_mode
from kubefort.model.cluster import RunMode as Name
from kubefort.model.log import LogQuery
from kubefort.model.spec import NodeSpec

from kubefort_agent.components import Component, Context
from kubefort_agent.host.loglines import Log
from kubefort_agent.resources import Resource


class RunMode(Protocol):
    """A module of this package."""

    def resources(self, component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
        """What runs the component comes last, in the place of the resources with the keys `replaces`.

        Raises InvalidInput where the bundle lacks something.
        """

    def key(self, component: str) -> str:
        """The key of what runs the component of that name."""

    def log(self, component: str, query: LogQuery, root: Path) -> Log:
        """What the component of that name says."""


RUN_MODES: Mapping[Name, RunMode] = {
    name: cast(RunMode, import_module(f"{__name__}.{name.replace('-', '_')}")) for name in NAMES
}


def run(component: Component, mode: Name, context: Context, after: tuple[str, ...] = ()) -> tuple[Resource, ...]:
    """The component in a run mode, in the place of what ran it, or one that it comes in the place of, in any other.

    after   keys of resources that are undone even before these
    """
    own = RUN_MODES[mode]
    names = (component.name, *component.replaces_unit)
    keys = [each.key(name) for name in names for each in RUN_MODES.values()]
    others = tuple(key for key in keys if key != own.key(component.name))
    return (*component.settings, *own.resources(component, context, (*after, *others)))


def log(spec: NodeSpec, query: LogQuery, root: Path) -> Log:
    """The log of a component of the host, wherever its run mode has it. Raises InvalidInput where there is none."""
    return RUN_MODES[require_run_mode(spec, query.component)].log(query.component, query, root)


__all__ = ["RUN_MODES", "RunMode", "log", "run"]
