"""The part of the event loop that holds the API's virtual IP: packets, timers, netlink, health checks and status."""

from __future__ import annotations

import contextlib
from pathlib import Path

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.network import vip
from kubefort.model.network.vip import VipFile, VipReply, VipRequest, VipStatus

from kubefort_agent.vip import codec, realtime
from kubefort_agent.vip.arp import ConflictDetector
from kubefort_agent.vip.connections import RouterConnections
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.group import REJOIN_FIELDS, Group
from kubefort_agent.vip.health import Eligibility
from kubefort_agent.vip.machine import (
    Action,
    AnnounceVip,
    Claim,
    Prepare,
    ReleaseVip,
    Send,
    State,
    StateMachine,
    settings,
)
from kubefort_agent.vip.netlink import AddressRemoved, Kernel, LinkEvent, NetworkLink
from kubefort_agent.vip.ownership import Ownership
from kubefort_agent.vip.realtime import file_stamp, log, monotonic
from kubefort_agent.vip.report import Counters, Events, document
from kubefort_agent.vip.sequence_store import SequenceStore
from kubefort_agent.vip.sockets import VrrpSockets
from kubefort_agent.vip.status import StatusConnection, StatusServer

_PACKET_BATCH = 256
# Enough to empty a full receive buffer, plus the packets that arrive while it is read.
_ALL_PACKETS = 2048
_RETRY_S = 0.5
_EARLY_RENEWAL_S = 0.05
_POLL_INTERVAL_S = 1.0


