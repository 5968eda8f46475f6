"""After a host's boot, delete the DaemonSet pods that its shutdown left Failed, so that they are replaced at once.

A Failed pod blocks its replacement until the DaemonSet controller deletes it. That controller waits between two such
deletions for the same DaemonSet and node: 1 s at first, then twice as long each time, up to 15 minutes. It starts over
only after 30 minutes without one (failedPodsBackoff in pkg/controller/daemon). One shutdown can double the wait several
times, because the kubelet also rejects each replacement until the host is off.

If something else deletes the pod, the controller replaces it without waiting. Its back-off stays as it is, and still
applies if the new pod fails. A Succeeded pod needs no help, because the controller deletes it at once.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort.errors import Unavailable
from kubefort.model.document import Object
from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient, WebhookFailed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.lifecycle.workloads.owners import owner_of

LOG = log.get("reboot")

MIN_INTERVAL_S = 2.0
HOSTS_PER_EXTRA_SECOND = 250
"""The pause between two checks grows with the cluster, so that one list serves all hosts that boot together."""
GIVE_UP_AFTER_S = 900.0
"""The longest back-off of the DaemonSet controller. By then, it has deleted the pods itself."""
MAX_DELETIONS_PER_CHECK = 200

_DAEMON_SET_LABEL = "controller-revision-hash"
"""Every pod that a DaemonSet creates has this label. The pods of Jobs, which can be thousands, do not."""
_SHUTDOWN_REASONS = ("Terminated", "NodeShutdown")
"""The status.reason of a pod that the kubelet stopped for a shutdown, and of one that it rejected during a shutdown."""


class EndedPod(NamedTuple):
    """A DaemonSet's pod that the shutdown of `host` has ended."""

    host: str
    namespace: str
    name: str
    uid: str


@dataclass
class _SeenBoot:
    """A host's latest boot.

    Attributes:
        seen_at: When this coordinator learned of it, in monotonic seconds.
        refused_uids: The host's pods whose deletion a policy has forbidden. They are left to the DaemonSet controller.
    """

    boot_id: str
    seen_at: float
    is_handled: bool = False
    refused_uids: set[str] = field(default_factory=set)


def blocks_its_replacement(pod: Object) -> bool:
    """Return whether a pod belongs to a DaemonSet, and is Failed because its node was shutting down.

    The evidence is in the pod's status, which neither the pod nor a user who may edit its namespace can write.
    """
    status = pod.get("status", {})
    is_being_deleted = bool(pod["metadata"].get("deletionTimestamp"))
    if status.get("phase") != "Failed" or is_being_deleted or not owner_of(pod).is_daemon_set:
        return False
    # An eviction or a preemption sets the same condition as a shutdown, but has a reason of its own.
    if status.get("reason"):
        return status["reason"] in _SHUTDOWN_REASONS
    # The kubelet can lose the reason when it computes the status again, while the condition stays.
    return any(_is_termination_by_kubelet(condition) for condition in status.get("conditions") or ())


def _is_termination_by_kubelet(condition: Object) -> bool:
    is_disrupted = condition.get("type") == "DisruptionTarget" and condition.get("status") == "True"
    return is_disrupted and condition.get("reason") == "TerminationByKubelet"


