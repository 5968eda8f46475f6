"""Assemble the agent from its parts and run them."""

import asyncio
import signal
from functools import partial
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.reasons import RESTORED_AT_START
from kubefort.model.hosts.spec import NodeSpec
from kubefort.pki import enrolment_state
from kubefort.system import file_status, files, log, paths
from kubefort.system.sd_notify import notify, watchdog
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link import answers, coordinator_address
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.link.identity import apply_trust, common_name, validity_error
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream import Answer, CoordinatorAddresses, CoordinatorLink
from kubefort_agent.core.link.stream_state import StreamState
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.reconciler import Desired, Preflight, Reconciler
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.reconcile.spec_file import SpecFile, repair_records
from kubefort_agent.core.watchers.supervision import Watchers
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.adopt import running_kubelet
from kubefort_agent.features.health.answers import HealthResponder
from kubefort_agent.features.health.host_health import HealthWatcher
from kubefort_agent.features.logs import streaming
from kubefort_agent.features.power import signs_of_life
from kubefort_agent.features.preflight import answers as preflight_answers
from kubefort_agent.features.reboot.boot_event import BootWatcher
from kubefort_agent.features.registry import WATCHERS
from kubefort_agent.features.shutdown.cluster_shutdown import ClusterShutdown
from kubefort_agent.features.virtual_ip.vip_status import VipWatcher
from kubefort_agent.system import Host
from kubefort_agent.system.host_paths import HostPaths
from kubefort_agent.system.network.routes import AddressWatch

STOP_TIMEOUT_S = 5.0
"""How long the agent waits for its cancelled tasks before it exits."""

_log = log.get("agent")


