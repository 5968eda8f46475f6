"""Members of the cluster run their preflight checks when they are asked. No spec changes, and nothing is recorded."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass

from kubefort.errors import InvalidInput
from kubefort.model.spec import Upgrade
from kubefort.model.status import Check
from kubefort.waiting import within

from kubefort_coordinator.signals import Changed


@dataclass(frozen=True)
class _Checkup:
    upgrade: Upgrade
    found: asyncio.Future[tuple[Check, ...]]


class Checkups:
    """Brings questions and the calls of agents together; `about` tells a host of a new one."""

    def __init__(self, about: Callable[[str], Changed]) -> None:
        self._about = about
        self._open: dict[str, dict[str, _Checkup]] = {}

    def questions(self, host: str) -> dict[str, Upgrade]:
        """Id → the version for which a host shall check itself."""
        return {id: checkup.upgrade for id, checkup in self._open.get(host, {}).items()}

    async def ask(self, host: str, upgrade: Upgrade, timeout: float) -> tuple[Check, ...]:
        """The checks that a host does not pass for that version. Raises TimeoutError after `timeout` seconds."""
        id, checkup = secrets.token_hex(8), _Checkup(upgrade, asyncio.get_running_loop().create_future())
        self._open.setdefault(host, {})[id] = checkup
        self._about(host).notify()
        try:
            return await within(timeout, checkup.found)
        finally:
            del self._open[host][id]

    def answer(self, host: str, id: str, found: tuple[Check, ...]) -> None:
        """Raises InvalidInput where the host was not asked, or is late."""
        checkup = self._open.get(host, {}).get(id)
        if checkup is None or checkup.found.done():
            raise InvalidInput("nobody waits for these checks (any more)")
        checkup.found.set_result(found)