class DaemonPodsAfterBoot(Controller):
    """Delete the pods that block their replacements, once for each boot of a host.

    Once is enough: when the agent reports a new boot, the kubelet that was shutting down can end no more pods. Boots
    are remembered only in memory. A new leader handles the current boot of every host, because it may have missed one.
    """

    name = "daemon-pods-after-boot"
    interval_s = MIN_INTERVAL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._boots: dict[str, _SeenBoot] = {}
        self._seen_change_count = -1
        self._failing_namespaces: set[str] = set()  # where a deletion has failed, for as long as any host is due

    async def check(self) -> None:
        self._seen_change_count = self._coordinator.changed.count
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        self._follow_boots()
        self.interval_s = MIN_INTERVAL_S + len(self._boots) / HOSTS_PER_EXTRA_SECOND
        hosts = {host for host in self._boots if self._is_due(host)}
        if not hosts:
            self._failing_namespaces.clear()
            return

        api = self._coordinator.kubernetes()
        pods = await self._list_ended_pods(api, hosts)
        hosts_to_retry = await self._delete(api, pods)
        may_have_more_pods = len(pods) == MAX_DELETIONS_PER_CHECK
        if not may_have_more_pods:
            for host in hosts - hosts_to_retry:
                self._boots[host].is_handled = True

    async def idle(self) -> None:
        if all(boot.is_handled for boot in self._boots.values()):
            await self._coordinator.changed.wait(self._seen_change_count)

    def _follow_boots(self) -> None:
        """Note each boot that an agent reports for the first time, and forget the hosts that were removed."""
        coordinator = self._coordinator
        boots = {}
        for host in coordinator.hosts.members():
            status = coordinator.sessions.session(host.name).status
            if status is None or not status.boot_id:
                continue
            boot = self._boots.get(host.name)
            if boot is None or boot.boot_id != status.boot_id:
                boot = _SeenBoot(status.boot_id, seen_at=coordinator.monotonic())
            boots[host.name] = boot
        self._boots = boots

    def _is_due(self, host: str) -> bool:
        """Return whether a host's latest boot is yet to be handled, and the operator has not paused the host."""
        boot = self._boots[host]
        if boot.is_handled or self._coordinator.monotonic() - boot.seen_at > GIVE_UP_AFTER_S:
            return False
        return not self._coordinator.hosts.is_paused(host)

    async def _list_ended_pods(self, api: KubernetesClient, hosts: Collection[str]) -> list[EndedPod]:
        """Return the first MAX_DELETIONS_PER_CHECK of the pods that block their replacements on these hosts."""
        fields = "status.phase=Failed"
        if len(hosts) == 1:
            (only_host,) = hosts
            fields += f",spec.nodeName={only_host}"
        ended: list[EndedPod] = []
        async for page in api.pages("Pod", labels=_DAEMON_SET_LABEL, fields=fields):
            for pod in page:
                host = pod["spec"].get("nodeName")
                if host not in hosts or not blocks_its_replacement(pod):
                    continue
                metadata = pod["metadata"]
                if metadata["uid"] not in self._boots[host].refused_uids:
                    ended.append(EndedPod(host, metadata["namespace"], metadata["name"], metadata["uid"]))
            ended.sort(key=self._position)
            del ended[MAX_DELETIONS_PER_CHECK:]
        return ended

    def _position(self, pod: EndedPod) -> int:
        """Return a pod's place in the order of deletion, lowest first."""
        if pod.namespace == "kube-system":  # no number of other pods delays kube-proxy
            return 0
        # A webhook that fails may be waiting for the pod network, whose pods are often in a namespace of their own.
        if pod.namespace in self._failing_namespaces:
            return 2
        return 1

    async def _delete(self, api: KubernetesClient, pods: list[EndedPod]) -> set[str]:
        """Delete pods, and return the hosts on which another attempt may delete more. Raises Unavailable."""
        deleted_by_host: Counter[str] = Counter()
        blocked_namespaces: set[str] = set()
        for pod in pods:
            if pod.namespace in blocked_namespaces:  # each request would wait for the same webhook
                continue
            try:
                await api.delete_exactly("Pod", pod.name, pod.namespace, "v1", pod.uid)
            except WebhookFailed:
                blocked_namespaces.add(pod.namespace)
                self._failing_namespaces.add(pod.namespace)
            except Unavailable:  # the API server is down, or a webhook outlasts the request
                self._failing_namespaces.add(pod.namespace)
                raise
            except ApiError as error:
                self._boots[pod.host].refused_uids.add(pod.uid)
                LOG.warning("cannot delete an ended pod", namespace=pod.namespace, pod=pod.name, error=error.message)
            else:
                deleted_by_host[pod.host] += 1
        for host, count in deleted_by_host.items():
            message = f"deleted DaemonSet pods that a shutdown had ended, so that they are replaced at once: {count}"
            self._coordinator.events.record(host, "DaemonPodsDeleted", message)
        return {pod.host for pod in pods if pod.namespace in blocked_namespaces}
