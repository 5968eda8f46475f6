"""Signs of drift: the kernel says which resources somebody may have touched, and the next pass looks at these."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from kubefort_agent.host.filewatch import FileWatch
from kubefort_agent.host.routewatch import RouteWatch
from kubefort_agent.resources import Resource, Route

SETTLE = 1.0
"""Seconds from a change to the look: a package replaces many files, and a unit that is restarted stops first."""
APART = 5.0
"""Seconds between two such looks: a program may end again and again."""


class DriftWatcher:
    """Calls `wake` soon after something was touched. What a pass changes itself is no sign.

    since  resource's key → when it was touched, first, after it was last found right
    """

    def __init__(self, root: Path, wake: Callable[[], None]) -> None:
        self._root, self._wake = root, wake
        self.since: dict[str, float] = {}
        self._resources: Sequence[Resource] = ()
        self._keys: dict[Path, list[str]] = {}
        self._passing = False
        self._meanwhile: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._woke = -APART
        self._files: FileWatch | None = None
        self._routes: RouteWatch | None = None

    def listen(self) -> None:
        """From now on; before that, and where the kernel does not tell, resources are only looked at in their turn."""
        self._files = FileWatch(self._root, self._changed)
        self._routes = RouteWatch(self._routes_changed)

    def begin(self, resources: Sequence[Resource]) -> None:
        """A pass over these begins: first listen, then look, so that nothing is missed in between."""
        if resources is not self._resources:
            self._resources, self._keys = resources, defaultdict(list)
            for resource in resources:
                for path in resource.watched:
                    self._keys[path].append(resource.key)
        if self._files is not None:
            self._files.expect(self._keys)
            self._files.read()
        self._passing = True
        self._meanwhile.clear()

    def end(self, applied: Collection[str], *, in_sync: bool) -> None:
        """The pass has ended. While the host is not as it should be, all is looked at again anyway."""
        if self._files is not None:
            self._files.read()
            if applied:  # which may have made a folder
                self._files.expect(self._keys)
        self._passing = False
        if in_sync:
            again = self._meanwhile.difference(applied)
            self.since = dict.fromkeys(again, time.time())
            if again:
                self._soon()

    def _changed(self, path: Path) -> None:
        self._touch(self._keys.get(path, ()))

    def _routes_changed(self) -> None:
        self._touch([resource.key for resource in self._resources if isinstance(resource, Route)])

    def _touch(self, keys: Collection[str]) -> None:
        if self._passing:
            self._meanwhile.update(keys)
        elif keys:
            self.since = dict.fromkeys(keys, time.time()) | self.since
            self._soon()

    def _soon(self) -> None:
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(loop.time() + SETTLE, self._woke + APART), self._now)

    def _now(self) -> None:
        self._timer = None
        if self.since and not self._passing:
            self._woke = asyncio.get_running_loop().time()
            self._wake()

    def close(self) -> None:
        for watch in (self._files, self._routes):
            if watch is not None:
                watch.close()
