"""Find the hosts that run a component."""

from __future__ import annotations

from kubefort.errors import InvalidInput
from kubefort.model.overview import Overview


def hosts_of(overview: Overview, component: str) -> tuple[str, ...]:
    """Return the hosts that run `component`. Raises InvalidInput if there are none."""
    found = tuple(host.name for host in overview.hosts if component in host.run_modes)
    if not found:
        known = dict.fromkeys(name for host in overview.hosts for name in host.run_modes)
        hint = f"use one of {', '.join(known)}" if known else "run `kfctl status`: the cluster has no hosts yet"
        raise InvalidInput(f"no host runs component {component}", f"{hint}; for pods, use kubectl")
    return found