def control_planes(spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the addresses at which a restored coordinator may run. It must present a certificate from the fleet CA."""
    if spec is None:
        return ()
    return tuple(host_port(node.address, paths.FLEET_PORT) for node in spec.control_planes())


def _host_name(certificate: Path, spec: NodeSpec | None) -> str:
    """Return the host's name in the fleet, which is the CN of its client certificate."""
    # With a damaged certificate, the agent cannot connect, but still manages the host.
    if spec is not None and files.is_torn(certificate.read_bytes()):
        return spec.node.name
    return common_name(certificate)


class Agent:
    """The agent of one host. `root` is prepended to every path."""

    def __init__(self, desired: Desired, preflight: Preflight, root: Path = Path("/")) -> None:
        # What the agent has stored on the host.
        host_paths = HostPaths(root)
        self._identity = host_paths.path(paths.IDENTITY)
        certificate = self._identity / "tls.crt"
        if not file_status.exists(certificate):
            raise Unavailable("this host has not joined a fleet", "run `kfctl join` with a token from the coordinator")
        repaired_records = repair_records(host_paths)
        self._specs = SpecFile(host_paths.path(paths.SPEC))
        self.name = _host_name(certificate, self._specs.spec)

        # The status and the events.
        self._report = StatusReporter(self.name, root, running_kubelet.files)
        for path in repaired_records:
            self._report.event(RESTORED_AT_START, f"{path}: was damaged, and restored from its copy", kind="Warning")

        # The host, as resources and watchers see it.
        stream = StreamState(self._stored_spec)
        self._client = CoordinatorClient(
            stream.stub,
            host_paths.path(paths.ARTIFACTS),
            asyncio.get_running_loop(),
            is_reconnecting=stream.is_reconnecting,
            on_progress=self._report.download_progressed,
        )
        self._host = Host(
            root,
            source=self._client,
            current_spec=stream.current_spec,
            stored_spec=self._stored_spec,
            event=self._emit_warning,
        )
        self._ledger = Ledger(host_paths.path(paths.LEDGER), desired.undo_steps)
        scope = Scope(self._host, self._report, self._stored_spec, desired.probes)

        # The parts that `run` runs.
        self.watchers = Watchers(WATCHERS, scope)
        self._reconciler = Reconciler(
            self._host,
            self._specs,
            self._ledger,
            desired=desired,
            preflight=preflight,
            report=self._report,
            after_pass=self.watchers.after_pass,
        )
        self._shutdown = ClusterShutdown(self._host, self._report, self._stored_spec)
        self._link = CoordinatorLink(
            self._coordinator_addresses(),
            self._identity,
            self._report,
            state=stream,
            accept=self._accept_spec,
            answers=self._request_handlers(scope, preflight),
            refused=self._stop_if_removed,
            routes=self._reconciler.routes,
            pace=StatusPace(host_paths.path(paths.PACE)),
        )
        self._stop = asyncio.Event()

    def _stored_spec(self) -> NodeSpec | None:
        return self._specs.spec

    def _emit_warning(self, reason: str, message: str, lines: tuple[str, ...]) -> None:
        self._report.event(reason, message, diff=lines, kind="Warning")

    def _coordinator_addresses(self) -> CoordinatorAddresses:
        return CoordinatorAddresses(
            configured=lambda: coordinator_address.configured(self._host, self._specs.spec),
            control_planes=lambda: control_planes(self._specs.spec),
            former_own=lambda: coordinator_address.former_own(self._specs.spec),
            announced=lambda: coordinator_address.announced(self._host, self._specs.spec),
        )

    def _request_handlers(self, scope: Scope, preflight: Preflight) -> dict[str, Answer]:
        """Return the handler for each kind of request from the coordinator, by its field in ConnectResponse."""
        return {
            "checks": partial(preflight_answers.answer, scope, preflight),
            "health": HealthResponder(scope, self.watchers[HealthWatcher]).answer,
            "hold": answers.hold_etcd_requests,
            "keys": partial(answers.send_keys, self._host),
            "log": partial(streaming.answer, read=partial(streaming.read_log, scope)),
            "probe": signs_of_life.answer,
            "shutdown": self._order_shutdown,
            "trust": self._update_trusted_cas,
        }

    def _accept_spec(self, spec: NodeSpec) -> None:
        must_reconnect = coordinator_address.save_changes(self._host, self._specs.spec, spec)
        if must_reconnect:
            self._link.reconnect()
        self._reconciler.accept(spec, self.name)
        self.watchers.spec_changed()

    def _stop_if_removed(self) -> None:
        """Handle rejection by the coordinator: once the host is reset or released, delete its enrolment and stop."""
        spec = self._specs.spec
        if spec is not None and (spec.stage == "absent" or spec.is_released) and len(self._ledger) == 0:
            _log.info("this host was removed from its fleet; it may join again", host=self.name)
            enrolment_state.clear_enrolment(self._host.root)
            self._stop.set()

    async def _order_shutdown(self, _: object, order: fleet_pb2.ShutDown) -> None:
        self._shutdown.order(order)

    async def _update_trusted_cas(self, _: object, trust: fleet_pb2.Trust) -> None:
        await apply_trust(self._identity, self._client, trust)
        self._report.changed.set()  # makes the link notice the new files, and reconnect

    def _addresses_changed(self) -> None:
        """Report at once: the virtual IP may have moved, and an operator who adds an address asks to use it next."""
        self._report.changed.set()
        self.watchers[VipWatcher].due.set()

    def _status_line(self) -> str:
        """Return the one-line status that `systemctl status` shows."""
        return validity_error(self._identity / "tls.crt") or self._report.summary()

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT, or until the host is removed from its fleet. Components keep running.

        Also stop as soon as one of the agent's parts ends, and raise that part's error if it has one.
        """
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, self._stop.set)
        local_tasks = [
            # A shutdown of the cluster ends these two, so that they do not restart what it stops.
            asyncio.ensure_future(self._shutdown.run_until_shutdown(self._reconciler.run())),
            asyncio.ensure_future(self._shutdown.run_until_shutdown(self.watchers.run())),
            asyncio.ensure_future(self._shutdown.run()),
            asyncio.ensure_future(watchdog(self._status_line)),
        ]
        link_task = asyncio.ensure_future(self._link.run(self.watchers.boot.is_under_way))
        tasks = [*local_tasks, link_task]
        address_watch = AddressWatch(self._addresses_changed)
        notify("READY=1")
        _log.info("ready", host=self.name, generation=self._specs.generation)

        stop_requested = asyncio.ensure_future(self._stop.wait())
        await asyncio.wait([*tasks, stop_requested], return_when=asyncio.FIRST_COMPLETED)
        ended_tasks = [task for task in tasks if task.done()]

        notify("STOPPING=1")
        for task in local_tasks:
            task.cancel()
        stop_recorded = asyncio.ensure_future(self.watchers[BootWatcher].stop())
        # Do not announce a shutdown of the whole cluster: an announced host is not powered on again with the rest.
        if not self._shutdown.has_begun:
            await self._client.announce_shutdown()
        link_task.cancel()  # last, because the announcement needs the link
        await asyncio.wait([*tasks, stop_recorded], timeout=STOP_TIMEOUT_S)
        address_watch.close()
        for task in ended_tasks:
            task.result()  # raises the task's error, if any
