"""Which host runs what."""

from __future__ import annotations

from kubefort.errors import InvalidInput
from kubefort.model.overview import Overview


def hosts_of(overview: Overview, component: str) -> tuple[str, ...]:
    """Those that run a component. Raises InvalidInput where none does."""
    found = tuple(host.name for host in overview.hosts if component in host.run_modes)
    if not found:
        known = dict.fromkeys(name for host in overview.hosts for name in host.run_modes)
        hint = f"there are {', '.join(known)}" if known else "there are no hosts yet: `kfctl status`"
        raise InvalidInput(f"no host has a component {component}", f"{hint}; pods are kubectl's")
    return found
