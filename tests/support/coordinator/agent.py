"""Configure a real agent that manages no resources and runs no preflight checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import cast

from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort_agent.host import Host
from kubefort_agent.reconcile.loop import Desired

Checks = Callable[[Host, NodeSpec], Awaitable[tuple[Check, ...]]]

NOTHING = cast(Desired, SimpleNamespace(resources=lambda spec, facts: (), probes=lambda spec: ()))


async def no_checks(host: Host, spec: NodeSpec) -> tuple[Check, ...]:
    return ()
