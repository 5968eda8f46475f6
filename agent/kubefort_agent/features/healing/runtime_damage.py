"""Repair the images of pods that fail, and report damage to containerd and Docker that the agent must leave alone.

A failing pod only selects the images to verify. An image is repaired only if its files differ from its content.
"""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from collections.abc import Iterator

from kubefort import findings
from kubefort.errors import KubefortError, describe
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system import log

from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.watcher import Found, HostWatcher, Scope
from kubefort_agent.features.healing import containerd_damage, rebuildable
from kubefort_agent.features.healing.image_repair import ImageRepair
from kubefort_agent.features.healing.runtime_state import DockerState, docker_state
from kubefort_agent.system.runtimes import bolt, docker
from kubefort_agent.system.runtimes.containerd import NAMESPACE, full_reference
from kubefort_agent.system.runtimes.containerd_config import CRI
from kubefort_agent.system.runtimes.containerd_store import Container, Store, Token

STUCK_S = 40.0
"""A pod that has no container after this long may have a damaged image, and containerd does not record which."""
RETRY_S, MAX_RETRY_S = 30.0, 300.0
"""Until a repair that failed is tried again. The pause doubles, because each attempt may count against a pull quota."""
SCAN_S = 60.0
"""After this long, the agent looks once for emptied files in all images: a container can run in spite of them."""

_log = log.get("damage")


class DockerWatcher(HostWatcher):
    """Docker hangs while containerd is down, so each has its own watcher."""

    name, delay_s, interval_s, deadline_s, repairs = "docker-data", 5.0, 5.0, 600.0, True

    async def check(self) -> Found:
        host, spec = self._host, self._spec_to_heal()
        state = docker_state(spec.running) if spec and spec.reaches("node") else DockerState(())
        found = await state.damage(host) if state.containers else None
        if state.containers and state.all_run(host):
            for each in rebuildable.tried(host, docker.home(host)):
                await each.recovered(host)
        return (found.blocker,) if found and found.blocker else ()


