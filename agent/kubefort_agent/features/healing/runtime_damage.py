"""Repair the images of pods that fail, and report damage to containerd and Docker that the agent must leave alone.

A failing pod only selects the images to verify. An image is repaired only if its files differ from its content.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from kubefort import findings
from kubefort.errors import KubefortError, describe
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.text import quoted
from kubefort.system.retry import within

from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.watcher import Found, HostWatcher, Scope
from kubefort_agent.features.healing import containerd_damage, rebuildable
from kubefort_agent.features.healing.image_repair import MAX_SECONDS, ImageRepair, name_of
from kubefort_agent.features.healing.runtime_state import DockerState, docker_state
from kubefort_agent.system.runtimes import bolt, cri, docker
from kubefort_agent.system.runtimes.containerd import NAMESPACE, full_reference
from kubefort_agent.system.runtimes.containerd_store import ContainerdStore, StoredContainer, Token

STUCK_S = 40.0
"""A pod that has no container after this long may have a damaged image, and containerd does not record which."""
MAX_STUCK = 5
TURN_S = 60.0
RETRY_S = 30.0
MAX_RETRY_S = 300.0
"""Until a repair that failed is tried again. The pause doubles, because each attempt may count against a pull quota."""
SCAN_S = 60.0
"""After this long, the agent looks once for emptied files in all images: a container can run in spite of them."""


class DockerWatcher(HostWatcher):
    """Docker hangs while containerd is down, so each has its own watcher."""

    name = "docker-data"
    delay_s = 5.0
    interval_s = 5.0
    deadline_s = 600.0
    repairs = True

    async def check(self) -> Found:
        host = self._host
        spec = self._spec_to_heal()
        state = docker_state(spec.running) if spec and spec.reaches("node") else DockerState(())
        found = await state.damage(host) if state.containers else None
        if state.containers and state.all_run(host):
            for each in rebuildable.tried(host, docker.home(host)):
                await each.recovered(host)
        return (found.blocker,) if found and found.blocker else ()


class ContainerdWatcher(HostWatcher):
    """A check reads nothing while containerd's data stays the same. A repair may download a large image."""

    name = "containerd-data"
    delay_s = 5.0
    interval_s = 5.0
    deadline_s = 1800.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._repair = ImageRepair(self._host)
        self._token: Token | None = None
        self._scan_at: float | None = self._clock() + SCAN_S
        self._seen: dict[tuple[str, str], float] = {}  # (sign of trouble, image) → when it was first seen
        self._verified: set[tuple[str, str]] = set()
        self._findings: dict[str, tuple[Check, float]] = {}  # image → its finding, and when to try again
        self._pauses: dict[str, float] = {}  # image with a finding → the last pause
        self._queue: list[str] = []  # the images to verify, those of the bundle first
        self._unscanned: list[str] = []  # the images that the scan has not reached, those of the bundle last
        self._skipped: dict[str, str] = {}  # image that could not be verified → its name and the reason
        self._unknown: set[str] = set()

    async def check(self) -> Found:
        host = self._host
        spec = self._spec_to_heal()
        if spec is None or not spec.reaches("prepared"):
            self._token = None
            self._findings = {}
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
            self._report.warn(self.name, (*unknown, *self._image_findings()))  # a repair can take long
            await self._heal(store, spec)
        return (*unknown, *self._image_findings())

    async def _heal(self, store: ContainerdStore, spec: NodeSpec) -> None:
        host = self._host
        containerd_damage.remember_users(host, store)
        if store.images:
            await containerd_damage.state(store).recovered(host)
        if not containerd_damage.has_invalid_id(host, store):
            await containerd_damage.id_state(store).recovered(host)
        if store.is_plain:
            await self._check_images(store, spec)
        if not (self._unknown or self._queue or self._unscanned) and self._seen.keys() <= self._verified:
            self._token = store.token

    def _unknown_containers(self, store: ContainerdStore) -> tuple[Check, ...]:
        """Find containers that containerd has forgotten, or would forget if it started with an empty database."""
        known = {*(container.id for container in store.containers), *bolt.at(store.records, NAMESPACE, "sandboxes")}
        before = self._unknown
        self._unknown = store.in_pods() - known
        if not (lost := sorted(before & self._unknown)):
            return ()
        message = f"{len(lost)} containers run that containerd does not know, such as {lost[0][:13]}"
        return (findings.RUNTIME_NEEDS_REBOOT.check(message),)

    async def _check_images(self, store: ContainerdStore, spec: NodeSpec) -> None:
        now = self._clock()
        present = set(store.images.values())
        signs = {(sign, image): wait for sign, image, wait in self._signs(store, spec) if image in present}
        self._seen = {key: self._seen.get(key, now) for key in signs}
        self._verified &= signs.keys()
        self._findings = {image: each for image, each in self._findings.items() if image in present}
        self._skipped = {image: each for image, each in self._skipped.items() if image in present}
        ripe = [key for key in sorted(signs, key=signs.__getitem__) if now >= self._seen[key] + signs[key]]
        due = [image for sign, image in ripe if (sign, image) not in self._verified]
        due += [image for image, (_, at) in self._findings.items() if now >= at]
        bundled = [store.images.get(full_reference(artifact.ref), "") for artifact in spec.running.artifacts]
        if self._scan_at is not None and now >= self._scan_at:
            self._scan_at = None
            self._unscanned = sorted(present, key=bundled.__contains__)
        while self._unscanned and self._clock() < now + TURN_S:
            if (image := self._unscanned.pop()) in present and await self._has_lost_data(store, image):
                due.append(image)
        self._queue = list(dict.fromkeys((*filter(set(due).__contains__, bundled), *self._queue, *due)))
        self._verified.update(ripe)
        await self._verify(store, spec)

    async def _has_lost_data(self, store: ContainerdStore, image: str) -> bool:
        try:
            return await within(MAX_SECONDS, self._repair.has_lost_data(store, image))
        except (KubefortError, OSError):  # the verification says why
            return True

    async def _verify(self, store: ContainerdStore, spec: NodeSpec) -> None:
        """Verify and repair the images in the queue. After TURN_S, leave the rest to the next check."""
        end = self._clock() + TURN_S
        done = set[str]()
        present = set(store.images.values())
        while self._queue and self._clock() < end:
            done.add(image := self._queue.pop(0))
            if image not in present:
                continue
            repairs = self._repair.count
            try:
                finding = await self._repair.repair(store, image, spec.running.artifacts)
            except (KubefortError, OSError) as error:
                self._skipped[image] = f"{name_of(store, image)} ({quoted('the reason', describe(error)[:200])})"
                self._note(image, self._findings[image][0] if image in self._findings else None)
                continue
            self._skipped.pop(image, None)
            self._note(image, finding)
            if self._repair.count > repairs:  # damage rarely comes alone
                self._queue += present - done - set(self._queue)
            if finding or self._repair.count > repairs:
                store = (await containerd_damage.inspect(self._host))[0]

    def _image_findings(self) -> Iterator[Check]:
        """Yield at most ten damaged images, errors first, and those of failing pods that were not checked."""
        yield from sorted((finding for finding, _ in self._findings.values()), key=lambda each: each.severity)[:10]
        if skipped := sorted({self._skipped[image] for _, image in self._seen if image in self._skipped}):
            yield findings.IMAGE_NOT_CHECKED.check(
                f"{len(skipped)} image(s) were not checked for damage, such as {skipped[0]}"
            )

    def _note(self, image: str, finding: Check | None) -> None:
        is_repeated = self._findings.pop(image, None) is not None
        self._pauses = {each: pause for each, pause in self._pauses.items() if each in self._findings or each == image}
        if finding is not None:
            self._pauses[image] = min(2 * self._pauses[image], MAX_RETRY_S) if is_repeated else RETRY_S
            self._findings[image] = finding, self._clock() + self._pauses[image]

    def _signs(self, store: ContainerdStore, spec: NodeSpec) -> Iterator[tuple[str, str, float]]:
        """Yield each sign of trouble, an image that may cause it, and the seconds for which the sign must last."""
        running = {each.id for each in store.containers if store.is_running(each.id)}
        idle = set(store.images.values()) - {
            store.images.get(each.image) for each in store.containers if each.id in running
        }
        minute = self._clock() // 60  # limits how often a lasting sign is followed up
        # A sandbox that cannot start leaves no record, and its image is tiny.
        for pause in (artifact for artifact in spec.running.artifacts if artifact.name == "pause"):
            yield f"{minute}", store.images.get(full_reference(pause.ref), ""), 1.0
        pods: dict[str, list[StoredContainer]] = defaultdict(list)
        for container in (each for each in store.containers if each.kind):
            pods[container.pod].append(container)
        stuck: list[StoredContainer] = []
        for containers in pods.values():
            newest = containers[-1]
            up = {each.kind for each in containers if each.id in running}
            has_ended = newest.kind == "container" and newest.id not in running
            has_failed = has_ended and cri.has_failed(self._host.root, newest.id)
            if has_ended and (up or has_failed):
                yield f"{newest.pod} {minute}", store.images.get(newest.image, ""), 1.0
            stuck += [newest] if up == {"sandbox"} and not has_failed else []
        stuck.sort(key=lambda each: each.created)
        for each in stuck[:1] + stuck[-MAX_STUCK:]:  # any of them leads to the same images
            yield from ((each.id, image, STUCK_S) for image in idle)
