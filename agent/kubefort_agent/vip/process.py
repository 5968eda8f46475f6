"""The event loop of kubefort-vip. It has two parts, and runs each on a host that has the part's configuration file."""

from __future__ import annotations

import select
import signal
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, describe
from kubefort.model.network import vip, vip_services

from kubefort_agent.vip import realtime
from kubefort_agent.vip.anycast import Anycast
from kubefort_agent.vip.loop import Loop
from kubefort_agent.vip.realtime import file_stamp, log, monotonic
from kubefort_agent.vip.services.loop import Services

_POLL_INTERVAL_S = 0.5
_RESTART_SERVICES_S = 5.0


class Process:
    """Holds the API's virtual IP and the Service addresses. Raises InvalidInput if neither file is valid."""

    def __init__(self, api_path: Path, services_path: Path, run_dir: Path, state_dir: Path) -> None:
        self._api_path = api_path
        self._services_path = services_path
        self._directories = (run_dir, state_dir)
        self._signals = realtime.Signals()
        # An invalid vip.json is an error unless Service addresses give the process another reason to run.
        self._api = None if services_path.exists() else self._open_api()
        self._services: Services | None = None
        self._invalid: dict[Path, tuple[int, int]] = {}
        self._denied: list[str] = []
        self._stopping = False
        self._poll_at = self._services_at = 0.0

    def run(self) -> None:
        """Run until SIGTERM or SIGINT. All addresses are handed over or given up before this returns.

        SIGINT means a restart (see kubefort-vip.service), so addresses remain announced over BGP.
        """
        self._denied = realtime.enter()
        for warning in self._denied:
            log(4, warning)
        watchdog = realtime.watchdog_interval()
        watchdog_at = 0.0
        try:
            if self._api is not None:
                self._api.start(self._denied)
            self._start_parts()
            if self._api is None and self._services is None:
                raise InvalidInput(f"neither {self._api_path} nor {self._services_path} is valid")
            realtime.notify("READY=1")
            while (
                not self._stopping or self._api is not None or (self._services is not None and not self._services.done)
            ):
                now = self._run_once(watchdog_at if watchdog else None)
                if watchdog and now >= watchdog_at:
                    watchdog_at = now + watchdog
                    realtime.notify("WATCHDOG=1")
        finally:
            for part in (self._api, self._services):
                if part is not None:
                    part.close()

    def _open_api(self) -> Loop | Anycast:
        if isinstance(config := vip.load_any(self._api_path), vip.AnycastFile):
            return Anycast(self._api_path, config, self._directories[0])
        return Loop(self._api_path, *self._directories)

    def _run_once(self, wake_at: float | None) -> float:
        reads, writes, times = self._api.waits() if self._api is not None else ([], [], [])
        if self._services is not None:
            reads += self._services.reads()
            times.append(self._services.deadline)
        deadline = min((at for at in (*times, wake_at) if at is not None), default=self._poll_at)
        # Use select(2) because its timeout has microsecond resolution. epoll has only milliseconds.
        timeout = max(0.0, deadline - monotonic())
        readable, writable, _ = select.select([self._signals.fileno(), *reads], writes, [], timeout)
        ready = {*readable, *writable}
        now = monotonic()
        if self._signals.fileno() in ready:
            self._on_signals(now)
        if self._api is not None:
            self._api.step(now, ready)
            if self._api.done:
                self._api.close()
                self._api = None
        if self._services is not None:
            try:
                self._services.step(monotonic(), ready)
            except Exception as error:  # noqa: BLE001 - No fault in one part may end the other.
                self._on_services_failure(error)
        if now >= self._poll_at:
            self._poll_at = now + _POLL_INTERVAL_S
            if not self._stopping:
                self._start_parts()
        return now

    def _on_services_failure(self, error: Exception) -> None:
        """Keep the API's virtual IP: the same fault may hit all control-plane hosts. Otherwise, let systemd restart."""
        if self._api is None:
            raise error
        log(3, f"cannot hold Service addresses, trying again in {_RESTART_SERVICES_S:g} s: {describe(error)}")
        if self._services is not None:
            self._services.abandon()
        self._services = None
        self._services_at = monotonic() + _RESTART_SERVICES_S

    def _on_signals(self, now: float) -> None:
        numbers = self._signals.read()
        if signal.SIGHUP in numbers and self._api is not None:
            self._api.reload(now)
        if (signal.SIGTERM in numbers or signal.SIGINT in numbers) and not self._stopping:
            self._stopping = True
            realtime.notify("STOPPING=1")
            if isinstance(self._api, Anycast):
                self._api.stop(now, restart=signal.SIGTERM not in numbers)
            elif self._api is not None:
                self._api.stop(now)
            if self._services is not None:
                self._services.stop(now, restart=signal.SIGTERM not in numbers)

    def _start_parts(self) -> None:
        """Start each part whose file has appeared. An invalid file of one part does not stop the other."""
        for path, part in ((self._api_path, self._api), (self._services_path, self._services)):
            if part is not None or (stamp := file_stamp(path)) in ((0, 0), self._invalid.get(path)):
                continue
            try:
                if path == self._api_path:
                    self._api = self._open_api()
                    self._api.start(self._denied)
                elif monotonic() >= self._services_at and (config := vip_services.load(path)) is not None:
                    self._services = Services(path, config, *self._directories)
            except KubefortError as error:
                self._invalid[path] = stamp
                log(3, error.message)
            except Exception as error:
                if path == self._api_path:
                    raise
                self._on_services_failure(error)
        if isinstance(self._api, Loop) and self._services is not None:
            self._api.ignore(self._services.config.vrid)
