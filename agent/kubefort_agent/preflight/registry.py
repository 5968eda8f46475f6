"""Every check, and how they are run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from importlib import import_module

import msgspec
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check

from kubefort_agent.host import Host

Checker = Callable[[Host, NodeSpec], Awaitable[Iterable[Check]]]


MODULES = ("machine", "names", "binaries", "runtime", "ports", "disks", "network", "firewall", "virtualip")
OF_BARE_HOSTS = ("DirAvailable", "FileAvailable", "Port", "SubnetOverlap")
OF_NEWCOMERS = (*OF_BARE_HOSTS, "VirtualIP")
"""A member would find nothing but itself there."""


def checkers() -> dict[str, Checker]:
    """All checks by name; each yields what does not pass, under that name or one that begins with it: Port-6443."""
    modules = [import_module(f"kubefort_agent.preflight.{name}") for name in MODULES]
    return {name: checker for module in modules for name, checker in module.CHECKS.items()}


async def preflight(host: Host, spec: NodeSpec) -> tuple[Check, ...]:
    """Run all checks at once; errors that the operator ignores become warnings. Changes nothing."""
    left_out = OF_NEWCOMERS if spec.reaches("prepared") else OF_BARE_HOSTS if spec.adopted else ()
    chosen = {name: checker for name, checker in checkers().items() if name not in left_out}
    results = await asyncio.gather(*(_run(name, checker, host, spec) for name, checker in chosen.items()))
    found = [_weighed(check, spec.ignored_checks) for checks in results for check in checks]
    return tuple(sorted(found, key=lambda check: (check.severity, check.name)))


async def _run(name: str, checker: Checker, host: Host, spec: NodeSpec) -> list[Check]:
    try:
        return list(await checker(host, spec))
    except Exception as error:  # noqa: BLE001 - the others still tell what they found
        return [Check(name, "warning", f"this check itself failed: {error or type(error).__name__}")]


def _weighed(check: Check, ignored: tuple[str, ...]) -> Check:
    names = {name.lower() for name in ignored}
    if check.severity == "error" and names & {check.name.lower(), "all"}:
        return msgspec.structs.replace(check, severity="warning")
    return check