class ContainerdWatcher(HostWatcher):
    """A check reads nothing while containerd's data stays the same. A repair may download a large image."""

    name, delay_s, interval_s, deadline_s, repairs = "containerd-data", 5.0, 5.0, 1800.0, True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._repair = ImageRepair(self._host)
        self._token: Token | None = None
        self._scan_at: float | None = self._clock() + SCAN_S
        self._seen: dict[tuple[str, str], float] = {}  # (sign of trouble, image) → when it was first seen
        self._verified: set[tuple[str, str]] = set()
        self._findings: dict[str, tuple[Check, float]] = {}  # image → its finding, and when to try again
        self._pauses: dict[str, float] = {}  # image with a finding → the last pause
        self._unknown: set[str] = set()

    async def check(self) -> Found:
        host, spec = self._host, self._spec_to_heal()
        if spec is None or not spec.reaches("prepared"):
            self._token, self._findings = None, {}
            return ()
        is_due = [when for when in (self._scan_at, *(at for _, at in self._findings.values())) if when is not None]
        if self._token and self._token.is_current() and self._clock() < min(is_due, default=float("inf")):
            return None
        self._token = None
        store, damage = await containerd_damage.inspect(host)
        if damage:
            error = await containerd_damage.failure(host, damage)
            blocker = containerd_damage.blocker(host, store, damage, error) if error else None
            return (blocker,) if blocker else ()
        unknown = self._unknown_containers(store)
        if not is_paused(spec):
            await self._heal(store, spec)
        return (*unknown, *[finding for finding, _ in self._findings.values()][:10])

    async def _heal(self, store: Store, spec: NodeSpec) -> None:
        host = self._host
        containerd_damage.remember_users(host, store)
        containerd_damage.remember_imported(host, store)
        if store.images:
            await containerd_damage.state(store).recovered(host)
        if not containerd_damage.has_invalid_id(host, store):
            await containerd_damage.id_state(store).recovered(host)
        if store.is_plain:
            await self._check_images(store, spec)
        if not self._unknown and self._seen.keys() <= self._verified:
            self._token = store.token

    def _unknown_containers(self, store: Store) -> tuple[Check, ...]:
        """Find containers that containerd has forgotten, or would forget if it started with an empty database."""
        known = {*(each.id for each in store.containers), *bolt.at(store.records, NAMESPACE, "sandboxes")}
        before, self._unknown = self._unknown, store.in_pods() - known
        if not (lost := sorted(before & self._unknown)):
            return ()
        message = f"{len(lost)} containers run that containerd does not know, such as {lost[0][:13]}"
        return (findings.RUNTIME_NEEDS_REBOOT.check(message),)

    async def _check_images(self, store: Store, spec: NodeSpec) -> None:
        now, present = self._clock(), set(store.images.values())
        signs = {(sign, image): wait for sign, image, wait in self._signs(store, spec) if image in present}
        self._seen = {key: self._seen.get(key, now) for key in signs}
        self._verified &= signs.keys()
        self._findings = {image: each for image, each in self._findings.items() if image in present}
        ripe = [key for key in sorted(signs, key=signs.__getitem__) if now >= self._seen[key] + signs[key]]
        due = [image for sign, image in ripe if (sign, image) not in self._verified]
        due += [image for image, (_, at) in self._findings.items() if now >= at]
        if self._scan_at is not None and now >= self._scan_at:
            self._scan_at = None
            for image in present:
                with self._unless_unreadable(image):
                    due += [image] if await self._repair.has_lost_data(store, image) else []
        due, repairs = [*dict.fromkeys(due)], self._repair.count
        for image in due:
            if image not in store.images.values():
                continue
            with self._unless_unreadable(image):
                finding = await self._repair.repair(store, image, spec.running.artifacts)
                self._note(image, finding)
            self._verified.update(key for key in ripe if key[1] == image)
            store = (await containerd_damage.inspect(self._host))[0]
            if self._repair.count > repairs:  # damage rarely comes alone
                due += present - {*due}

    def _note(self, image: str, finding: Check | None) -> None:
        is_repeated = self._findings.pop(image, None) is not None
        self._pauses = {each: pause for each, pause in self._pauses.items() if each in self._findings or each == image}
        if finding is not None:
            self._pauses[image] = min(2 * self._pauses[image], MAX_RETRY_S) if is_repeated else RETRY_S
            self._findings[image] = finding, self._clock() + self._pauses[image]

    @contextlib.contextmanager
    def _unless_unreadable(self, image: str) -> Iterator[None]:
        """An image's documents come from a registry, and can have any shape."""
        try:
            yield
        except (KubefortError, OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            _log.warning("cannot verify an image", image=image, error=describe(error))

    def _signs(self, store: Store, spec: NodeSpec) -> Iterator[tuple[str, str, float]]:
        """Yield each sign of trouble, an image that may cause it, and the seconds for which the sign must last."""
        running = {each.id for each in store.containers if store.is_running(each.id)}
        idle = {*store.images.values()} - {
            store.images.get(each.image) for each in store.containers if each.id in running
        }
        minute = self._clock() // 60  # limits how often a lasting sign is followed up
        # A sandbox that cannot start leaves no record, and its image is tiny.
        for pause in (each for each in spec.running.artifacts if each.name == "pause"):
            yield f"{minute}", store.images.get(full_reference(pause.ref), ""), 1.0
        pods: dict[str, list[Container]] = defaultdict(list)
        for container in (each for each in store.containers if each.kind):
            pods[container.pod].append(container)
        for containers in pods.values():
            newest, up = containers[-1], {each.kind for each in containers if each.id in running}
            has_failed = newest.kind == "container" and self._has_failed(store, newest)
            if newest.kind == "container" and newest.id not in running and (up or has_failed):
                yield f"{newest.pod} {minute}", store.images.get(newest.image, ""), 1.0
            if up == {"sandbox"} and not has_failed:
                yield from ((newest.id, image, STUCK_S) for image in idle)

    def _has_failed(self, store: Store, container: Container) -> bool:
        """Return whether a container has exited with an error. After a reboot, containerd reports "Unknown"."""
        with contextlib.suppress(FileNotFoundError, ValueError, AttributeError):
            status = json.loads(
                (self._host.path(store.home / CRI) / "containers" / container.id / "status").read_text()
            )
            return bool(status.get("ExitCode")) and status.get("Reason") != "Unknown"
        return False
