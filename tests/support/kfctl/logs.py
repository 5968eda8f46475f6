"""Give simulated hosts a log to send."""

from collections.abc import AsyncIterator, Iterable
from typing import Any

from kubefort.model import document
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.v1.fleet_pb2 import SendLogRequest

from tests.explore.host import Host
from tests.explore.orders import Answer


def log_of(batches: Iterable[tuple[LogLine, ...]]) -> Answer:
    """Return the answer to the order "log" that sends these batches, whatever the query."""

    async def messages(id: str) -> AsyncIterator[SendLogRequest]:
        yield SendLogRequest(id=id)
        for lines in batches:
            yield SendLogRequest(lines=document.encode(lines))
        yield SendLogRequest(done=True)

    async def answer(_agent: object, stub: Any, order: Any) -> None:
        await stub.SendLog(messages(order.id))

    return answer


def log_queries(hosts: Iterable[Host]) -> dict[str, LogQuery]:
    """Return the newest query of each host that was asked for a log."""
    queries = {}
    for host in hosts:
        for kind, order in host.orders:
            if kind == "log":
                queries[host.name] = document.decode(order.query, LogQuery, "the query")
    return queries
