"""Disable and restore swap: active areas, fstab entries and systemd units."""

import contextlib
import re
from pathlib import Path

from kubefort.system import file_status, files
from kubefort.system.process import CommandFailed, run

from kubefort_agent.system.systemd import Systemd

# Do not reword: the agent looks for this exact text in the files that it wrote.
MARK = "# kubefort: swap is off # "


def areas(root: Path) -> list[str]:
    """Return the active swap devices and files. psutil knows only their total size."""
    try:
        lines = (root / "proc/swaps").read_text().splitlines()
    except OSError:
        return []
    paths = [line.split()[0] for line in lines[1:] if line.strip()]
    # The kernel writes white space and backslashes in a path as octal escapes.
    return [re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), path) for path in paths]


def fstab_lines(fstab: Path) -> list[str]:
    """Return the fstab lines that enable swap at boot."""
    try:
        lines = _read_fstab(fstab).splitlines()
    except OSError:
        return []
    return [line for line in lines if _is_swap_entry(line)]


def _is_swap_entry(line: str) -> bool:
    fields = line.split()  # the device, the mount point, the type, and more
    return len(fields) >= 3 and not fields[0].startswith("#") and fields[2] == "swap"


async def units(root: Path, systemd: Systemd) -> tuple[str, ...]:
    """Return the loaded swap units if swap is active. They cover swap outside fstab (zram, GPT partitions, custom)."""
    if not areas(root):
        return ()
    return tuple(unit for unit in await systemd.list("swap") if unit.endswith(".swap"))


async def off(root: Path, systemd: Systemd) -> None:
    """Turn all swap off, also for later boots: comment out its lines in fstab, and mask its units."""
    fstab = root / "etc/fstab"
    swap_lines = fstab_lines(fstab)
    if swap_lines:
        text = "\n".join(MARK + line if line in swap_lines else line for line in _read_fstab(fstab).splitlines())
        _write_fstab(fstab, text + "\n")
        await systemd.reload()
    for unit in await units(root, systemd):
        await systemd.stop(unit)
        try:
            await systemd.mask(unit)
        except CommandFailed:  # a unit file in /etc cannot be masked
            await systemd.disable(unit)
    if areas(root):
        await run("swapoff", "--all", timeout=600)


async def restore(
    root: Path, systemd: Systemd, in_use: tuple[str, ...], enabled: tuple[str, ...], active: tuple[str, ...]
) -> None:
    """Restore fstab's swap lines, enable and start these swap units, and turn on the areas that were in use.

    Units come first: they have the area's options, and they create a zram device. What cannot be turned on is left off.
    """
    fstab = root / "etc/fstab"
    if file_status.exists(fstab):
        text = _read_fstab(fstab)
        if MARK in text:
            _write_fstab(fstab, text.replace(MARK, ""))
    if active:
        await systemd.reload()
    for unit in enabled:
        if (await systemd.show(unit)).exists:
            await systemd.enable(unit)
    for unit in active:
        with contextlib.suppress(CommandFailed):
            await systemd.start(unit)
    for area in in_use:
        await run("swapon", area, check=False)


def _read_fstab(fstab: Path) -> str:
    """Read fstab so that comments in any encoding are written back unchanged."""
    return fstab.read_text(errors="surrogateescape")


def _write_fstab(fstab: Path, text: str) -> None:
    files.rewrite(fstab, text.encode(errors="surrogateescape"))
