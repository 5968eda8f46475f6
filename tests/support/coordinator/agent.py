"""Configure a real agent that manages no resources and runs no preflight checks."""

from collections.abc import Awaitable, Callable

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort_agent.system import Host

from tests.support.agent.reconciler import only

Checks = Callable[[Host, NodeSpec], Awaitable[tuple[Check, ...]]]

NOTHING = only(lambda spec, facts: ())


async def no_checks(host: Host, spec: NodeSpec) -> tuple[Check, ...]:
    return ()
