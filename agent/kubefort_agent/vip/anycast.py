"""The part of the event loop that announces the API's address over BGP, with `vip.mode: bgp`. There is no election.

| The host's API server                  | Route in ANNOUNCE_TABLE            | Address on lo          |
|----------------------------------------|------------------------------------|------------------------|
| is healthy                             | NORMAL                             | yes                    |
| has been slow for `reset_after_s`      | REDUCED                            | yes                    |
| says that it is shutting down          | none                               | for _FINISH_S          |
| is down                                | none                               | no                     |
| is about to be stopped (`leaving`)     | LEAVING for LEAVING_S, then none   | as long as the route   |

Without the address, the host's own clients reach the other hosts. A leaving host does so too, to check that there is
one. If there is none, it announces the address again.

The route and the address have no lifetime, so they survive a crash or a restart of this process.
"""

import contextlib
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model.network import vip
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip import AnycastFile, VipHealth, VipReply, VipRequest, VipStatus

from kubefort_agent.vip import rerouted, tcp_table
from kubefort_agent.vip.announce import Announcements, RouteOwner
from kubefort_agent.vip.codec import format_address, pack_address
from kubefort_agent.vip.drain import hide_from_arp
from kubefort_agent.vip.health import Eligibility
from kubefort_agent.vip.machine import State
from kubefort_agent.vip.netlink import Kernel, on_loopback
from kubefort_agent.vip.realtime import IMMEDIATELY, Waits, file_stamp, log_info, log_warning, monotonic
from kubefort_agent.vip.report import Events
from kubefort_agent.vip.services.rules import NftRunner
from kubefort_agent.vip.status import StatusConnection, StatusServer

LEAVING_S = 2.5
"""The time for routers to prefer other hosts, and for open requests to end. The agent waits 3 s for a "move"."""

_RULES_FILE = "anycast.nft"
# How long a server that shuts down keeps the address after its route is withdrawn, to finish its open requests.
_FINISH_S = 2.0
# How long a leaving host waits for another host to answer at the address, before it announces the address again.
_OTHERS_ANSWER_S = 3.0
_DEFAULT_MOVE_HOLD_S = 30.0
_ACTIVATION_TIMEOUT_S = 0.1
_POLL_INTERVAL_S = 0.25
_REPAIR_INTERVAL_S = 2.0


