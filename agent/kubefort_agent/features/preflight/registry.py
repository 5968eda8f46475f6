"""List and run the preflight checks."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from importlib import import_module

from kubefort.errors import describe
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check

from kubefort_agent.features.preflight.disks import MEMBERSHIP_CHECK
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
    "preflight.network_policies",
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
    *BARE_HOST_CHECKS,
    "NumCPU",
    "Mem",
    "SystemVerification",
    "Module",
    "NetworkPolicies",
    "Hostname",
    "AppArmor",
    "SELinux",
    "NoExecMount",
    "Fapolicyd",
)
"""Quick checks that need neither a bundle nor the coordinator."""
NOT_RUN_HINT = "check the requirement by hand"


def checkers() -> dict[str, Checker]:
    """Return all checks by name. Each reports failures under that name, optionally with a suffix, as in Port-6443."""
    by_name: dict[str, Checker] = {}
    for module_name in MODULES:
        by_name.update(import_module(f"kubefort_agent.features.{module_name}").CHECKS)
    return by_name


async def preflight(host: Host, spec: NodeSpec, only: tuple[str, ...] = ()) -> tuple[Check, ...]:
    """Run all checks, or `only` the named ones, concurrently and without changing the host.

    Return the failed ones, errors first. Errors that the operator ignores become warnings.
    """
    skipped = _skipped_checks(spec)
    runs = []
    for name, checker in checkers().items():
        is_selected = not only or name in only
        if is_selected and name not in skipped:
            runs.append(_run(name, checker, host, spec))
    ignored = list(spec.ignored_checks)
    if spec.adopted:
        ignored += SIZE_CHECKS
    failed: list[Check] = []
    for checks in await asyncio.gather(*runs):
        failed += [check.unless_ignored(ignored) for check in checks]
    return tuple(sorted(_without_consequences(failed), key=lambda check: (check.severity, check.name)))


def _without_consequences(failed: list[Check]) -> list[Check]:
    """Leave out the ports and directories in use if the host is a node already.

    Its reset frees them, whereas their own hints would have the operator take that node apart by hand.
    """
    is_node = any(check.name == MEMBERSHIP_CHECK and check.severity == "error" for check in failed)
    if not is_node:
        return failed
    return [check for check in failed if not check.name.startswith(("Port-", "DirAvailable-"))]


def _skipped_checks(spec: NodeSpec) -> tuple[str, ...]:
    """Return the checks that would only detect the host's own components."""
    if spec.reaches("prepared"):
        return NEW_HOST_CHECKS
    if spec.adopted:
        return BARE_HOST_CHECKS
    return ()


async def _run(name: str, checker: Checker, host: Host, spec: NodeSpec) -> list[Check]:
    try:
        return list(await checker(host, spec))
    except Exception as error:  # noqa: BLE001 - the other checks must still report their results
        return [Check(name, "warning", f"cannot run this check: {describe(error)}", NOT_RUN_HINT)]
