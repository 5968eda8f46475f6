"""Answer the coordinator's request to check another version, or a setting such as the virtual IP or BGP peers."""

import contextlib
from typing import TYPE_CHECKING

import msgspec
from kubefort.model import bounds
from kubefort.model.document import decode
from kubefort.model.hosts.spec import Upgrade
from kubefort.model.hosts.status import Check
from kubefort.model.network.bgp import Bgp
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.settings.cluster import VirtualIP
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link.coordinator_client import CALL_TIMEOUT
from kubefort_agent.core.reconcile.reconciler import Preflight
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.system.loop_thread import LoopThread
lazy from kubefort_agent.features.bgp.checks import can_use
lazy from kubefort_agent.features.hand_back.checks import can_hand_back
lazy from kubefort_agent.features.preflight.machine import modules
lazy from kubefort_agent.features.preflight.network_policies import can_enforce
lazy from kubefort_agent.features.virtual_ip.checks import next_virtual_ip, unusable_pools

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub


async def answer(scope: Scope, preflight: Preflight, stub: FleetServiceAsyncStub, request: fleet_pb2.RunChecks) -> None:
    with contextlib.closing(LoopThread("preflight")) as thread:
        failed = await thread.run(_check(scope, preflight, request))
        checks = bounds.encode(failed, bounds.MAX_ANSWER_BYTES)
    await stub.ReportChecks(fleet_pb2.ReportChecksRequest(id=request.id, checks=checks), timeout=CALL_TIMEOUT)


async def _check(scope: Scope, preflight: Preflight, request: fleet_pb2.RunChecks) -> tuple[Check, ...]:
    """Run the checks for the one setting that the request carries. Without any, check its upgrade."""
    host = scope.host.for_thread()
    spec = scope.require_spec()
    source = "the preflight request"
    if request.vip:
        return tuple(await next_virtual_ip(host, spec, decode(request.vip, VirtualIP, source)))
    if request.bgp:
        return tuple(await can_use(host, spec, decode(request.bgp, Bgp, source).peers))
    if request.pools:
        return tuple(unusable_pools(host, spec, decode(request.pools, ServiceLoadBalancer, source)))
    if request.modules:
        names = decode(request.modules, tuple[str, ...], source)
        return tuple(await modules(host, msgspec.structs.replace(spec, modules=names)))
    if request.network_policies:
        return tuple(await can_enforce(host))
    if request.hand_back:
        return tuple(await can_hand_back(host, spec))
    upgrade = decode(request.upgrade, Upgrade, source)
    return await preflight(host, msgspec.structs.replace(spec, upgrade=upgrade).upgraded)
