"""Repair the images of pods that fail, and report damage to containerd and Docker that the agent must leave alone.

A failing pod only selects the images to verify. An image is repaired only if its files differ from its content.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError, describe
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.text import quoted
from kubefort.system import startup
from kubefort.system.retry import within

from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher, Scope
from kubefort_agent.features.healing import containerd_damage, rebuildable
from kubefort_agent.features.healing.image_repair import MAX_SECONDS, ImageRepair, name_of
from kubefort_agent.features.healing.runtime_state import docker_state
from kubefort_agent.system.runtimes import bolt, cri, docker
from kubefort_agent.system.runtimes.containerd import NAMESPACE, full_reference
from kubefort_agent.system.runtimes.containerd_store import ContainerdStore, StoredContainer, Token

STUCK_S = 40.0
"""A pod that has no container after this long may have a damaged image, and containerd does not record which."""
MAX_STUCK = 5
"""How many of the newest such pods are followed, in addition to the oldest one."""
BRIEF_S = 1.0
"""How long any other symptom must last."""
NEW_SANDBOX_S = 30.0
"""For how long the start of a sandbox vouches for its image."""
MAX_FINDINGS = 10
TURN_S = 60.0
"""How long one check may scan images, and how long it may verify them. The next check continues."""
RETRY_S = 30.0
MAX_RETRY_S = 300.0
"""Until a repair that failed is tried again. The pause doubles, because each attempt may count against a pull quota."""
SCAN_S = 60.0
"""After this long, the agent looks once for emptied files in all images: a container can run in spite of them."""


class _Symptom(NamedTuple):
    """A sign of trouble that a damaged image could cause. Each one leads to one verification of the image.

    Attributes:
        id: Tells the symptoms of one image apart.
        min_duration_s: How long the symptom must last before the image is verified.
    """

    id: str
    image: str
    min_duration_s: float


class _FailedRepair(NamedTuple):
    """The finding about an image that stays damaged. The next attempt is at `retry_at`, after a pause of `pause_s`."""

    finding: Check
    pause_s: float
    retry_at: float


class DockerWatcher(HostWatcher):
    """Reports the damage to Docker's data that the agent must leave alone.

    It is separate from ContainerdWatcher, because Docker hangs while containerd is down.
    """

    name = "docker-data"
    delay_s = 5.0
    interval_s = 5.0
    deadline_s = 600.0
    repairs = True

    def is_needed(self, spec: NodeSpec) -> bool:
        return bool(docker_state(spec.running).containers)

    async def check(self) -> FindingsUpdate:
        host = self._host
        spec = self._spec_to_heal()
        if spec is None or not spec.reaches("node"):
            return ()
        state = docker_state(spec.running)
        if not state.containers:
            return ()
        damage = await state.damage(host)  # also records the result that `all_run` returns
        if state.all_run(host):
            for moved_state in rebuildable.tried(host, docker.home(host)):
                await moved_state.recovered(host)
        return (damage.blocker,) if damage and damage.blocker else ()


class ContainerdWatcher(HostWatcher):
    """Repairs damaged images, and reports the damage to containerd's data that the agent must leave alone.

    A check reads nothing while that data stays the same. A repair may download a large image. Images are named by
    their digest.
    """

    name = "containerd-data"
    delay_s = 5.0
    interval_s = 5.0
    deadline_s = 1800.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._repair = ImageRepair(self._host)
        # The state of containerd's data at the last check, if that check left nothing to do.
        self._idle_token: Token | None = None
        # When the one scan of all images starts. None once it has started.
        self._scan_at: float | None = self._clock() + SCAN_S
        # The images that the scan has not reached. It takes them from the end.
        self._unscanned: list[str] = []
        self._first_seen: dict[_Symptom, float] = {}
        # The symptoms whose image has been put in the queue.
        self._handled: set[_Symptom] = set()
        # The images to verify.
        self._queue: list[str] = []
        self._failed_repairs: dict[str, _FailedRepair] = {}
        # Image that could not be verified → its name and the reason.
        self._skipped: dict[str, str] = {}
        # The IDs of the running containers that containerd had no record of at the last check.
        self._unknown_containers: set[str] = set()
        self._newest_sandbox: str | None = None
        self._newest_sandbox_seen_at = 0.0

    async def check(self) -> FindingsUpdate:
        """Report damage to containerd's databases that the agent may not repair, or else verify and repair images.

        Return the findings, or None to keep the last ones because nothing has changed since a check that left
        nothing to do.
        """
        host = self._host
        spec = self._spec_to_heal()
        if spec is None or not spec.reaches("prepared"):
            self._idle_token = None
            self._failed_repairs = {}
            return ()
        if self._idle_token and self._idle_token.is_current() and not self._is_scan_or_retry_due():
            return None  # keeps the last findings
        self._idle_token = None
        store, damage = await containerd_damage.inspect(host)
        if damage:
            error = await containerd_damage.failure(host, damage)
            if error is None:  # containerd has not confirmed the damage
                return ()
            blocker = containerd_damage.blocker(host, store, damage, error)
            return (blocker,) if blocker else ()
        container_findings = self._check_unknown_containers(store)
        if not is_paused(spec):
            # Report first, because a repair can take long.
            self._report.warn(self.name, (*container_findings, *self._image_findings()))
            await self._heal(store, spec)
        return (*container_findings, *self._image_findings())

    def _is_scan_or_retry_due(self) -> bool:
        now = self._clock()
        is_scan_due = self._scan_at is not None and now >= self._scan_at
        return is_scan_due or any(now >= failed.retry_at for failed in self._failed_repairs.values())

    async def _heal(self, store: ContainerdStore, spec: NodeSpec) -> None:
        """Record that containerd's databases are valid, and verify and repair the images that are due."""
        host = self._host
        containerd_damage.remember_users(host, store)
        if store.images:
            await containerd_damage.state(store).recovered(host)
        if not containerd_damage.has_invalid_id(host, store):
            await containerd_damage.id_state(store).recovered(host)
        if store.is_plain:
            await self._check_images(store, spec)
        unhandled_symptoms = self._first_seen.keys() - self._handled
        has_work_left = self._unknown_containers or self._queue or self._unscanned or unhandled_symptoms
        has_just_booted = startup.seconds_left(host.root) > 0  # some symptoms do not count yet
        if not has_work_left and not has_just_booted:
            self._idle_token = store.token  # lets `check` skip its work until containerd's data changes

    def _check_unknown_containers(self, store: ContainerdStore) -> tuple[Check, ...]:
        """Return a finding if containers run that containerd has had no record of at two checks in a row."""
        recorded = {container.id for container in store.containers}
        recorded.update(bolt.at(store.records, NAMESPACE, "sandboxes"))
        previously_unknown = self._unknown_containers
        self._unknown_containers = store.in_pods() - recorded
        lost = sorted(previously_unknown & self._unknown_containers)
        if not lost:
            return ()
        message = f"{len(lost)} containers run that containerd does not know, such as {lost[0][:13]}"
        return (findings.RUNTIME_NEEDS_REBOOT.check(message),)

    async def _check_images(self, store: ContainerdStore, spec: NodeSpec) -> None:
        """Queue the images that a symptom, a retry or the scan points to, and then verify the queue."""
        now = self._clock()
        present = set(store.images.values())
        symptoms = [symptom for symptom in self._symptoms(store, spec) if symptom.image in present]
        self._first_seen = {symptom: self._first_seen.get(symptom, now) for symptom in symptoms}
        self._handled.intersection_update(symptoms)
        self._forget_removed_images(present)

        lasting = self._lasting_symptoms(now)
        due = [symptom.image for symptom in lasting if symptom not in self._handled]
        due += [image for image, failed in self._failed_repairs.items() if now >= failed.retry_at]
        bundled = _bundled_images(store, spec.running.artifacts)
        due += await self._continue_scan(store, bundled, now)

        # The images of the bundle go first. No image is queued twice.
        urgent = [image for image in bundled if image in due]
        self._queue = list(dict.fromkeys(urgent + self._queue + due))
        self._handled.update(lasting)
        await self._verify(store, spec)

    def _forget_removed_images(self, present: set[str]) -> None:
        self._failed_repairs = {image: failed for image, failed in self._failed_repairs.items() if image in present}
        self._skipped = {image: reason for image, reason in self._skipped.items() if image in present}

    def _lasting_symptoms(self, now: float) -> list[_Symptom]:
        """Return the symptoms that have lasted long enough, starting with those that need the least time."""
        lasting = [symptom for symptom, since in self._first_seen.items() if now >= since + symptom.min_duration_s]
        return sorted(lasting, key=lambda symptom: symptom.min_duration_s)

    async def _continue_scan(self, store: ContainerdStore, bundled: list[str], now: float) -> list[str]:
        """Start or continue the scan of all images, for up to TURN_S. Return those that show signs of lost data."""
        present = set(store.images.values())
        if self._scan_at is not None and now >= self._scan_at:
            self._scan_at = None
            # The images of the bundle sort last, so they are scanned first.
            self._unscanned = sorted(present, key=lambda image: image in bundled)
        suspects = []
        while self._unscanned and self._clock() < now + TURN_S:
            image = self._unscanned.pop()
            if image in present and await self._has_lost_data(store, image):
                suspects.append(image)
        return suspects

    async def _has_lost_data(self, store: ContainerdStore, image: str) -> bool:
        try:
            return await within(MAX_SECONDS, self._repair.has_lost_data(store, image))
        except KubefortError, OSError:  # the verification says why
            return True

    async def _verify(self, store: ContainerdStore, spec: NodeSpec) -> None:
        """Verify and repair the images in the queue. After TURN_S, leave the rest to the next check."""
        deadline = self._clock() + TURN_S
        done: set[str] = set()
        present = set(store.images.values())
        while self._queue and self._clock() < deadline:
            image = self._queue.pop(0)
            done.add(image)
            if image not in present:
                continue
            repairs_before = self._repair.count
            try:
                finding = await self._repair.repair(store, image, spec.running.artifacts)
            except (KubefortError, OSError) as error:
                self._skipped[image] = f"{name_of(store, image)} ({quoted('the reason', describe(error)[:200])})"
                # This attempt has shown nothing, so the finding of an earlier one stays.
                if earlier := self._failed_repairs.get(image):
                    self._record_failure(image, earlier.finding)
                continue
            self._skipped.pop(image, None)
            if finding:
                self._record_failure(image, finding)
            else:
                self._failed_repairs.pop(image, None)
            was_repaired = self._repair.count > repairs_before
            if was_repaired:  # damage rarely comes alone, so verify all other images too
                self._queue += present - done - set(self._queue)
            if finding or was_repaired:  # the attempt may have changed containerd's data
                store, _ = await containerd_damage.inspect(self._host)

    def _image_findings(self) -> Iterator[Check]:
        """Yield the findings about damaged images, and one about the images of failing pods that were not checked."""
        damaged = [failed.finding for failed in self._failed_repairs.values()]
        damaged.sort(key=lambda finding: finding.severity)  # "error" sorts before "warning"
        yield from damaged[:MAX_FINDINGS]
        suspected = {symptom.image for symptom in self._first_seen}
        skipped = sorted({reason for image, reason in self._skipped.items() if image in suspected})
        if skipped:
            yield findings.IMAGE_NOT_CHECKED.check(
                f"{len(skipped)} image(s) were not checked for damage, such as {skipped[0]}"
            )

    def _record_failure(self, image: str, finding: Check) -> None:
        """Keep the finding about an image, and schedule the next attempt after twice the last pause."""
        earlier = self._failed_repairs.pop(image, None)
        pause_s = min(2 * earlier.pause_s, MAX_RETRY_S) if earlier else RETRY_S
        self._failed_repairs[image] = _FailedRepair(finding, pause_s, retry_at=self._clock() + pause_s)

    def _has_sandbox_just_started(self, store: ContainerdStore, running: set[str]) -> bool:
        """Return whether the newest sandbox runs, and was first seen within NEW_SANDBOX_S."""
        sandbox_ids = [container.id for container in store.containers if container.kind == "sandbox"]
        if not sandbox_ids or sandbox_ids[-1] not in running:
            return False
        if sandbox_ids[-1] != self._newest_sandbox:
            self._newest_sandbox = sandbox_ids[-1]
            self._newest_sandbox_seen_at = self._clock()
        return self._clock() - self._newest_sandbox_seen_at < NEW_SANDBOX_S

    def _symptoms(self, store: ContainerdStore, spec: NodeSpec) -> Iterator[_Symptom]:
        """Yield the current signs of trouble, once for each image that may cause them."""
        running = {container.id for container in store.containers if store.is_running(container.id)}
        # With the minute in its ID, a symptom that lasts is followed up once a minute.
        minute = self._clock() // 60

        # After a power loss, every container has failed. That shows nothing until the kubelet has tried the pod again.
        has_just_booted = startup.seconds_left(self._host.root) > 0

        # A sandbox that cannot start leaves no record. Its image is tiny, so that is a suspect unless it has just run.
        has_kubelet = spec.reaches("etcd" if spec.is_control_plane else "node")
        if has_kubelet and not self._has_sandbox_just_started(store, running):
            pause_artifacts = [artifact for artifact in spec.running.artifacts if artifact.name == "pause"]
            for image in _bundled_images(store, pause_artifacts):
                yield _Symptom(f"{minute}", image, BRIEF_S)

        # The newest container of each pod in which only the sandbox runs.
        stuck: list[StoredContainer] = []
        for containers in _containers_by_pod(store):
            newest = containers[-1]
            running_kinds = {container.kind for container in containers if container.id in running}
            if has_just_booted and not running_kinds:
                continue
            has_ended = newest.kind == "container" and newest.id not in running  # the other kind is "sandbox"
            has_failed = has_ended and cri.has_failed(self._host.root, newest.id)
            ended_in_running_pod = has_ended and bool(running_kinds)
            if (has_failed or ended_in_running_pod) and newest.image in store.images:
                yield _Symptom(f"{newest.pod} {minute}", store.images[newest.image], BRIEF_S)
            if running_kinds == {"sandbox"} and not has_failed:
                stuck.append(newest)
        yield from _symptoms_of_stuck_pods(store, stuck, running)


