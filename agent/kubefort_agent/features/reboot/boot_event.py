"""Report each boot of the host once, with what is known about the end of the boot before it.

The evidence is on the host, so it needs no BMC, and does not depend on which coordinator leads:

- paths.LAST_BOOT names the boot in which the agent last ran, and says whether it saw a shutdown begin.
- paths.AGENT_RUNNING exists while the agent runs. systemd removes it however the agent ends, so it survives only if
  the host itself stops without warning.
"""

import asyncio
import contextlib
import time

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.hosts.reasons import BOOTED
from kubefort.model.hosts.status import Event
from kubefort.system import file_status, files, log, paths, shutdown
from msgspec.structs import replace

from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.system import boot

MAX_UNSENT = 5
"""How many events a host keeps that boots again and again without reaching a coordinator."""
BUSY_INTERVAL_S = 2.0
IDLE_INTERVAL_S = 3600.0

_log = log.get("agent")


class LastBoot(msgspec.Struct, frozen=True):
    """The content of boot.json.

    Attributes:
        shut_down: systemd stopped the agent to power off or reboot the host.
        unsent: The events of the boots that no coordinator has been told of, oldest first.
    """

    boot_id: str
    shut_down: bool = False
    unsent: tuple[Event, ...] = ()


def after_start(last: LastBoot | None, boot_id: str, host: str, now: float, *, was_running: bool) -> LastBoot:
    """Return the record for an agent that starts in the boot `boot_id`. Without an earlier one, no boot is known."""
    if last is None:
        return LastBoot(boot_id)
    if last.boot_id == boot_id:
        return replace(last, shut_down=False)  # a soft reboot keeps the ID
    if last.shut_down:
        event = Event(now, host, BOOTED, "the host booted after a clean shutdown")
    elif was_running:
        message = "the host booted without a shutdown: it lost power, crashed or was reset"
        event = Event(now, host, BOOTED, message, "Warning")
    else:
        event = Event(now, host, BOOTED, "the host booted; the agent did not see whether it had shut down cleanly")
    return LastBoot(boot_id, unsent=(*last.unsent, event)[-MAX_UNSENT:])


class BootWatcher(HostWatcher):
    """Queues the event of a boot, and keeps it on disk until it is sent. The agent calls `stop` before it exits."""

    name = "boot"
    interval_s = BUSY_INTERVAL_S

    _has_started = False

    async def check(self) -> None:
        # Other findings report a full or failing disk. The event follows once it can be stored, so it cannot repeat.
        with contextlib.suppress(OSError):
            if not self._has_started:
                self._start()
            if not self._forget_sent_events():
                self.interval_s = IDLE_INTERVAL_S

    async def stop(self) -> None:
        """Record why the agent stops."""
        if not self._has_started:  # the files are still the evidence about an earlier boot
            return
        try:
            await asyncio.to_thread(files.remove, self._host.path(paths.AGENT_RUNNING))
            await asyncio.to_thread(self._forget_sent_events)
            last = self._load()
            if last is not None and await shutdown.under_way():
                await asyncio.to_thread(self._save, replace(last, shut_down=True))
        except (KubefortError, OSError) as error:
            _log.warning("cannot record whether this host shuts down", error=str(error))

    def _start(self) -> None:
        boot_id = boot.boot_id(self._host.root)
        if not boot_id:
            return
        marker = self._host.path(paths.AGENT_RUNNING)
        was_running = file_status.exists(marker)
        last = self._load()
        current = after_start(last, boot_id, self._report.host_name, time.time(), was_running=was_running)
        if current != last:
            self._save(current)
        # Only now: with the record of an earlier boot, a new marker would be taken for a loss of power.
        files.write(marker, "")
        self._report.events.extend(current.unsent)
        self._report.changed.set()
        self._has_started = True

    def _forget_sent_events(self) -> bool:
        """Remove from the record the events that have left the queue. Return whether any are still to be sent."""
        last = self._load()
        if last is None or not self._has_started:
            return False
        queued = self._report.events.copy()  # another thread sends them
        unsent = tuple(event for event in last.unsent if event in queued)
        if unsent != last.unsent:
            self._save(replace(last, unsent=unsent))
        return bool(unsent)

    def _load(self) -> LastBoot | None:
        """Return the record, or None if it is missing or damaged."""
        try:
            return msgspec.json.decode(self._host.path(paths.LAST_BOOT).read_bytes(), type=LastBoot)
        except FileNotFoundError, ValueError, RecursionError:
            return None

    def _save(self, record: LastBoot) -> None:
        files.write(self._host.path(paths.LAST_BOOT), msgspec.json.encode(record))
