"""The event loop of kubefort-vip.

It has two parts: one for the API's virtual IP, and one for Service addresses. A part runs if its configuration
file exists.
"""

import select
import signal
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, describe
from kubefort.model.network import vip, vip_services
from kubefort.system import file_status

from kubefort_agent.vip import realtime
from kubefort_agent.vip.anycast import Anycast
from kubefort_agent.vip.loop import Loop
from kubefort_agent.vip.realtime import (
    IMMEDIATELY,
    FileStamp,
    Waits,
    file_stamp,
    log_error,
    log_warning,
    monotonic,
)
from kubefort_agent.vip.services.loop import Services

_POLL_INTERVAL_S = 0.5
_RESTART_SERVICES_S = 5.0
_STAY_AWAY_S = 30.0
"""After a "leave", how long an unchanged vip.json is ignored. A hand-back removes it after the address has moved."""


class Process:
    """Holds the API's virtual IP and the Service addresses. Raises InvalidInput if neither file is valid."""

    def __init__(self, api_path: Path, services_path: Path, run_dir: Path, state_dir: Path) -> None:
        self._api_path = api_path
        self._services_path = services_path
        self._run_dir = run_dir
        self._state_dir = state_dir
        self._signals = realtime.Signals()

        # The two parts. Each is None while it does not run.
        self._api: Loop | Anycast | None = None
        self._services: Services | None = None
        if not file_status.exists(services_path):
            # Without Service addresses, the process has no other reason to run. So let an invalid vip.json raise here.
            self._api = self._open_api()

        # An invalid file is read again only after it has changed.
        self._invalid_files: dict[Path, FileStamp] = {}
        self._real_time_warnings: list[str] = []
        self._stopping = False
        self._poll_at = IMMEDIATELY
        self._start_services_at = IMMEDIATELY
        self._left_file: FileStamp | None = None
        self._rejoin_at = IMMEDIATELY

    def run(self) -> None:
        """Run until SIGTERM or SIGINT. All addresses are handed over or given up before this returns.

        SIGINT means a restart (see kubefort-vip.service), so addresses remain announced over BGP.
        """
        self._real_time_warnings = realtime.enter()
        for warning in self._real_time_warnings:
            log_warning(warning)
        try:
            if self._api is not None:
                self._api.start(self._real_time_warnings)
            self._start_parts()
            if self._api is None and self._services is None:
                raise InvalidInput(f"neither {self._api_path} nor {self._services_path} is valid")
            realtime.notify("READY=1")
            self._run_until_stopped()
        finally:
            if self._api is not None:
                self._api.close()
            if self._services is not None:
                self._services.close()

    def _run_until_stopped(self) -> None:
        watchdog_interval = realtime.watchdog_interval()
        ping_watchdog_at = IMMEDIATELY
        while not self._has_stopped():
            ready = self._wait(ping_watchdog_at if watchdog_interval else None)
            now = monotonic()
            self._step(now, ready)
            if watchdog_interval and now >= ping_watchdog_at:
                ping_watchdog_at = now + watchdog_interval
                realtime.notify("WATCHDOG=1")

    def _has_stopped(self) -> bool:
        """Return whether the process was told to stop, and both parts have finished."""
        if not self._stopping or self._api is not None:
            return False
        return self._services is None or self._services.done

    def _wait(self, watchdog_deadline: float | None) -> set[int]:
        """Sleep until a descriptor is ready or the earliest deadline has come. Return the ready descriptors."""
        waits = self._api.waits() if self._api is not None else Waits([], [], [])
        if self._services is not None:
            waits.reads.extend(self._services.reads())
            waits.deadlines.append(self._services.deadline)
        waits.deadlines.append(watchdog_deadline)
        wake_at = min((deadline for deadline in waits.deadlines if deadline is not None), default=self._poll_at)
        # Use select(2) because its timeout has microsecond resolution. epoll has only milliseconds.
        timeout = max(0.0, wake_at - monotonic())
        readable, writable, _ = select.select([self._signals.fileno(), *waits.reads], waits.writes, [], timeout)
        return {*readable, *writable}

    def _step(self, now: float, ready: set[int]) -> None:
        """Handle signals, let both parts work, and now and then look for new configuration files."""
        if self._signals.fileno() in ready:
            self._on_signals(now)
        if self._api is not None:
            self._api.step(now, ready)
            if self._api.done:
                self._api.close()
                self._api = None
                self._left_file = file_stamp(self._api_path)
                self._rejoin_at = now + _STAY_AWAY_S
        if self._services is not None:
            try:
                self._services.step(monotonic(), ready)
            except Exception as error:  # noqa: BLE001 - No fault in one part may end the other.
                self._on_services_failure(error)
        if now >= self._poll_at:
            self._poll_at = now + _POLL_INTERVAL_S
            if not self._stopping:
                self._start_parts()

    def _on_services_failure(self, error: Exception) -> None:
        """Restart the part for Service addresses later. If it is the only part, raise `error` so that systemd restarts.

        A process that has the API's virtual IP must not exit, because the same fault may hit all control-plane hosts.
        """
        if self._api is None:
            raise error
        log_error(f"cannot hold Service addresses, trying again in {_RESTART_SERVICES_S:g} s: {describe(error)}")
        if self._services is not None:
            self._services.abandon()
        self._services = None
        self._start_services_at = monotonic() + _RESTART_SERVICES_S

    def _on_signals(self, now: float) -> None:
        signals = self._signals.read()
        if signal.SIGHUP in signals and self._api is not None:
            self._api.reload(now)
        if signal.SIGTERM in signals:
            self._stop(now, restart=False)
        elif signal.SIGINT in signals:
            self._stop(now, restart=True)

    def _stop(self, now: float, *, restart: bool) -> None:
        """Tell both parts to give up their addresses. For a `restart`, those announced over BGP stay."""
        if self._stopping:
            return
        self._stopping = True
        realtime.notify("STOPPING=1")
        if isinstance(self._api, Anycast):
            self._api.stop(now, restart=restart)
        elif self._api is not None:
            self._api.stop(now)
        if self._services is not None:
            self._services.stop(now, restart=restart)

    def _start_parts(self) -> None:
        """Start each part whose file has appeared. An invalid file of one part does not stop the other."""
        if self._api is None:
            self._start_api()
        if self._services is None:
            self._start_services()
        if isinstance(self._api, Loop) and self._services is not None:
            self._api.ignore_vrid(self._services.config.vrid)

    def _start_api(self) -> None:
        """Start the part for the API's virtual IP, unless its file is missing or invalid, or it has just left."""
        stamp = file_stamp(self._api_path)
        if stamp is None or stamp == self._invalid_files.get(self._api_path):
            return
        if stamp == self._left_file and monotonic() < self._rejoin_at:
            return
        try:
            self._api = self._open_api()
            self._api.start(self._real_time_warnings)
        except KubefortError as error:
            self._invalid_files[self._api_path] = stamp
            log_error(error.message)

    def _open_api(self) -> Loop | Anycast:
        config = vip.load_any(self._api_path)
        if isinstance(config, vip.AnycastFile):
            return Anycast(self._api_path, config, self._run_dir)
        return Loop(self._api_path, self._run_dir, self._state_dir)

    def _start_services(self) -> None:
        """Start the part for Service addresses, unless its file is missing or invalid, or it has just failed."""
        path = self._services_path
        stamp = file_stamp(path)
        if stamp is None or stamp == self._invalid_files.get(path):
            return
        if monotonic() < self._start_services_at:
            return
        try:
            config = vip_services.load(path)
            if config is not None:
                self._services = Services(path, config, self._run_dir, self._state_dir)
        except KubefortError as error:
            self._invalid_files[path] = stamp
            log_error(error.message)
        except Exception as error:  # noqa: BLE001 - No fault in one part may end the other.
            self._on_services_failure(error)
