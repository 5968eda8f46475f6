"""Suggest the command that installs a missing package on this host."""

from __future__ import annotations

from kubefort_agent.host import Host, facts

_INSTALL = {"debian": "apt-get install", "el": "dnf install", "suse": "zypper install", "arch": "pacman -S"}


def install(host: Host, package: str, **by_family: str) -> str:
    """Return the install command. `by_family` overrides the package name for a distribution family."""
    family = facts.os_family(facts.os_release(host.root))
    return f"{_INSTALL.get(family, 'install the package')} {by_family.get(family, package)}"
