"""The part of the event loop that holds the API's virtual IP: packets, timers, netlink, health checks and status."""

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
    LEAVING_PRIORITY,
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
from kubefort_agent.vip.netlink import AddressRemoved, Kernel, NetworkLink
from kubefort_agent.vip.ownership import Ownership
from kubefort_agent.vip.realtime import IMMEDIATELY, Waits, file_stamp, log_info, log_warning, monotonic
from kubefort_agent.vip.report import Counters, Events, status_document
from kubefort_agent.vip.sequence_store import SequenceStore
from kubefort_agent.vip.sockets import VrrpSockets
from kubefort_agent.vip.status import StatusConnection, StatusServer

_PACKET_BATCH = 256
# Enough to empty a full receive buffer, plus the packets that arrive while it is read.
_ALL_PACKETS = 2048
_RETRY_S = 0.5
_EARLY_RENEWAL_S = 0.05
_POLL_INTERVAL_S = 1.0
# Dropping the file pages takes 8 ms, which would delay advertisements with a shorter interval too much.
_MIN_INTERVAL_TO_DROP_PAGES_MS = 100


class Loop:
    """Runs one virtual router: feeds events to its state machine, and performs the actions that the machine returns.

    Process calls `step` whenever something in `waits` is ready. Raises InvalidInput if the configuration file is
    invalid at startup.
    """

    def __init__(self, path: Path, run_dir: Path, state_dir: Path) -> None:
        self._path = path
        self._config = vip.load(path)
        self._sequence_store = SequenceStore(run_dir, state_dir)
        self._kernel = Kernel()
        self._group = Group(self._config)
        self._sequence_store.restore(self._group.sequence, self._group.verifier)
        # With a health check, the server counts as down until the first check has passed.
        self._machine = StateMachine(settings(self._config), healthy=self._config.health is None)
        self._drain = ConnectionDrain(self._kernel, self._config)
        self._connections = RouterConnections(self._config, self._drain, self._next_sequence_number)
        self._eligibility = Eligibility()

        # These are None while the router is not in the group. The detector is also None once a master is known.
        self._sockets: VrrpSockets | None = None
        self._ownership: Ownership | None = None
        self._conflict_detector: ConflictDetector | None = None
        self._link_names: dict[int, str] = {}
        # When to try to join the group, or None while the router is in it.
        self._join_at: float | None = IMMEDIATELY

        self._status_server = StatusServer(run_dir / "vip.sock", self._handle_request)
        # The client of a "move" request, which gets its reply when the handover ends.
        self._move_client: StatusConnection | None = None
        self._events = Events()
        self._reload_warning: str | None = None
        self._real_time_warnings: list[str] = []
        self._counters = Counters(state_since=monotonic())

        self._file_stamp = file_stamp(self._path)
        self._poll_at = IMMEDIATELY
        self._eligibility.configure(self._config.health, monotonic())

    def start(self, real_time_warnings: list[str]) -> None:
        """Prepare for the first `step`. The warnings name the real-time features that the process did not get."""
        self._real_time_warnings = real_time_warnings
        self._sequence_store.save(monotonic(), self._group.sequence, self._group.verifier)
        self._drain.clean()
        self._drain.resume(monotonic(), self._config.interface)

    def stop(self, now: float) -> None:
        """Start to hand the VIP over. Call `close` when `done`."""
        self._perform(now, self._machine.shutdown(now))

    @property
    def done(self) -> bool:
        return self._machine.stopping and self._machine.state is State.INITIALIZE

    def close(self) -> None:
        self._close_group_resources("stopped")
        self._status_server.close()
        self._kernel.close()

    def ignore_vrid(self, vrid: int) -> None:
        """Do not report the advertisements for Service addresses as those of a foreign router."""
        self._group.ignored_vrid = vrid

    def waits(self) -> Waits:
        """Return the descriptors to read and to write, and the times at which `step` is due."""
        reads = [self._kernel.fileno(), *self._status_server.filenos()]
        writes: list[int] = []
        for reader in (self._sockets, self._ownership, self._conflict_detector):
            if reader is not None:
                reads.append(reader.fileno())
        if (nft_fd := self._drain.fileno()) is not None:
            reads.append(nft_fd)
        if (health_check_fd := self._eligibility.fileno()) is not None:
            if self._eligibility.wants_write:
                writes.append(health_check_fd)
            else:
                reads.append(health_check_fd)
        deadlines = [
            self._machine.deadline,
            self._ownership.deadline if self._ownership else None,
            self._eligibility.deadline,
            self._drain.deadline,
            self._connections.deadline,
            self._join_at,
            self._poll_at,
            self._sequence_store.deadline,
        ]
        return Waits(reads, writes, deadlines)

    def step(self, now: float, ready: set[int]) -> None:
        """Handle the descriptors that are `ready` and the timers that are due."""
        # Before a planned takeover, a child process (nft) installs the rules that forward the old master's connections.
        # Reap it first: an advertisement can start another one, whose descriptor gets the same number.
        nft_exited = self._drain.fileno() in ready
        if nft_exited:
            self._drain.reap_nft()

        # Always read packets before the timer fires: those that arrived while this process was not scheduled count.
        timer_is_due = self._machine.deadline is not None and now >= self._machine.deadline
        if timer_is_due:
            self._read_packets(now, _ALL_PACKETS)
        elif self._sockets is not None and self._sockets.fileno() in ready:
            self._read_packets(now, _PACKET_BATCH)
        if self._conflict_detector is not None and self._conflict_detector.fileno() in ready:
            self._conflict_detector.read()

        # If one of the packets has started nft again, a takeover must wait for that run.
        nft_runs_again = self._drain.fileno() is not None
        if nft_exited and not nft_runs_again:
            self._perform(now, self._machine.prepared(now))
        self._on_machine_timer(now)

        if self._ownership is not None and self._ownership.fileno() in ready:
            self._on_renewal_finished(now, self._ownership)
        if self._kernel.fileno() in ready:
            self._on_kernel_events(now)
        self._on_other_timers(now)
        self._check_health(now, ready)
        self._status_server.step(now, ready)

    # The events.

    def _read_packets(self, now: float, limit: int) -> None:
        """Pass up to `limit` received advertisements to the state machine."""
        if self._sockets is None:
            return
        self._update_takeover_delay(now)
        for packet in self._sockets.receive(limit):
            advertisement = self._group.receive(packet, now)
            if advertisement is None:
                continue
            self._stop_conflict_detection()
            actions = self._machine.receive(
                now, advertisement.source, advertisement.priority, advertisement.interval, offer=advertisement.offer
            )
            sender_holds_vip = advertisement.priority != LEAVING_PRIORITY
            self._perform(now, actions, reset_connections=sender_holds_vip)
            if sender_holds_vip:
                self._connections.on_advertisement(now, advertisement.source)
            if self._sockets is None:
                # An action has failed, and the router has left the group.
                return

    def _update_takeover_delay(self, now: float) -> None:
        """Tell the state machine how soon this host may take over from a master whose server is slow."""
        # A holder forwards to one host only. If it already does, only that host can take over without harm.
        breaks_forwarding = self._connections.holder_forwards and not self._drain.serves(now)
        harmless = self._drain.can_forward and not breaks_forwarding
        self._machine.takeover_delay = self._eligibility.takeover_delay(
            now, harmless=harmless, returning=self._drain.open_ended
        )

    def _on_machine_timer(self, now: float) -> None:
        """Fire the state machine's timer if it is due, unless a host outside the group uses the VIP."""
        if self._machine.deadline is None or now < self._machine.deadline:
            return
        late_s = now - self._machine.deadline
        self._counters.worst_late_s = max(self._counters.worst_late_s, late_s)

        if self._conflict_detector is not None and self._conflict_detector.conflict is not None:
            self._machine.address_conflict(now, self._conflict_detector.conflict)
            self._conflict_detector.probe()
            self._report_state(now)
            return

        self._stop_conflict_detection()
        self._perform(now, self._machine.timer(now))
        if self._ownership is not None:
            # Renew a little early while the process is awake, to save a wakeup.
            interval_s = self._config.interval_ms / 1000
            self._ownership.timer(now, early_s=min(_EARLY_RENEWAL_S, interval_s / 2))

    def _stop_conflict_detection(self) -> None:
        if self._conflict_detector is not None:
            self._conflict_detector.close()
            self._conflict_detector = None

    def _on_kernel_events(self, now: float) -> None:
        for event in self._kernel.events():
            if event.index not in self._link_names:
                continue
            if isinstance(event, AddressRemoved):
                self._on_address_removed(now, event)
            elif event.link is None or not event.link.up:
                self._leave_and_retry(now, f"{self._link_names[event.index]} is down")

    def _on_renewal_finished(self, now: float, ownership: Ownership) -> None:
        try:
            ownership.finish_renewal()
        except Unavailable as error:
            self._leave_and_retry(now, error.message)

    def _on_address_removed(self, now: float, event: AddressRemoved) -> None:
        """Leave the group if the router's source address is gone. Restore the address if it is a held VIP."""
        if event.address == self._group.source:
            self._leave_and_retry(now, f"the source address {self._config.source} was removed")
            return
        if self._ownership is None or not self._ownership.holds(event.index, event.address):
            return
        try:
            self._ownership.restore(now)
        except Unavailable as error:
            self._leave_and_retry(now, error.message)
            return
        self._events.add(
            "AddressRestored", f"{codec.format_address(event.address)} was removed, restored and announced it"
        )

    def _on_other_timers(self, now: float) -> None:
        """Run all timers that are due, except those of the state machine and of the health check."""
        if self._ownership is not None:
            self._ownership.timer(now)
        self._drain.timer(now)
        self._end_useless_drain(now)
        self._connections.timer(now)
        if self._join_at is not None and now >= self._join_at and not self._machine.stopping:
            self._join_group(now)
        if now >= self._poll_at:
            self._poll(now)
        if now >= self._sequence_store.deadline:
            self._sequence_store.save(now, self._group.sequence, self._group.verifier)

    def _poll(self, now: float) -> None:
        """Check what does not wake the event loop: rejected packets, a child process and the configuration file."""
        self._poll_at = now + _POLL_INTERVAL_S
        if self._sockets is not None:
            packets = self._sockets.receive_rejected(_PACKET_BATCH)
            self._group.count_rejected(packets, self._sockets.take_overflow_count(), now)
        self._sequence_store.reap()
        if file_stamp(self._path) != self._file_stamp:
            self.reload(now)

    def _end_useless_drain(self, now: float) -> None:
        """On a backup, stop forwarding or serving drained connections if that no longer helps their clients.

        In a drain, the former holder keeps serving its open connections, and the new holder forwards their
        packets to it. An open-ended drain follows a move away from a slow server, and has no time limit.
        """
        if self._machine.state is not State.BACKUP or self._machine.preparing:
            return
        if not self._drain.serves(now):
            # Any forwarding rules are left over, for example from a cancelled takeover.
            self._drain.stop_forwarding()
            return

        health_settings = self._config.health
        if self._drain.open_ended and health_settings is not None and self._eligibility.is_unresponsive(now):
            # A reset helps only if the clients then reach a better server on the holder.
            holder_healthy_for_s = now - self._machine.unhealthy_master_at
            if self._eligibility.down or holder_healthy_for_s >= health_settings.move_after_s:
                self._connections.end_drain()
                reason = self._eligibility.status().reason
                self._events.add("Unhealthy", f"reset the open connections to this host's server: {reason}")
        elif self._eligibility.down:
            # While this host has the address, its own clients, such as kube-proxy, reach only its own server.
            self._connections.end_drain_if_idle(now)

    def _check_health(self, now: float, ready: set[int]) -> None:
        """Advance the health check, and tell the state machine if the server's health has changed."""
        was_down = self._eligibility.down
        change = self._eligibility.step(now, ready=self._eligibility.fileno() in ready)
        if change is None:
            return
        self._events.add("Healthy" if self._eligibility.status().healthy else "Unhealthy", change)
        self._apply_health(now)

        # Do not drop pages when a slow server recovers: its host may also be slow to read them back.
        came_up = was_down and not self._eligibility.down
        if came_up and self._config.interval_ms >= _MIN_INTERVAL_TO_DROP_PAGES_MS:
            # The TLS connection is kept alive, so the handshake code is not needed again soon.
            realtime.drop_file_pages()

    def _apply_health(self, now: float) -> None:
        actions = self._machine.set_health(now, healthy=not self._eligibility.down, slow=self._eligibility.slow)
        self._perform(now, actions)

    # The actions.

    def _perform(self, now: float, actions: list[Action], *, reset_connections: bool = False) -> None:
        """Carry out the state machine's actions, and report its state.

        With `reset_connections`, a release of the VIP without a drain also resets this host's connections. Set it only
        if they cannot continue, for example because another router holds the VIP.
        """
        for action in actions:
            if isinstance(action, Send):
                self._send(action)
            elif self._ownership is None:
                # The other actions concern the interface, which the router does not use outside the group.
                continue
            elif isinstance(action, Prepare):
                nft_started = self._drain.start_forwarding(now, self._config.interface, action.source)
                if not nft_started:
                    # There is nothing to wait for, so take over without forwarding.
                    self._perform(now, self._machine.prepared(now))
                    return
            elif isinstance(action, Claim):
                try:
                    self._claim_vip(now, self._ownership)
                except Unavailable as error:
                    self._leave_and_retry(now, f"cannot add the VIP: {error.message}")
                    return
            elif isinstance(action, AnnounceVip):
                self._ownership.announce(now)
                self._connections.on_contested(now)
            elif isinstance(action, ReleaseVip):
                self._connections.on_release(reset=reset_connections and not action.drain)
                self._release_vip(now, self._ownership, drain=action.drain)
        self._report_state(now)

    def _send(self, action: Send) -> None:
        """Send an advertisement to the router that the action names, or else to all routers."""
        if self._sockets is None:
            return
        advertisement, trailer = self._group.next_advertisement(action.priority, offer=action.offer)
        if trailer:
            # Signing has used up a sequence number.
            self._sequence_store.record(self._group.sequence)

        if action.to is not None:
            receivers = [action.to]
        elif self._group.peers:
            receivers = sorted(self._group.peers)
        else:
            receivers = [self._sockets.multicast_group]
        for receiver in receivers:
            try:
                self._sockets.send(codec.encode(advertisement, self._group.source, receiver, trailer), receiver)
                self._counters.sent += 1
            except OSError:
                self._counters.send_errors += 1

    def _claim_vip(self, now: float, ownership: Ownership) -> None:
        """Add the VIP to the interface and announce it. Raises Unavailable if the kernel rejects it."""
        self._stop_conflict_detection()
        if self._machine.predecessor is None:
            # No live master has connections that this host must forward.
            self._drain.stop_forwarding()
        # Keep the address on the loopback interface until it is on the other, or packets would be lost.
        ownership.claim(now)
        self._drain.stop_serving()
        self._connections.on_claimed(now)
        self._machine.postpone(monotonic() - now)

    def _release_vip(self, now: float, ownership: Ownership, *, drain: bool) -> None:
        """Remove the VIP from the interface. With `drain`, keep serving the open connections."""
        if drain:
            # A slow server may recover, so it may keep its connections for as long as they last.
            moved_for_slow_server = self._machine.slow or self._machine.relieved
            open_ended = moved_for_slow_server and not self._machine.stopping
            self._drain.serve(now, self._config.interface, open_ended=open_ended)
        else:
            self._drain.stop_forwarding()
        ownership.release()

    def _next_sequence_number(self) -> int:
        return self._sequence_store.next(self._group.sequence)

    # Joining and leaving the group.

    def _join_group(self, now: float) -> None:
        """Open the sockets and start as a backup. Retry later if the interface or the source address is missing."""
        # Schedule the retry first. Only success cancels it, at the end of this method.
        self._join_at = now + _RETRY_S
        config = self._config
        try:
            vip_link = self._find_link_or_report(config.interface)
            vrrp_link = self._find_link_or_report(config.vrrp_interface or config.interface)
            if vip_link is None or vrrp_link is None:
                return
            self._sockets = self._open_sockets(vrrp_link)
            self._ownership = Ownership(self._kernel, config, vip_link)
            # Remove addresses that a killed process left behind.
            self._ownership.release()
            # Detect conflicts only before the first claim. After that, any host with the VIP is a member of the group.
            self._conflict_detector = ConflictDetector(vip_link.name, vip_link.mac, self._group.addresses)
            self._conflict_detector.probe()
        except (OSError, Unavailable) as error:
            cause = error.message if isinstance(error, Unavailable) else error.strerror
            self._close_group_resources(self._machine.reason)
            self._report_waiting(f"cannot use {config.source} on {config.interface} ({cause})")
            return
        self._link_names = {vip_link.index: vip_link.name, vrrp_link.index: vrrp_link.name}
        self._join_at = None
        self._perform(now, self._machine.startup(now))

    def _find_link_or_report(self, name: str) -> NetworkLink | None:
        """Return the interface if it is up. Otherwise, report that the router waits for it, and return None."""
        link = self._kernel.link(name)
        if link is None:
            self._report_waiting(f"{name} does not exist")
            return None
        if not link.up:
            self._report_waiting(f"{name} is down")
            return None
        return link

    def _open_sockets(self, link: NetworkLink) -> VrrpSockets:
        # The socket filter accepts a single VRID, so do without it while the group changes its VRID.
        only_vrid = None if self._config.other_vrids else self._config.vrid
        return VrrpSockets(link.name, link.index, self._group.source, only_vrid)

    def _leave_and_retry(self, now: float, reason: str) -> None:
        self._perform(now, self._machine.leave(reason))
        self._close_group_resources(reason)
        self._join_at = now + _RETRY_S

    def _close_group_resources(self, reason: str) -> None:
        """Remove the VIP, close what `_join_group` has opened, and show `reason` in the status."""
        if self._ownership is not None:
            self._ownership.close()
        if self._sockets is not None:
            self._sockets.close()
        self._stop_conflict_detection()
        self._connections.close()
        self._sockets = None
        self._ownership = None
        self._machine.reason = reason

    # Reloading the configuration.

    def reload(self, now: float) -> None:
        """Read the configuration file again and apply it. If it is invalid, keep the previous configuration."""
        self._file_stamp = file_stamp(self._path)
        self._reload_warning = None
        try:
            config = vip.load(self._path)
        except KubefortError as error:
            self._reload_warning = f"cannot reload the configuration, keeping the previous one: {error.message}"
            log_warning(self._reload_warning)
            return
        old_config = self._config
        self._config = config

        if any(getattr(old_config, name) != getattr(config, name) for name in REJOIN_FIELDS):
            reopened = self._reopen_as_master(now, old_config)
            if not reopened:
                self._rejoin_group(now)

        self._group.configure(config)
        self._connections.configure(config, self._drain)
        self._perform(now, self._machine.reconfigure(now, settings(config)))
        if config.health != old_config.health:
            self._eligibility.configure(config.health, now)
            self._apply_health(now)
        log_info("configuration reloaded")

    def _reopen_as_master(self, now: float, old_config: VipFile) -> bool:
        """Switch to the new interfaces, addresses or VRID without a gap for the addresses that stay.

        Return False if this host does not hold the VIP, or cannot switch without leaving the group.
        """
        config = self._config
        old_ownership = self._ownership
        if old_ownership is None or not old_ownership.held or not _can_change_while_holding(old_config, config):
            return False

        with contextlib.ExitStack() as close_on_failure:
            try:
                vip_link = self._find_link_or_report(config.interface)
                vrrp_link = self._find_link_or_report(config.vrrp_interface or config.interface)
                if vip_link is None or vrrp_link is None or self._sockets is None:
                    return False
                new_sockets = self._open_sockets(vrrp_link)
                close_on_failure.callback(new_sockets.close)
                new_ownership = Ownership(self._kernel, config, vip_link)
                close_on_failure.callback(new_ownership.close)
                new_ownership.claim(now)
            except OSError, Unavailable:
                return False
            close_on_failure.pop_all()

        # Restart the tracking of connections. The caller, `reload`, then gives it the new addresses.
        self._connections.reset_all_except({codec.pack_address(address) for address in config.all_addresses})
        self._connections.close()
        self._connections.on_claimed(now)
        self._drain.configure(config)

        old_ownership.close_for(new_ownership)
        self._sockets.close()
        self._sockets = new_sockets
        self._ownership = new_ownership
        self._link_names = {vip_link.index: vip_link.name, vrrp_link.index: vrrp_link.name}
        return True

    def _rejoin_group(self, now: float) -> None:
        """Leave the group, and join it with the new configuration at the next timer."""
        if self._machine.state is State.MASTER:
            self._send(Send(LEAVING_PRIORITY))
        self._perform(now, self._machine.leave("configuration changed, rejoining the group"))
        self._close_group_resources("configuration changed")
        self._join_at = now
        self._drain.clean()
        self._drain = ConnectionDrain(self._kernel, self._config)

    # The status socket and the reports.

    def _handle_request(self, client: StatusConnection, request: VipRequest) -> VipReply | None:
        """Run a command from the status socket. Return the reply, or None if the client gets it later."""
        now = monotonic()
        if request.command == "status":
            return VipReply(ok=True, status=self._status_document(now))
        if request.command == "leave":
            self._machine.stopping = True
            self._perform(now, self._machine.leave("the virtual IP was removed"), reset_connections=True)
            self._drain.clean()
            return VipReply(ok=True, message="left the group")
        return self._start_move(now, client, request)

    def _start_move(self, now: float, client: StatusConnection, request: VipRequest) -> VipReply | None:
        """Start a handover and return None, or return the refusal. `_report_state` replies when the handover ends."""
        if self._machine.state is not State.MASTER:
            return VipReply(ok=False, message="this host does not hold the VIP", status=self._status_document(now))
        if self._move_client is not None:
            return VipReply(ok=False, message="a move is already in progress")
        successor = codec.pack_address(request.to) if request.to else None
        if successor is not None and len(successor) != len(self._group.source):
            message = f"{request.to} is not in the same address family as {self._config.source}"
            return VipReply(ok=False, message=message)
        self._move_client = client
        self._perform(now, self._machine.move(now, successor))
        return None

    def _report_state(self, now: float) -> None:
        """Record an event if the state or its reason has changed, and answer a "move" whose handover has ended."""
        changed = self._events.add_state(self._machine.state, self._machine.reason)
        if changed:
            self._counters.state_since = now
        if self._move_client is not None and not self._machine.handing_over:
            moved = self._machine.state is not State.MASTER
            self._move_client.reply(VipReply(ok=moved, message=self._machine.reason, status=self._status_document(now)))
            self._move_client = None

    def _report_waiting(self, cause: str) -> None:
        """Report why the router cannot join the group, unless this cause has been reported already."""
        reason = f"waiting: {cause}"
        if self._machine.reason != reason:
            self._machine.reason = reason
            self._events.add("Waiting", reason)

    def _status_document(self, now: float) -> VipStatus:
        return status_document(
            now,
            config=self._config,
            machine=self._machine,
            group=self._group,
            counters=self._counters,
            holder=self._ownership is not None and self._ownership.held,
            eligibility=self._eligibility,
            drain=self._drain,
            connections=self._connections,
            real_time_warnings=self._real_time_warnings,
            reload_warning=self._reload_warning,
            events=self._events.recent,
        )


def _can_change_while_holding(old: VipFile, new: VipFile) -> bool:
    """Return whether a master can go from one configuration to the other without leaving the group."""
    if old.source != new.source or old.version != new.version or old.routes != new.routes:
        return False
    return any(address in new.addresses for address in old.addresses)
