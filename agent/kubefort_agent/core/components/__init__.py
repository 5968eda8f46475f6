"""Descriptions of the components that run on a host. Each module's `component` function builds one as data."""

from dataclasses import replace
from importlib import import_module

from kubefort.kubeadm.flags import on_host

from kubefort_agent.core.components.component import Component, Context, customise
from kubefort_agent.core.components.hardening import hardened
from kubefort_agent.core.components.host_files import with_files


def component(name: str, context: Context) -> Component:
    """Return the named component with the operator's settings applied."""
    cluster = context.spec.cluster
    module = import_module(f"{__name__}.{name.replace('-', '_')}")
    built: Component = module.component(context)
    settings = on_host(cluster.component(name), context.spec.node.address)
    built = hardened(built, cluster)
    built = customise(built, settings, context.spec.defaults_version)
    built = with_files(built, cluster)
    return replace(built, restarted=context.spec.restarts.get(name, ""))
