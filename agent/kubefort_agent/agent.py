"""Assemble the agent from its parts and run them."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import msgspec
from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import CLIENT_PORT
from kubefort.model import support
from kubefort.model.bgp import Bgp
from kubefort.model.cluster import VirtualIP
from kubefort.model.log import LogQuery
from kubefort.model.reasons import RESTORED_AT_START
from kubefort.model.service_addresses import ServiceLoadBalancer
from kubefort.model.spec import NodeSpec, Upgrade
from kubefort.model.status import Check
from kubefort.pki import enrolment_state
from kubefort.system import files, log, paths
from kubefort.system.sd_notify import notify, watchdog

from kubefort_agent.core import runmodes
from kubefort_agent.core.link import coordinator_address
from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.link.identity import common_name, follow, keep_valid, validity_error
from kubefort_agent.core.link.pace import Pace
from kubefort_agent.core.link.stream import Link
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.reconciler import Desired, Preflight, Reconciler
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.reconcile.spec_file import SpecFile, repair_records
from kubefort_agent.core.resources import secret
from kubefort_agent.features.adopt import running_kubelet
from kubefort_agent.features.bgp.session_status import BgpWatch
from kubefort_agent.features.healing.kubelet_state import KubeletWatch
from kubefort_agent.features.healing.pod_leftovers import LeftoverWatch
from kubefort_agent.features.healing.runtime_damage import DamageWatch
from kubefort_agent.features.healing.tokens import TokenWatch
from kubefort_agent.features.health.connectivity import Connectivity
from kubefort_agent.features.health.disks import DiskWatch
from kubefort_agent.features.health.etcd_metrics import EtcdWatch
from kubefort_agent.features.health.host_health import HealthWatch
from kubefort_agent.features.health.neighbor_table import watch_neighbor_limit
from kubefort_agent.features.health.owner_settings import SettingsWatch
from kubefort_agent.features.health.runtime_versions import RuntimeWatch
from kubefort_agent.features.logs.streaming import support_files
from kubefort_agent.features.reboot.required import watch_reboot_required
from kubefort_agent.features.service_addresses.address_status import ServiceWatch
from kubefort_agent.features.service_addresses.forwarding import ForwardingWatch
from kubefort_agent.features.shutdown.cluster_shutdown import ClusterShutdown
from kubefort_agent.features.virtual_ip.vip_status import VipWatch
from kubefort_agent.system import Host
from kubefort_agent.system.log_lines import Log
from kubefort_agent.system.network import loopback_delay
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
        self._report = Report(self.name, root)
        self._report.running_kubelet = running_kubelet.files
        for path in repaired:
            self._report.event(RESTORED_AT_START, f"{path}: was damaged, and restored from its copy", kind="Warning")
        host.event = lambda reason, message, lines: self._report.event(reason, message, diff=lines, kind="Warning")
        self._root, self._ledger, self._stop = root, Ledger(host.path(paths.LEDGER)), asyncio.Event()
        self._reconciler = Reconciler(host, self._specs, self._ledger, desired, preflight, self._report)
        self._health = HealthWatch(self._report, lambda: self._specs.spec, desired.probes, host)
        self._shutdown = ClusterShutdown(host, self._report, lambda: self._specs.spec)
        connectivity = Connectivity(host, self._report.grace)
        self._link = Link(
            lambda: coordinator_address.known(host, self._specs.spec),
            self._identity,
            self._report,
            self._accept,
            lambda: self._specs.spec,
            self._read_log,
            self._refused,
            lambda: control_planes(self._specs.spec),
            lambda: loopback_delay.held(CLIENT_PORT),
            lambda change: self._check(preflight, change),
            self._health.check,
            lambda trust: follow(self._identity, self._source, trust),
            self._reconciler.routes,
            Pace(host.path(paths.PACE)),
            lambda names: secret.held(host, names),
            lambda: coordinator_address.announced(host, self._specs.spec),
            self._shutdown.order,
            lambda request: connectivity.answer(self._require_spec(), request),
        )
        host.source = self._source = CoordinatorClient(self._link.stub, host.path(paths.ARTIFACTS))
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

    def _spec_to_heal(self) -> NodeSpec | None:
        """Return the spec, or None while the host waits for a disk: what is in its place is not damaged state."""
        return None if self._report.waits_for_disk else self._specs.spec

    def _require_spec(self) -> NodeSpec:
        if self._specs.spec is None:
            raise Unavailable(f"{self.name} has not received its spec yet", "try again in a moment")
        return self._specs.spec

    def _read_log(self, query: LogQuery) -> Log:
        if query.component == support.COMPONENT:
            return support_files(query, self._root)
        return runmodes.log(self._require_spec(), query, self._root)

    async def _check(
        self, preflight: Preflight, change: Upgrade | VirtualIP | Bgp | ServiceLoadBalancer
    ) -> tuple[Check, ...]:
        """Run preflight for a change on a separate Host: the reconciler's has caches and may be in mid-pass."""
        host, spec = Host(self._root), self._require_spec()
        if isinstance(change, VirtualIP):
            from kubefort_agent.features.virtual_ip.checks import next_virtual_ip  # imported lazily to save memory

            return tuple(await next_virtual_ip(host, spec, change))
        if isinstance(change, Bgp):
            from kubefort_agent.features.bgp.checks import can_use

            return tuple(await can_use(host, spec, change.peers))
        if isinstance(change, ServiceLoadBalancer):
            from kubefort_agent.features.virtual_ip.checks import unusable_pools

            return tuple(unusable_pools(host, spec, change))
        return await preflight(host, msgspec.structs.replace(spec, upgrade=change).upgraded)

    def _status_line(self) -> str:
        """Return the one-line status that `systemctl status` shows."""
        return validity_error(self._identity / "tls.crt") or self._report.summary()

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT, or until the host is removed from its fleet. Components keep running."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        tasks = [
            asyncio.ensure_future(self._shutdown.ending(work))
            for work in (
                self._reconciler.run(),
                self._reconciler.health.run(),
                self._reconciler.certificates.run(),
                VipWatch(self._report, lambda: self._specs.spec).run(),
                ServiceWatch(self._report, lambda: self._specs.spec, self._root).run(),
                BgpWatch(self._report, lambda: self._specs.spec, self._host).run(),
                ForwardingWatch(lambda: self._specs.spec, self._root).run(),
                EtcdWatch(self._report, lambda: self._specs.spec).run(),
                DiskWatch(self._report, self._root).run(),
                RuntimeWatch(self._report, lambda: self._specs.spec, self._root).run(),
                SettingsWatch(self._report, lambda: self._specs.spec, self._root).run(),
                KubeletWatch(self._spec_to_heal, self._host).run(),
                LeftoverWatch(self._spec_to_heal, self._host).run(),
                DamageWatch(self._report, self._spec_to_heal, self._host).run(),
                TokenWatch(self._host, self._report, self._spec_to_heal).run(),
                self._health.run(),
                watch_reboot_required(self._report),
                watch_neighbor_limit(self._report, self._host),
                keep_valid(self._identity, self._source),
            )
        ]
        tasks += map(asyncio.ensure_future, (self._shutdown.run(), watchdog(self._status_line)))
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
        self._reconciler.health.close()
        addresses.close()
        for task in failed:
            task.result()