class Anycast:
    """Announces the API's address according to the table above. Process calls it in the same way as Loop."""

    def __init__(self, path: Path, config: AnycastFile, run_dir: Path) -> None:
        now = monotonic()
        self._path = path
        self._file_stamp = file_stamp(path)
        self._config = config
        self._kernel = Kernel()
        self._announcements = Announcements(RouteOwner.API)
        self._rules = NftRunner(run_dir, _RULES_FILE, "open requests fail when the routers choose another host")
        self._status_server = StatusServer(run_dir / vip.SOCKET_PATH.name, self._handle_request)
        self._health = Eligibility()
        self._poll_at = IMMEDIATELY
        self._repair_at = IMMEDIATELY

        # Continue with what an earlier process has announced. A preference of None means withdrawn.
        inherited_routes = self._announcements.read()
        self._loopback_addresses = set(inherited_routes)
        self._preference = min(inherited_routes.values(), default=None)
        self._reduced = self._preference is Preference.REDUCED
        self._slow_since: float | None = None
        self._keep_address_until: float | None = None

        # Leaving: because the process stops, because the file says so, or for a "move" request.
        self._stopping = False
        self.done = False
        self._leaving_since: float | None = None
        self._move_until = 0.0
        self._waiting_clients: list[StatusConnection] = []

        # Checks the address through the routers, while this host has withdrawn it on request.
        self._other_hosts_check: Eligibility | None = None
        self._other_host_answered_at = 0.0
        self._is_last_host = False

        # For the status. The reason is None until the first step.
        self._events = Events()
        self._reason: str | None = None
        self._preference_since = now
        self._transitions = 0
        self._real_time_warnings: list[str] = []
        # By subject: "file", "kernel" or the name of an interface. None means that the problem is gone.
        self._warnings: dict[str, str | None] = {}

        self._health.configure(config.health, now)
        if inherited_routes:
            self._health.assume_up(now)

    def start(self, real_time_warnings: list[str]) -> None:
        self._real_time_warnings = real_time_warnings

    def stop(self, now: float, *, restart: bool) -> None:
        """Withdraw gracefully or, for a `restart`, leave everything to the next process. Call `close` when `done`."""
        self._stopping = True
        self.done = restart
        self._poll_at = now

    def close(self) -> None:
        self._rules.wait()
        self._status_server.close()
        self._kernel.close()

    def waits(self) -> Waits:
        """Return the descriptors to read and to write, and the times at which `step` is due."""
        waits = Waits(reads=self._status_server.filenos(), writes=[], deadlines=[self._poll_at])
        if (nft_fd := self._rules.fileno()) is not None:
            waits.reads.append(nft_fd)
        for check in (self._health, self._other_hosts_check):
            if check is None:
                continue
            waits.deadlines.append(check.deadline)
            check_fd = check.fileno()
            if check_fd is None:
                continue
            if check.wants_write:
                waits.writes.append(check_fd)
            else:
                waits.reads.append(check_fd)
        return waits

    def step(self, now: float, ready: set[int]) -> None:
        """Advance the health checks, decide how to announce the address, and apply that."""
        if self.done:
            return
        self._step_health_checks(now, ready)
        if now >= self._poll_at:
            self._poll_at = now + _POLL_INTERVAL_S
            if file_stamp(self._path) != self._file_stamp:
                self.reload(now)

        self._track_leaving(now)
        self._track_slowness(now)
        self._track_other_hosts(now)
        preference, reason = self._choose_preference(now)
        self._apply(now, preference, reason)
        self._rules.step(now)

        if not self._is_draining(now):
            while self._waiting_clients:
                client = self._waiting_clients.pop()
                client.reply(VipReply(ok=True, message=reason, status=self._status_document(now)))
        self._status_server.step(now, ready)
        if self._stopping and not self._loopback_addresses:
            self._finish_stopping(now)

    def reload(self, now: float) -> None:
        """Read the configuration file again. If it is invalid, keep the previous configuration."""
        self._file_stamp = file_stamp(self._path)
        self._warnings["file"] = None
        try:
            config = vip.load_any(self._path)
            if not isinstance(config, AnycastFile):
                raise InvalidInput(f"{self._path} is for a layer 2 virtual IP")
        except KubefortError as error:
            self._warn("file", f"cannot reload the configuration, keeping the previous one: {error.message}")
            return
        old_config = self._config
        self._config = config
        self._repair_at = now  # makes `_apply` update the kernel
        if config.health != old_config.health:
            self._health.configure(config.health, now)
        log_info("configuration reloaded")

    def _step_health_checks(self, now: float, ready: set[int]) -> None:
        # Look at both descriptors before either check closes its socket, whose number the other could get.
        local_ready = self._health.fileno() in ready
        other_hosts_ready = self._other_hosts_check is not None and self._other_hosts_check.fileno() in ready
        change = self._health.step(now, ready=local_ready)
        if change is not None:
            self._events.add("Healthy" if self._health.status().healthy else "Unhealthy", change)
        if self._other_hosts_check is not None:
            self._other_hosts_check.step(now, ready=other_hosts_ready)

    @property
    def _must_withdraw(self) -> bool:
        return self._stopping or self._config.leaving

    def _track_leaving(self, now: float) -> None:
        """Record since when this host has been leaving, to withdraw the address or for a "move" request."""
        is_leaving = self._must_withdraw or now < self._move_until
        if not is_leaving:
            self._leaving_since = None
        elif self._leaving_since is None:
            self._leaving_since = now
        if self._health.down:
            # The server has stopped, as the "move" request expected. Announce it normally when it is back.
            self._move_until = 0.0

    def _track_slowness(self, now: float) -> None:
        """Set `_reduced` when the server has been slow for long enough. Clear it when it is down or steady again."""
        if not self._health.slow:
            self._slow_since = None
        elif self._slow_since is None:
            self._slow_since = now
        # A new preference breaks open connections, so wait as long as a layer 2 holder does before such a move.
        tolerated_s = self._config.health.reset_after_s - self._config.health.move_after_s
        if self._slow_since is not None and now - self._slow_since >= tolerated_s:
            self._reduced = True
        elif self._health.down or self._health.is_steady(now):
            self._reduced = False

    def _track_other_hosts(self, now: float) -> None:
        """After a withdrawal on request, set `_is_last_host` if no other host answers at the address.

        That conclusion stays for as long as the file says `leaving`.
        """
        if not self._config.leaving:
            self._is_last_host = False
        # While the address is on the loopback interface, a check would reach only this host.
        should_check = self._config.leaving and not self._loopback_addresses and not self._is_last_host
        if not should_check:
            if self._other_hosts_check is not None:
                # Removing the settings closes the connection.
                self._other_hosts_check.configure(None, now)
            self._other_hosts_check = None
        elif self._other_hosts_check is None:
            # Start the check. From now on, the other hosts have _OTHERS_ANSWER_S to answer.
            self._other_hosts_check = Eligibility()
            self._other_host_answered_at = now
            self._other_hosts_check.configure(_health_check_through_routers(self._config), now)
        elif self._other_hosts_check.status().healthy:
            self._other_host_answered_at = now
        elif now - self._other_host_answered_at >= _OTHERS_ANSWER_S:
            self._is_last_host = True

    def _choose_preference(self, now: float) -> tuple[Preference | None, str]:
        """Return how to announce the address, or None to withdraw it, and the reason."""
        if self._health.down:
            return None, f"the API server is down: {self._health.status().reason}"
        if self._must_withdraw and not self._is_draining(now):
            if self._is_last_host and not self._stopping:
                return Preference.LEAVING, "no other host answers at the address"
            return None, "withdrawn on request"
        if self._leaving_since is not None:
            return Preference.LEAVING, "about to stop"
        if self._reduced:
            return Preference.REDUCED, "the API server is slow"
        return Preference.NORMAL, "the API server is healthy"

    def _is_draining(self, now: float) -> bool:
        """Return whether this host announces the address and started to leave less than LEAVING_S ago."""
        if self._preference is None or self._leaving_since is None:
            return False
        return now - self._leaving_since < LEAVING_S

    def _apply(self, now: float, preference: Preference | None, reason: str) -> None:
        """Record a decision (None: withdraw). Update the kernel if something has changed or a repair is due."""
        changed = preference != self._preference
        if changed:
            self._preference = preference
            self._preference_since = now
            self._transitions += 1
            # A server that is down but still answers is shutting down, and needs the address to finish its requests.
            is_shutting_down = preference is None and self._health.down and not self._health.is_unresponsive(now)
            self._keep_address_until = now + _FINISH_S if is_shutting_down else None
        is_first_decision = self._reason is None
        if changed or is_first_decision:
            self._events.add_state(State.BACKUP if preference is None else State.MASTER, reason)
        self._reason = reason

        must_remove_address = self._keep_address_until is not None and now >= self._keep_address_until
        if must_remove_address:
            self._keep_address_until = None
        if changed or must_remove_address or now >= self._repair_at:
            self._update_kernel(now)

    def _update_kernel(self, now: float) -> None:
        """Make the rules, addresses and routes match. An address is on the host for as long as it is announced."""
        self._repair_at = now + _REPAIR_INTERVAL_S
        self._rules.want(rerouted.ruleset(self._config), forwarded={})
        routes: dict[str, Preference] = {}
        if self._preference is not None:
            routes = {format_address(pack_address(address)): self._preference for address in self._config.addresses}
        try:
            for address in routes:
                self._add_address(address)
            self._announcements.write(routes, now)
            self._repair_at = min(self._repair_at, self._announcements.deadline)
            needs_address_to_finish_requests = self._keep_address_until is not None
            if not needs_address_to_finish_requests:
                # Include the configured addresses, because a killed process may have left one without a route.
                unannounced = self._loopback_addresses.union(self._config.addresses) - routes.keys()
                for address in unannounced:
                    remove_address(self._kernel, address)
                    self._loopback_addresses.discard(address)
            self._warnings["kernel"] = None
        except Unavailable as error:
            self._warn("kernel", f"cannot change the address or its route: {error.message}")

    def _add_address(self, address: str) -> None:
        """Add the address to the loopback interface, without letting the host answer ARP for it."""
        is_ipv4 = ":" not in address
        if is_ipv4:
            for interface in self._config.interfaces:
                try:
                    hide_from_arp(interface)
                    self._warnings[interface] = None
                except OSError as error:
                    self._warn(interface, f"cannot keep {interface} from answering ARP for {address}: {error.strerror}")
        if not on_loopback(address):
            self._kernel.add_to_loopback(address)
            self._kernel.wait_local(pack_address(address), _ACTIVATION_TIMEOUT_S)
        self._loopback_addresses.add(address)

    def _finish_stopping(self, now: float) -> None:
        self._apply(now, preference=None, reason="stopped")
        self._rules.run(rerouted.NO_RULES)
        self.done = True

    def _warn(self, subject: str, warning: str) -> None:
        if self._warnings.get(subject) != warning:
            log_warning(warning)
        self._warnings[subject] = warning

    def _handle_request(self, client: StatusConnection, request: VipRequest) -> VipReply | None:
        """Run a command from the status socket. For "leave" and "move", return None: `step` replies after the drain."""
        now = monotonic()
        if request.command == "status":
            return VipReply(ok=True, status=self._status_document(now))
        if request.command == "leave":
            self._stopping = True
        else:
            # The agent may be about to restart the API server. If it does, the health check withdraws the address.
            hold_s = _DEFAULT_MOVE_HOLD_S if request.hold_s is None else request.hold_s
            self._move_until = now + hold_s
        self._poll_at = now  # makes `step` due at once
        self._waiting_clients.append(client)
        return None

    def _status_document(self, now: float) -> VipStatus:
        announced = self._preference is not None and self._warnings.get("kernel") is None
        warnings = (*self._real_time_warnings, *self._warnings.values(), self._health.warning, self._rules.warning)
        preference_name = self._preference.name.lower() if self._preference and announced else ""
        return VipStatus(
            state="active" if announced else "backup",
            holder=announced,
            preference=preference_name,  # type: ignore[arg-type]
            reason=self._reason or "",
            since_s=round(now - self._preference_since, 3),
            interface="lo",
            addresses=self._config.addresses,
            transitions=self._transitions,
            health=self._health.status(),
            draining="serving" if self._is_draining(now) else "",
            real_time=not self._real_time_warnings,
            warnings=tuple(warning for warning in warnings if warning is not None),
            events=tuple(self._events.recent),
            # The remaining fields describe VRRP, which this mode does not use.
            vrid=0,
            version=0,
            priority=0,
            effective_priority=0,
            interval_ms=0,
            active="",
            sent=0,
            received=0,
            lost=0,
            rejected={},
            peers=(),
            auth_mode="off",
            auth_send_key_id=None,
        )


