"""Drift watcher: kernel notifications show which resources may have changed, and the next pass checks those."""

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
        self._keys_by_path: dict[Path, list[str]] = {}
        self._in_pass = False
        self._wakes_anyway = False
        self._changed_in_pass: set[str] = set()
        self._wake_timer: asyncio.TimerHandle | None = None
        self._last_wake_at = -APART  # so that the first wake is not delayed
        self._file_watch: FileWatch | None = None
        self._route_watch: RouteWatch | None = None
        self._rules_timer: asyncio.TimerHandle | None = None

    def listen(self) -> None:
        """Subscribe to kernel notifications. Without them, resources are checked only at their regular interval."""
        self._file_watch = FileWatch(self._root, self._file_changed)
        self._route_watch = RouteWatch(self._routes_changed)
        self._poll_rules(netfilter.generation())

    def begin(self, resources: Sequence[Resource]) -> None:
        """Mark the start of a pass. Watches are set up before the resources are checked, so no change is missed."""
        if resources is not self._resources:
            self._resources = resources
            self._keys_by_path = defaultdict(list)
            for resource in resources:
                for path in resource.watched:
                    self._keys_by_path[path].append(resource.key)
        if self._file_watch is not None:
            self._file_watch.expect(self._keys_by_path)
            self._file_watch.read()  # calls `_file_changed` for the changes from before the pass
        self._in_pass = True
        self._wakes_anyway = False
        self._changed_in_pass.clear()

    def end(self, applied: Collection[str], *, in_sync: bool) -> None:
        """Mark the end of a pass. If the host is not in sync, the next pass checks all resources anyway."""
        if self._file_watch is not None:
            self._file_watch.read()  # adds the changes that are still queued to `_changed_in_pass`
            if applied:  # applying may have created a watched directory
                self._file_watch.expect(self._keys_by_path)
        self._in_pass = False
        if in_sync:
            # Something else modified these during the pass, possibly after the pass had checked them.
            modified_keys = self._changed_in_pass.difference(applied)
            self.since = dict.fromkeys(modified_keys, time.time())
            if modified_keys:
                self._schedule_wake()

    def schedule_pass(self) -> None:
        """Call `wake` as after a modification, even if there is none."""
        self._wakes_anyway = True
        self._schedule_wake()

    def _file_changed(self, path: Path) -> None:
        self._mark_modified(self._keys_by_path.get(path, ()))

    def _routes_changed(self) -> None:
        self._mark_modified(self._keys_of(PodRoutes, PodBridge))

    def _poll_rules(self, previous_generation: int | None) -> None:
        """Mark the resources with netfilter rules if the ruleset has changed, and poll again after RULES_POLL."""
        generation = netfilter.generation()
        if generation != previous_generation:
            self._mark_modified(self._keys_of(Masquerade, HostPorts))
            if tunnel.index() and not tunnel_filter.has_rules():  # the tunnel exists, but its rules were deleted
                self._routes_changed()
        self._rules_timer = asyncio.get_running_loop().call_later(RULES_POLL, self._poll_rules, generation)

    def _keys_of(self, *kinds: type[Resource]) -> list[str]:
        return [resource.key for resource in self._resources if isinstance(resource, kinds)]

    def _mark_modified(self, keys: Collection[str]) -> None:
        if self._in_pass:
            self._changed_in_pass.update(keys)
        elif keys:
            now = time.time()
            for key in keys:
                self.since.setdefault(key, now)
            self._schedule_wake()

    def _schedule_wake(self) -> None:
        if self._wake_timer is None:
            loop = asyncio.get_running_loop()
            wake_at = max(loop.time() + SETTLE, self._last_wake_at + APART)
            self._wake_timer = loop.call_at(wake_at, self._wake_if_modified)

    def _wake_if_modified(self) -> None:
        self._wake_timer = None
        if (self.since or self._wakes_anyway) and not self._in_pass:
            self._last_wake_at = asyncio.get_running_loop().time()
            self._wake()

    def close(self) -> None:
        if self._rules_timer is not None:
            self._rules_timer.cancel()
        for watch in (self._file_watch, self._route_watch):
            if watch is not None:
                watch.close()
