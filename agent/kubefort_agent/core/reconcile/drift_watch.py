"""Drift watcher: kernel notifications show which resources may have changed, and the next pass checks those."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.core.resources.pod_attachments import HostPorts, PodBridge
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.system.inotify import FileWatch
from kubefort_agent.system.network import netfilter, tunnel, tunnel_filter
from kubefort_agent.system.network.routes import RouteWatch

SETTLE = 1.0
"""Seconds from a change to the check: a package replaces many files, and a restarting unit stops first."""
APART = 5.0
"""Minimum seconds between two such checks, because a process may be crash-looping."""
RULES_POLL = 2.0
"""Seconds between queries of the ruleset's generation. Subscribing would deliver every rule that kube-proxy writes."""


class DriftWatcher:
    """Calls `wake` soon after a resource was modified. Changes made by a pass itself are ignored.

    Attributes:
        since: Resource key → Unix time of the first modification since the resource was last in sync.
    """

    def __init__(self, root: Path, wake: Callable[[], None]) -> None:
        self._root = root
        self._wake = wake
        self.since: dict[str, float] = {}
        self._resources: Sequence[Resource] = ()
        self._keys: dict[Path, list[str]] = {}
        self._in_pass = False
        self._changed_in_pass: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._woke = -APART
        self._files: FileWatch | None = None
        self._routes: RouteWatch | None = None
        self._rules: asyncio.TimerHandle | None = None

    def listen(self) -> None:
        """Subscribe to kernel notifications. Without them, resources are checked only at their regular interval."""
        self._files = FileWatch(self._root, self._changed)
        self._routes = RouteWatch(self._routes_changed)
        self._poll_rules(netfilter.generation())

    def begin(self, resources: Sequence[Resource]) -> None:
        """Mark the start of a pass. Watches are set up before the resources are checked, so no change is missed."""
        if resources is not self._resources:
            self._resources = resources
            self._keys = defaultdict(list)
            for resource in resources:
                for path in resource.watched:
                    self._keys[path].append(resource.key)
        if self._files is not None:
            self._files.expect(self._keys)
            self._files.read()
        self._in_pass = True
        self._changed_in_pass.clear()

    def end(self, applied: Collection[str], *, in_sync: bool) -> None:
        """Mark the end of a pass. If the host is not in sync, the next pass checks all resources anyway."""
        if self._files is not None:
            self._files.read()
            if applied:  # applying may have created a watched directory
                self._files.expect(self._keys)
        self._in_pass = False
        if in_sync:
            again = self._changed_in_pass.difference(applied)
            self.since = dict.fromkeys(again, time.time())
            if again:
                self._soon()

    def _changed(self, path: Path) -> None:
        self._touch(self._keys.get(path, ()))

    def _routes_changed(self) -> None:
        self._touch([resource.key for resource in self._resources if isinstance(resource, (PodRoutes, PodBridge))])

    def _poll_rules(self, before: int | None) -> None:
        generation = netfilter.generation()
        if generation != before:
            self._touch([resource.key for resource in self._resources if isinstance(resource, (Masquerade, HostPorts))])
            if tunnel.index() and not tunnel_filter.has_rules():
                self._routes_changed()
        self._rules = asyncio.get_running_loop().call_later(RULES_POLL, self._poll_rules, generation)

    def _touch(self, keys: Collection[str]) -> None:
        if self._in_pass:
            self._changed_in_pass.update(keys)
        elif keys:
            self.since = dict.fromkeys(keys, time.time()) | self.since
            self._soon()

    def _soon(self) -> None:
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(loop.time() + SETTLE, self._woke + APART), self._now)

    def _now(self) -> None:
        self._timer = None
        if self.since and not self._in_pass:
            self._woke = asyncio.get_running_loop().time()
            self._wake()

    def close(self) -> None:
        if self._rules is not None:
            self._rules.cancel()
        for watch in (self._files, self._routes):
            if watch is not None:
                watch.close()