class Loop:
    """Runs one virtual router for Process. Raises InvalidInput if the configuration file is invalid at startup."""

    def __init__(self, path: Path, run_dir: Path, state_dir: Path) -> None:
        self._path = path
        self._config = vip.load(path)
        self._sequences = SequenceStore(run_dir, state_dir)
        self._kernel = Kernel()
        self._group = Group(self._config)
        self._sequences.restore(self._group.sequence, self._group.verifier)
        self._machine = StateMachine(settings(self._config), healthy=self._config.health is None)
        self._sockets: VrrpSockets | None = None
        self._ownership: Ownership | None = None
        self._drain = ConnectionDrain(self._kernel, self._config)
        self._connections = RouterConnections(
            self._config, self._drain, lambda: self._sequences.next(self._group.sequence)
        )
        self._detector: ConflictDetector | None = None
        self._links: dict[int, str] = {}
        self._eligibility = Eligibility()
        self._status = StatusServer(run_dir / "vip.sock", self._command)
        self._move_client: StatusConnection | None = None
        self._events = Events()
        self._warnings: list[str] = []
        self._denied: list[str] = []
        self._counters = Counters(monotonic())
        self._retry_at: float | None = 0.0
        self._file_stamp = file_stamp(self._path)
        self._poll_at: float = 0.0
        self._eligibility.configure(self._config.health, monotonic())

    def start(self, denied: list[str]) -> None:
        """Prepare for the first `step`. `denied` are the real-time features that the process did not get."""
        self._denied = denied
        self._sequences.save(monotonic(), self._group.sequence, self._group.verifier)
        self._drain.clean()
        self._drain.resume(monotonic(), self._config.interface)

    def stop(self, now: float) -> None:
        """Start to hand the VIP over. Call `close` when `done`."""
        self._perform(now, self._machine.shutdown(now))

    @property
    def done(self) -> bool:
        return self._machine.stopping and self._machine.state is State.INITIALIZE

    def close(self) -> None:
        self._leave("stopped")
        self._status.close()
        self._kernel.close()

    def ignore(self, vrid: int) -> None:
        """Do not report the advertisements for Service addresses as those of a foreign router."""
        self._group.ignored_vrid = vrid

    def step(self, now: float, ready: set[int]) -> None:
        # Reap first: an advertisement can start another child process, whose descriptor gets the same number.
        if exited := self._drain.fileno() in ready:
            self._drain.finish()
        # Always read packets before the timer fires: those that arrived while this process was not scheduled count.
        due = self._machine.deadline is not None and now >= self._machine.deadline
        if self._sockets is not None and (due or self._sockets.fileno() in ready):
            self._read_packets(now, _ALL_PACKETS if due else _PACKET_BATCH)
        if self._detector is not None and self._detector.fileno() in ready:
            self._detector.read()
        if exited and self._drain.fileno() < 0:
            self._perform(now, self._machine.prepared(now))
        self._on_machine_timer(now)
        if self._ownership is not None and self._ownership.fileno() in ready:
            self._on_renewed(now)
        if self._kernel.fileno() in ready:
            self._on_kernel_events(now)
        self._on_other_timers(now)
        self._check_health(now, ready)
        self._status.step(now, ready)

    def waits(self) -> tuple[list[int], list[int], list[float | None]]:
        """Return the descriptors to read and to write, and the times at which `step` is due."""
        reads = [self._kernel.fileno(), *self._status.filenos()]
        writes: list[int] = []
        reads += [each.fileno() for each in (self._sockets, self._ownership, self._detector) if each is not None]
        if self._drain.fileno() >= 0:
            reads.append(self._drain.fileno())
        if self._eligibility.fileno() >= 0:
            (writes if self._eligibility.wants_write else reads).append(self._eligibility.fileno())
        times = [
            self._machine.deadline,
            self._ownership.deadline if self._ownership else None,
            self._eligibility.deadline,
            self._drain.deadline,
            self._connections.deadline,
            self._retry_at,
            self._poll_at,
            self._sequences.deadline,
        ]
        return reads, writes, times

    def _read_packets(self, now: float, limit: int) -> None:
        assert self._sockets is not None
        # A holder forwards to one host only. If it already does, only that host can take over without harm.
        harmless = self._drain.can_forward and (self._drain.serves(now) or not self._connections.holder_forwards)
        self._machine.takeover_delay = self._eligibility.takeover_delay(
            now, harmless=harmless, returning=self._drain.open_ended
        )
        for packet in self._sockets.receive(limit):
            received = self._group.receive(packet, now)
            if received is not None:
                self._stop_detecting()
                heard = (received.source, received.priority, received.interval, received.offer)
                self._perform(now, self._machine.receive(now, *heard), contested=received.priority > 0)
                if received.priority:
                    self._connections.advertised(now, received.source)
            if self._sockets is None:
                return

    def _on_machine_timer(self, now: float) -> None:
        if self._machine.deadline is not None and now >= self._machine.deadline:
            late = now - self._machine.deadline
            self._counters.worst_late = max(self._counters.worst_late, late)
            if self._detector is not None and self._detector.conflict:
                self._machine.address_conflict(now, self._detector.conflict)
                self._detector.probe()
                self._perform(now, [])
                return
            self._stop_detecting()
            self._perform(now, self._machine.timer(now))
            if self._ownership is not None:
                # Renew a little early while the process is awake, to save a wakeup.
                self._ownership.timer(now, early=min(_EARLY_RENEWAL_S, self._config.interval_ms / 2000))

    def _stop_detecting(self) -> None:
        if self._detector is not None:
            self._detector.close()
            self._detector = None

    def _on_kernel_events(self, now: float) -> None:
        for event in self._kernel.events():
            if isinstance(event, LinkEvent) and event.index in self._links:
                if event.link is None or not event.link.up:
                    self._leave_and_retry(now, f"{self._links[event.index]} is down")
            elif isinstance(event, AddressRemoved) and event.index in self._links:
                self._on_address_removed(now, event)

    def _on_renewed(self, now: float) -> None:
        assert self._ownership is not None
        try:
            self._ownership.renewed()
        except Unavailable as error:
            self._leave_and_retry(now, error.message)

    def _on_address_removed(self, now: float, event: AddressRemoved) -> None:
        if event.address == self._group.source:
            self._leave_and_retry(now, f"the source address {self._config.source} was removed")
        elif self._ownership is not None:
            try:
                if self._ownership.restore(now, event.index, event.address):
                    self._events.add(
                        "AddressRestored", f"{codec.text(event.address)} was removed, restored and announced it"
                    )
            except Unavailable as error:
                self._leave_and_retry(now, error.message)

    def _on_other_timers(self, now: float) -> None:
        if self._ownership is not None:
            self._ownership.timer(now)
        self._drain.timer(now)
        self._end_useless_drain(now)
        self._connections.timer(now)
        if self._retry_at is not None and now >= self._retry_at:
            self._join_group(now)
        if now >= self._poll_at:
            self._poll_at = now + _POLL_INTERVAL_S
            if self._sockets is not None:
                self._group.count_rejected(self._sockets.rejected(_PACKET_BATCH), self._sockets.overflowed(), now)
            self._sequences.reap()
            if file_stamp(self._path) != self._file_stamp:
                self.reload(now)
        if now >= self._sequences.deadline:
            self._sequences.save(now, self._group.sequence, self._group.verifier)

    def _end_useless_drain(self, now: float) -> None:
        """Stop forwarding after a cancelled takeover. Stop serving if the holder answers and this host does not."""
        machine = self._machine
        health = self._config.health
        if machine.state is not State.BACKUP or machine.preparing:
            return
        if not self._drain.serves(now):
            self._drain.stop_forwarding()
        elif self._drain.open_ended and health is not None and self._eligibility.hopeless(now):
            holder_is_better = self._eligibility.down or now - machine.unhealthy_master_at >= health.move_after_s
            if holder_is_better:
                self._connections.end_drain()
                reason = self._eligibility.status().reason
                self._events.add("Unhealthy", f"reset the open connections to this host's server: {reason}")
        elif self._eligibility.down:
            # While this host has the address, its own clients, such as kube-proxy, reach only its own server.
            self._connections.end_finished_drain(now)

    def _join_group(self, now: float) -> None:
        """Open the sockets and start as a backup. Retry later if the interface or the source address is missing."""
        self._retry_at = now + _RETRY_S
        config = self._config
        try:
            link, vrrp = self._usable(config.interface), self._usable(config.vrrp_interface or config.interface)
            if link is None or vrrp is None:
                return
            self._sockets = self._open(vrrp)
            self._ownership = Ownership(self._kernel, config, link)
            # Remove addresses that a killed process left behind.
            self._ownership.release()
            # Detect conflicts only before the first claim. After that, any host with the VIP is a member of the group.
            self._detector = ConflictDetector(link.name, link.mac, self._group.addresses)
            self._detector.probe()
        except (OSError, Unavailable) as error:
            why = error.message if isinstance(error, Unavailable) else error.strerror
            self._leave(self._machine.reason)
            self._report_waiting(f"cannot use {config.source} on {config.interface} ({why})")
            return
        self._links = {link.index: link.name, vrrp.index: vrrp.name}
        self._retry_at = None
        self._perform(now, self._machine.startup(now))

    def _open(self, vrrp: NetworkLink) -> VrrpSockets:
        only = None if self._config.other_vrids else self._config.vrid
        return VrrpSockets(vrrp.name, vrrp.index, self._group.source, only)

    def _keep_holding(self, now: float, old: VipFile) -> bool:
        """Apply REJOIN_FIELDS on the master, without a gap for the addresses that stay. Return False if it cannot."""
        config = self._config
        before = self._ownership
        same = (old.source, old.version, old.routes) == (config.source, config.version, config.routes)
        if before is None or not before.held or not same or not set(old.addresses) & set(config.addresses):
            return False
        with contextlib.ExitStack() as opened:
            try:
                link, vrrp = self._usable(config.interface), self._usable(config.vrrp_interface or config.interface)
                if link is None or vrrp is None or self._sockets is None:
                    return False
                sockets = opened.enter_context(contextlib.closing(self._open(vrrp)))
                ownership = opened.enter_context(contextlib.closing(Ownership(self._kernel, config, link)))
                ownership.claim(now)
            except (OSError, Unavailable):
                return False
            opened.pop_all()
        self._connections.dropping(set(map(codec.pack, (*config.addresses, *config.extra_addresses))))
        self._connections.close()
        self._connections.claimed(now)
        self._drain.configure(config)
        before.close_for(ownership)
        self._sockets.close()
        self._sockets = sockets
        self._ownership = ownership
        self._links = {link.index: link.name, vrrp.index: vrrp.name}
        return True

    def _usable(self, name: str) -> NetworkLink | None:
        link = self._kernel.link(name)
        if link is None or not link.up:
            self._report_waiting(f"{name} {'does not exist' if link is None else 'is down'}")
        return link if link is not None and link.up else None

    def _report_waiting(self, what: str) -> None:
        """Report why the router cannot join the group, unless this reason has been reported already."""
        if self._machine.reason != f"waiting: {what}":
            self._machine.reason = f"waiting: {what}"
            self._events.add("Waiting", self._machine.reason)

    def _leave_and_retry(self, now: float, reason: str) -> None:
        self._perform(now, self._machine.leave(reason))
        self._leave(reason)
        self._retry_at = now + _RETRY_S

    def _leave(self, reason: str) -> None:
        if self._ownership is not None:
            self._ownership.close()
        if self._sockets is not None:
            self._sockets.close()
        self._stop_detecting()
        self._connections.close()
        self._sockets = None
        self._ownership = None
        self._machine.reason = reason

    def _perform(self, now: float, actions: list[Action], contested: bool = False) -> None:
        """Carry out the actions. `contested` means that they answer an advertisement of another holder."""
        for action in actions:
            if isinstance(action, Send):
                self._send(action)
            elif self._ownership is None:
                continue
            elif isinstance(action, Prepare):
                if not self._drain.prepare(now, self._config.interface, action.source):
                    self._perform(now, self._machine.prepared(now))
                    return
            elif isinstance(action, Claim):
                try:
                    self._stop_detecting()
                    if not self._machine.predecessor:
                        self._drain.stop_forwarding()
                    # Keep the address on the loopback interface until it is on the other, or packets would be lost.
                    self._ownership.claim(now)
                    self._drain.stop_serving()
                    self._connections.claimed(now)
                    self._machine.postpone(monotonic() - now)
                except Unavailable as error:
                    self._leave_and_retry(now, f"cannot add the VIP: {error.message}")
                    return
            elif isinstance(action, AnnounceVip):
                self._ownership.announce(now)
                self._connections.contested(now)
            elif isinstance(action, ReleaseVip):
                self._connections.released(reset=contested and not action.drain)
                if action.drain:
                    open_ended = (self._machine.slow or self._machine.relieved) and not self._machine.stopping
                    self._drain.serve(now, self._config.interface, open_ended)
                else:
                    self._drain.stop_forwarding()
                self._ownership.release()
        if self._events.add_state(self._machine.state, self._machine.reason):
            self._counters.since = now
        if self._move_client is not None and not self._machine.handing_over:
            moved = self._machine.state is not State.MASTER
            self._move_client.reply(VipReply(ok=moved, message=self._machine.reason, status=self._document(now)))
            self._move_client = None

    def _send(self, action: Send) -> None:
        if self._sockets is None:
            return
        advertisement, trailer = self._group.next_advertisement(action.priority, action.offer)
        if trailer:
            self._sequences.record(self._group.sequence)
        all_peers = sorted(self._group.peers) or [self._sockets.group]
        receivers = all_peers if action.to is None else [action.to]
        for receiver in receivers:
            try:
                self._sockets.send(codec.encode(advertisement, self._group.source, receiver, trailer), receiver)
                self._counters.sent += 1
            except OSError:
                self._counters.send_errors += 1

    def reload(self, now: float) -> None:
        self._file_stamp = file_stamp(self._path)
        self._warnings = []
        try:
            config = vip.load(self._path)
        except KubefortError as error:
            self._warnings = [f"cannot reload the configuration, keeping the previous one: {error.message}"]
            log(4, self._warnings[0])
            return
        old = self._config
        self._config = config
        rejoin = any(getattr(old, name) != getattr(config, name) for name in REJOIN_FIELDS)
        if rejoin and not self._keep_holding(now, old):
            if self._machine.state is State.MASTER:
                self._send(Send(0))
            self._perform(now, self._machine.leave("configuration changed, rejoining the group"))
            self._leave("configuration changed")
            self._retry_at = now
            self._drain.clean()
            self._drain = ConnectionDrain(self._kernel, config)
        self._group.configure(config)
        self._connections.configure(config, self._drain)
        self._perform(now, self._machine.reconfigure(now, settings(config)))
        if config.health != old.health:
            self._eligibility.configure(config.health, now)
            self._perform(now, self._machine.health(now, not self._eligibility.down, self._eligibility.slow))
        log(6, "configuration reloaded")

    def _check_health(self, now: float, ready: set[int]) -> None:
        was_down = self._eligibility.down
        message = self._eligibility.step(now, self._eligibility.fileno() in ready)
        if message:
            self._events.add("Healthy" if self._eligibility.status().healthy else "Unhealthy", message)
            self._perform(now, self._machine.health(now, not self._eligibility.down, self._eligibility.slow))
            # Dropping the pages takes 8 ms. A host with a slow server may also be slow to read them back.
            if self._config.interval_ms >= 100 and was_down and not self._eligibility.down:
                # The TLS connection is kept alive, so the handshake code is not needed again soon.
                realtime.drop_file_pages()

    def _command(self, client: StatusConnection, request: VipRequest) -> VipReply | None:
        now = monotonic()
        machine = self._machine
        config = self._config
        if request.command == "status":
            return VipReply(ok=True, status=self._document(now))
        if request.command == "leave":
            machine.stopping = True
            self._perform(now, machine.leave("the virtual IP was removed"), contested=True)
            self._drain.clean()
            return VipReply(ok=True, message="left the group")
        if machine.state is not State.MASTER:
            return VipReply(ok=False, message="this host does not hold the VIP", status=self._document(now))
        if self._move_client is not None:
            return VipReply(ok=False, message="a move is already in progress")
        to = codec.pack(request.to) if request.to else None
        if to is not None and len(to) != len(self._group.source):
            return VipReply(ok=False, message=f"{request.to} is not in the same address family as {config.source}")
        self._move_client = client
        self._perform(now, machine.move(now, to))
        return None

    def _document(self, now: float) -> VipStatus:
        return document(
            now,
            self._config,
            self._machine,
            self._group,
            self._counters,
            holder=self._ownership is not None and self._ownership.held,
            eligibility=self._eligibility,
            drain=self._drain,
            connections=self._connections,
            denied=self._denied,
            warnings=self._warnings,
            events=self._events.recent,
        )
