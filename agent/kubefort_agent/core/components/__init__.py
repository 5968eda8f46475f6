"""Descriptions of the components that run on a host. Each module's `component` function builds one as data."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

from kubefort.kubeadm.flags import on_host

from kubefort_agent.core.components.component import Component, Context, customise
from kubefort_agent.core.components.hardening import hardened
from kubefort_agent.core.components.host_files import with_files


def component(name: str, context: Context) -> Component:
    """Return the named component with the operator's settings applied."""
    base: Component = import_module(f"{__name__}.{name.replace('-', '_')}").component(context)
    cluster = context.spec.cluster
    settings = on_host(cluster.component(name), context.spec.node.address)
    custom = with_files(customise(hardened(base, cluster), settings), cluster)
    return replace(custom, restarted=context.spec.restarts.get(name, ""))