def _bundled_images(store: ContainerdStore, artifacts: Iterable[Artifact]) -> list[str]:
    """Return the digests of those artifacts that containerd has as images."""
    names = [full_reference(artifact.ref) for artifact in artifacts]
    return [store.images[name] for name in names if name in store.images]


def _containers_by_pod(store: ContainerdStore) -> list[list[StoredContainer]]:
    """Return the sandboxes and containers of each pod, oldest first."""
    pods: dict[str, list[StoredContainer]] = defaultdict(list)
    for container in store.containers:
        if container.kind is not None:
            pods[container.pod].append(container)
    return list(pods.values())


def _symptoms_of_stuck_pods(
    store: ContainerdStore, stuck: list[StoredContainer], running: set[str]
) -> Iterator[_Symptom]:
    """Suspect every image from which no container runs: containerd does not record which one a pod waits for."""
    images_in_use = {store.images.get(container.image) for container in store.containers if container.id in running}
    idle_images = set(store.images.values()) - images_in_use
    oldest_first = sorted(stuck, key=lambda container: container.created)
    # A few pods are enough, because any of them leads to the same images.
    for container in oldest_first[:1] + oldest_first[-MAX_STUCK:]:
        for image in idle_images:
            yield _Symptom(container.id, image, STUCK_S)
