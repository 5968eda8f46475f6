"""Keep swap disabled."""

from dataclasses import dataclass
from pathlib import Path

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import SwapOn, Undo, UnmaskUnit
from kubefort_agent.system import Host, swap

FSTAB = Path("/etc/fstab")


@dataclass(frozen=True)
class NoSwap(Resource):
    """Disables swap now and at boot, by commenting out fstab entries and masking systemd swap units."""

    key = "swap"
    watched = (FSTAB,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = [f"swap {area}: is in use, expected off" for area in swap.areas(host.root)]
        unwanted = swap.fstab_lines(host.path(FSTAB))
        lines += [f"{FSTAB}: - {line.encode(errors='replace').decode()}" for line in unwanted]
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        await swap.off(host.root, host.systemd)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        states = {unit: await host.systemd.show(unit) for unit in await swap.units(host.root, host.systemd)}
        steps: list[Undo] = []
        enabled_units = []
        active_units = []
        for unit, state in states.items():
            if state.file == "enabled":
                enabled_units.append(unit)
            if state.masked:
                continue
            steps.append(UnmaskUnit(unit))
            # A unit without a file is only systemd's name for an area that is in use, and cannot be started.
            if state.running and state.file:
                active_units.append(unit)
        steps.append(SwapOn(tuple(swap.areas(host.root)), enabled=tuple(enabled_units), active=tuple(active_units)))
        return tuple(steps)
