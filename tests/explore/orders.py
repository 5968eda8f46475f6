"""How a simulated agent answers the coordinator's orders. A test replaces an answer in `Host.answers`."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from kubefort.model import document
from kubefort.model.hosts import connectivity
from kubefort.model.reports.health import HostHealth
from kubefort.v1 import fleet_pb2 as wire

if TYPE_CHECKING:
    from tests.explore.host import Agent

type Answer = Callable[[Agent, Any, Any], Awaitable[object]]
"""Gets the agent, its FleetServiceStub and the order."""


async def no_answer(*_: object) -> None:
    """Ignore an order, as a frozen agent does."""


async def run_checks(agent: Agent, stub: Any, order: Any) -> None:
    await stub.ReportChecks(wire.ReportChecksRequest(id=order.id, checks=document.encode(agent.host.preflight)))


def health(found: HostHealth | None = None, failing_steps: tuple[str, ...] = ()) -> Answer:
    """Answer health checks with `found`, or with the host's real state. In a connectivity check, these steps fail."""

    async def answer(agent: Agent, stub: Any, order: Any) -> None:
        report = wire.ReportHealthRequest(id=order.id)
        if order.connectivity:
            targets = document.decode(order.connectivity, connectivity.ConnectivityRequest, "request").targets
            failed = [target for target in targets if target.step in failing_steps]
            failures = tuple(connectivity.Failure(target.step, target.node, "no response") for target in failed)
            tried = connectivity.ConnectivityAnswer(
                connectivity.HOST_PORTS[0], failures, busy=bool(found and found.busy)
            )
            report.connectivity = document.encode(tried)
        else:
            report.health = document.encode(found or HostHealth(agent.conditions(), agent.vip_status()))
        await stub.ReportHealth(report)

    return answer


async def probe(agent: Agent, stub: Any, order: Any) -> None:
    life = "alive" if agent.simulation.at(order.address) else "gone"
    await stub.ReportProbe(wire.ReportProbeRequest(id=order.id, life=life, detail=life))


async def hold(agent: Agent, stub: Any, order: Any) -> None:
    await stub.Holding(wire.HoldingRequest(id=order.id))


ANSWERS: dict[str, Answer] = {"checks": run_checks, "health": health(), "probe": probe, "hold": hold}
"""The name of a field of ConnectResponse → its answer. Other orders get none."""
