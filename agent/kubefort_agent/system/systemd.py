"""Query and control systemd units with systemctl."""

import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.system.process import CommandFailed, run

from kubefort_agent.system.fingerprint import fingerprint

UNITS = Path("/etc/systemd/system")
RUNNING = Path("/run/systemd/units")

_PROPERTIES = ("Id", "LoadState", "ActiveState", "SubState", "UnitFileState", "NeedDaemonReload", "DropInPaths")


@dataclass(frozen=True)
class UnitState:
    """The properties of a unit, with the values that systemd reports."""

    load: str
    active: str
    file: str
    needs_reload: bool
    drop_ins: tuple[str, ...] = ()
    sub_state: str = ""

    @property
    def exists(self) -> bool:
        return self.load not in ("not-found", "")

    @property
    def enabled(self) -> bool:
        return self.file in ("enabled", "static", "alias", "indirect", "generated", "linked")

    @property
    def masked(self) -> bool:
        return self.file.startswith("masked")

    @property
    def running(self) -> bool:
        return self.active in ("active", "activating", "reloading")

    @property
    def failing(self) -> bool:
        """Whether the unit has failed, waits for a restart after it exited, or is stopped and has an invalid file."""
        cannot_start = self.load in ("bad-setting", "error") and not self.running
        return cannot_start or self.active == "failed" or self.sub_state.startswith("auto-restart")


_ABSENT = UnitState(load="not-found", active="inactive", file="", needs_reload=False)
_EXIT_NO_SUCH_UNIT = 5


class Systemd:
    """A systemctl client. States are cached until `clear_cache` or a change; one call refreshes all known units."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._states: dict[str, UnitState] = {}

    def clear_cache(self) -> None:
        self._states.clear()

    async def show(self, name: str) -> UnitState:
        if name not in self._states:
            self._names.add(name)
            names = sorted(self._names)
            output = await run("systemctl", "show", f"--property={','.join(_PROPERTIES)}", "--", *names, timeout=30)
            blocks = output.stdout.strip().split("\n\n")
            self._states = {unit: _parse(block) for unit, block in zip(names, blocks, strict=False)}
        return self._states.get(name, _ABSENT)

    async def reload(self) -> None:
        """Reload the unit files."""
        await self._change("daemon-reload")

    async def enable(self, name: str) -> None:
        await self._change("enable", "--quiet", name)

    async def kill(self, name: str) -> None:
        """Send SIGKILL to all processes of a unit, if it has any."""
        await run("systemctl", "kill", "--signal=SIGKILL", name, check=False)

    async def disable(self, name: str) -> None:
        await self._change("disable", "--quiet", name)

    async def start(self, name: str) -> None:
        await run("systemctl", "reset-failed", name, check=False)
        await self._change("start", name)

    async def restart(self, name: str) -> None:
        await run("systemctl", "reset-failed", name, check=False)
        await self._change("restart", name)

    async def stop(self, name: str) -> None:
        """Stop a unit. Do nothing if it does not exist."""
        try:
            await self._change("stop", name)
        except CommandFailed as error:
            if error.code != _EXIT_NO_SUCH_UNIT:
                raise

    async def mask(self, name: str) -> None:
        await self._change("mask", "--quiet", name)

    async def unmask(self, name: str) -> None:
        await self._change("unmask", "--quiet", name)

    async def list(self, kind: str) -> tuple[str, ...]:
        """Return the names of the loaded units of a type, such as "swap"."""
        output = await run("systemctl", "list-units", f"--type={kind}", "--all", "--plain", "--no-legend", timeout=30)
        return tuple(line.split()[0] for line in output.stdout.splitlines() if line.split())

    async def _change(self, *arguments: str) -> None:
        self.clear_cache()
        await run("systemctl", *arguments, timeout=120)


def watched_paths(name: str) -> tuple[Path, ...]:
    """Return the files that change when a unit is stopped, started, enabled, disabled or edited.

    These are the invocation link that exists while the unit runs, the link that starts it at boot, and the unit file.
    """
    return RUNNING / f"invocation:{name}", UNITS / "multi-user.target.wants" / name, UNITS / name


def invocation(name: str, root: Path) -> str | None:
    """Return the ID of the unit's current run, or None if it is stopped."""
    try:
        return os.readlink(root / str(RUNNING).lstrip("/") / f"invocation:{name}")
    except OSError:
        return None


def change_token(name: str, root: Path) -> object:
    """Return a value that changes when a unit is restarted, enabled, disabled or edited, or None if it is stopped."""
    units = root / str(UNITS).lstrip("/")
    run_id = invocation(name, root)
    if run_id is None:
        return None
    wants = tuple(sorted(str(link) for link in units.glob(f"*.wants/{name}")))
    return run_id, wants, fingerprint(units / name), fingerprint(units / f"{name}.d")


def _parse(block: str) -> UnitState:
    fields = dict(line.split("=", 1) for line in block.splitlines() if "=" in line)
    return UnitState(
        load=fields.get("LoadState", ""),
        active=fields.get("ActiveState", ""),
        file=fields.get("UnitFileState", ""),
        needs_reload=fields.get("NeedDaemonReload") == "yes",
        drop_ins=tuple(fields.get("DropInPaths", "").split()),
        sub_state=fields.get("SubState", ""),
    )


async def restarts(unit: str) -> int:
    """Return how often systemd has restarted the unit after it exited."""
    count = (await run("systemctl", "show", "--property=NRestarts", "--value", unit)).stdout.strip()
    return int(count) if count.isdecimal() else 0