def clean(run_dir: Path) -> None:
    """Withdraw what a killed process has left announced, if anything. Raises Unavailable."""
    announcements = Announcements(RouteOwner.API)
    routes = announcements.read()
    if not routes:
        return
    with contextlib.closing(Kernel()) as kernel:
        for address in routes:
            remove_address(kernel, address)
    NftRunner(run_dir, _RULES_FILE).run(rerouted.NO_RULES)
    announcements.write({})


def remove_address(kernel: Kernel, address: str) -> None:
    """Reset the connections to the address and remove it. Afterwards, no reset could be sent."""
    if not on_loopback(address):
        return
    try:
        # The generator resets one connection in each step.
        for _ in tcp_table.reset(pack_address(address)):
            pass
    except OSError as error:
        log_warning(f"cannot reset the connections to {address}: {error.strerror}")
    kernel.remove_from_loopback(address)


def _health_check_through_routers(config: AnycastFile) -> VipHealth:
    """Return the settings of a health check that goes to the announced address, instead of to the local server."""
    url = urlsplit(config.health.url)
    address = config.addresses[0]
    url = url._replace(netloc=f"[{address}]:{url.port}" if ":" in address else f"{address}:{url.port}")
    return msgspec.structs.replace(config.health, url=url.geturl(), server_name="kubernetes", etcd=None)
