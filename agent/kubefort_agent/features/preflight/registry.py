"""List and run the preflight checks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from importlib import import_module

from kubefort.errors import describe
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check

from kubefort_agent.system import Host

Checker = Callable[[Host, NodeSpec], Awaitable[Iterable[Check]]]


MODULES = (
    "preflight.machine",
    "preflight.names",
    "preflight.binaries",
    "preflight.runtime_parts",
    "preflight.runtime",
    "preflight.containerd",
    "preflight.ports",
    "preflight.disks",
    "preflight.network",
    "preflight.firewall",
    "virtual_ip.checks",
    "bgp.checks",
    "preflight.kubelet",
    "preflight.in_force",
    "adopt.checks",
)
BARE_HOST_CHECKS = ("DirAvailable", "FileAvailable", "Port", "SubnetOverlap")
NEW_HOST_CHECKS = (*BARE_HOST_CHECKS, "VirtualIP")
"""Checks that are skipped on a cluster member, because they would only detect the member itself."""
SIZE_CHECKS = ("NumCPU", "Mem")
"""Checks that are only warnings on an adopted host, which already runs its components."""
EARLY_CHECKS = (
    *(*BARE_HOST_CHECKS, "NumCPU", "Mem", "SystemVerification", "Module", "Hostname"),
    *("AppArmor", "SELinux", "NoExecMount", "Fapolicyd"),
)
"""Quick checks that need neither a bundle nor the coordinator."""
NOT_RUN_HINT = "check the requirement by hand"


def checkers() -> dict[str, Checker]:
    """Return all checks by name. Each reports failures under that name, optionally with a suffix, as in Port-6443."""
    modules = [import_module(f"kubefort_agent.features.{name}") for name in MODULES]
    return {name: checker for module in modules for name, checker in module.CHECKS.items()}


async def preflight(host: Host, spec: NodeSpec, only: tuple[str, ...] = ()) -> tuple[Check, ...]:
    """Run all checks concurrently, without changing the host. Errors that the operator ignores become warnings."""
    skipped = NEW_HOST_CHECKS if spec.reaches("prepared") else BARE_HOST_CHECKS if spec.adopted else ()
    chosen = {
        name: checker for name, checker in checkers().items() if name not in skipped and (not only or name in only)
    }
    results = await asyncio.gather(*(_run(name, checker, host, spec) for name, checker in chosen.items()))
    ignored = (*spec.ignored_checks, *(SIZE_CHECKS if spec.adopted else ()))
    found = [check.unless_ignored(ignored) for checks in results for check in checks]
    return tuple(sorted(found, key=lambda check: (check.severity, check.name)))


async def _run(name: str, checker: Checker, host: Host, spec: NodeSpec) -> list[Check]:
    try:
        return list(await checker(host, spec))
    except Exception as error:  # noqa: BLE001 - the other checks must still report their results
        return [Check(name, "warning", f"cannot run this check: {describe(error)}", NOT_RUN_HINT)]
