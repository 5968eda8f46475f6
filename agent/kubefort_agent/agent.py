"""Assemble the agent from its parts and run them."""

from __future__ import annotations

import asyncio
import signal
from functools import partial
from pathlib import Path

from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.reasons import RESTORED_AT_START
from kubefort.model.hosts.spec import NodeSpec
from kubefort.pki import enrolment_state
from kubefort.system import files, log, paths
from kubefort.system.sd_notify import notify, watchdog
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link import answers, coordinator_address
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.link.identity import common_name, follow, validity_error
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream import CoordinatorAddresses, CoordinatorLink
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
from kubefort_agent.features.registry import WATCHERS
from kubefort_agent.features.shutdown.cluster_shutdown import ClusterShutdown
from kubefort_agent.system import Host
from kubefort_agent.system.network.routes import AddressWatch

_log = log.get("agent")


def control_planes(spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the addresses at which a restored coordinator may run. It must present a certificate from the fleet CA."""
    nodes = spec.control_planes() if spec is not None else ()
    return tuple(host_port(node.address, paths.FLEET_PORT) for node in nodes)


class Agent:
    """The agent of one host. `root` is prepended to every path."""

    def __init__(self, desired: Desired, preflight: Preflight, root: Path = Path("/")) -> None:
        host = self._host = Host(root)
        self._identity = host.path(paths.IDENTITY)
        certificate = self._identity / "tls.crt"
        if not certificate.exists():
            raise Unavailable("this host has not joined a fleet", "run `kfctl join` with a token from the coordinator")
        repaired = repair_records(host)
        self._specs = SpecFile(host.path(paths.SPEC))
        spec = self._specs.spec  # with a damaged certificate, the agent cannot connect but still manages the host
        self.name = spec.node.name if spec and files.is_torn(certificate.read_bytes()) else common_name(certificate)
        self._report = StatusReporter(self.name, root)
        self._report.running_kubelet = running_kubelet.files
        for path in repaired:
            self._report.event(RESTORED_AT_START, f"{path}: was damaged, and restored from its copy", kind="Warning")
        host.event = lambda reason, message, lines: self._report.event(reason, message, diff=lines, kind="Warning")
        self._root = root
        self._ledger = Ledger(host.path(paths.LEDGER))
        self._stop = asyncio.Event()
        host.source = self._source = CoordinatorClient(
            lambda: self._link.stub(),
            host.path(paths.ARTIFACTS),
            asyncio.get_running_loop(),
            is_reconnecting=lambda: self._link.is_reconnecting(),
            on_progress=self._report.download_progressed,
        )
        scope = Scope(host, self._report, lambda: self._specs.spec, desired.probes)
        self.watchers = Watchers(WATCHERS, scope)
        self._reconciler = Reconciler(
            host, self._specs, self._ledger, desired, preflight, self._report, self.watchers.after_pass
        )
        self._shutdown = ClusterShutdown(host, self._report, scope.spec)
        coordinators = CoordinatorAddresses(
            known=lambda: coordinator_address.known(host, self._specs.spec),
            elsewhere=lambda: control_planes(self._specs.spec),
            announced=lambda: coordinator_address.announced(host, self._specs.spec),
        )
        self._link: CoordinatorLink = CoordinatorLink(
            coordinators,
            self._identity,
            self._report,
            held=scope.spec,
            accept=self._accept,
            answers={
                "checks": partial(preflight_answers.answer, scope, preflight),
                "health": HealthResponder(scope, self.watchers[HealthWatcher]).answer,
                "hold": answers.hold_etcd_requests,
                "keys": partial(answers.send_keys, host),
                "log": partial(streaming.answer, read=partial(streaming.read_log, scope)),
                "probe": signs_of_life.answer,
                "shutdown": self._shut_down,
                "trust": self._trust,
            },
            refused=self._refused,
            routes=self._reconciler.routes,
            pace=StatusPace(host.path(paths.PACE)),
        )
        host.current_spec = self._link.current_spec

    def _accept(self, spec: NodeSpec) -> None:
        if coordinator_address.follow(self._host, self._specs.spec, spec):
            self._link.reconnect()
        self._reconciler.accept(spec, self.name)

    def _refused(self) -> None:
        """Handle rejection by the coordinator: if the host has been reset, delete its enrolment and stop."""
        spec = self._specs.spec
        if spec is not None and spec.stage == "absent" and len(self._ledger) == 0:
            _log.info("this host was removed from its fleet; it may join again", host=self.name)
            enrolment_state.clear_enrolment(self._root)
            self._stop.set()

    async def _shut_down(self, _: object, order: fleet_pb2.ShutDown) -> None:
        self._shutdown.order(order)

    async def _trust(self, _: object, trust: fleet_pb2.Trust) -> None:
        await follow(self._identity, self._source, trust)
        self._report.changed.set()  # makes the link notice the new files, and reconnect

    def _status_line(self) -> str:
        """Return the one-line status that `systemctl status` shows."""
        return validity_error(self._identity / "tls.crt") or self._report.summary()

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT, or until the host is removed from its fleet. Components keep running."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        managing = map(self._shutdown.ending, (self._reconciler.run(), self.watchers.run()))
        tasks = list(map(asyncio.ensure_future, (*managing, self._shutdown.run(), watchdog(self._status_line))))
        tasks.append(link := asyncio.ensure_future(self._link.run()))
        addresses = AddressWatch(self._report.changed.set)  # an operator adds one, and at once asks to use it
        notify("READY=1")
        _log.info("ready", host=self.name, generation=self._specs.generation)
        stopped = asyncio.ensure_future(self._stop.wait())
        await asyncio.wait([*tasks, stopped], return_when=asyncio.FIRST_COMPLETED)
        failed = [task for task in tasks if task.done()]
        notify("STOPPING=1")
        for task in tasks:
            if task is not link:
                task.cancel()
        if not self._shutdown.has_begun:  # an announced host is not powered on again with the rest of the cluster
            await self._source.announce_shutdown()
        link.cancel()
        await asyncio.wait(tasks, timeout=5.0)
        addresses.close()
        for task in failed:
            task.result()
