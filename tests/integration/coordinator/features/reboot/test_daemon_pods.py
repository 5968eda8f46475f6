"""Which pods are deleted after a host's boot, and how often the coordinator looks for them."""

import contextlib
from collections.abc import AsyncIterator

import msgspec
import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.document import Object
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, WebhookFailed
from kubefort_coordinator.features.reboot import daemon_pods

from tests.support.coordinator.running import Running

WORKER = "w-1"
BY_KUBELET = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
TERMINATED = {"phase": "Failed", "reason": "Terminated", "conditions": [BY_KUBELET]}
DAEMON_SET = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "proxy", "controller": True}


def make_pod(name: str, namespace: str = "shop", host: str = WORKER, status: Object = TERMINATED) -> Object:
    metadata = {"name": name, "namespace": namespace, "uid": f"uid-{name}", "ownerReferences": [DAEMON_SET]}
    return {"metadata": metadata, "spec": {"nodeName": host}, "status": status}


@pytest.mark.parametrize(
    ("status", "blocks"),
    [
        (TERMINATED, True),
        ({"phase": "Failed", "reason": "NodeShutdown"}, True),
        ({"phase": "Failed", "conditions": [BY_KUBELET]}, True),
        (TERMINATED | {"phase": "Succeeded"}, False),
        (TERMINATED | {"phase": "Running"}, False),
        (TERMINATED | {"reason": "Evicted"}, False),
        (TERMINATED | {"reason": "Preempting"}, False),
        ({"phase": "Failed", "reason": "OutOfcpu"}, False),
        ({"phase": "Failed", "conditions": [BY_KUBELET | {"reason": "EvictionByEvictionAPI"}]}, False),
        ({"phase": "Failed", "conditions": [BY_KUBELET | {"status": "False"}]}, False),
        ({"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"reason": "Terminated"}}}]}, False),
        ({"phase": "Failed", "message": "Pod was terminated in response to imminent node shutdown."}, False),
    ],
)
def test_only_the_kubelets_word_about_a_shutdown_counts(status: Object, blocks: bool) -> None:
    assert daemon_pods.blocks_its_replacement(make_pod("a", status=status)) == blocks


@pytest.mark.parametrize(
    "metadata",
    [
        {"ownerReferences": []},
        {"ownerReferences": [DAEMON_SET | {"apiVersion": "example.com/v1"}]},
        {"ownerReferences": [DAEMON_SET | {"kind": "ReplicaSet"}]},
        {
            "ownerReferences": [
                DAEMON_SET | {"controller": False},
                DAEMON_SET | {"apiVersion": "batch/v1", "kind": "Job"},
            ]
        },
        {"deletionTimestamp": "2026-01-01T00:00:00Z"},
    ],
)
def test_a_pod_of_another_controller_or_one_that_is_being_deleted_stays(metadata: Object) -> None:
    pod = make_pod("a")
    pod["metadata"] |= metadata
    assert not daemon_pods.blocks_its_replacement(pod)


class Cluster:
    """The controller, and an API server with `pods`. `errors` has what a deletion raises, by namespace."""

    def __init__(self, running: Running) -> None:
        self.coordinator = running.world.coordinator
        self.controller = daemon_pods.DaemonPodsAfterBoot(self.coordinator, running.world.server.runner)
        self.pods: list[Object] = []
        self.errors: dict[str, KubefortError] = {}
        self.selectors: list[str] = []
        self.attempts: list[str] = []

    async def pages(self, kind: str, labels: str, fields: str) -> AsyncIterator[list[Object]]:
        self.selectors.append(fields)
        for pod in list(self.pods):
            yield [pod]

    async def delete_exactly(self, kind: str, name: str, namespace: str, api_version: str, uid: str) -> None:
        self.attempts.append(name)
        if namespace in self.errors:
            raise self.errors[namespace]
        self.pods = [pod for pod in self.pods if pod["metadata"]["uid"] != uid]

    def boot(self, boot_id: str) -> None:
        session = self.coordinator.sessions.session(WORKER)
        assert session.status is not None
        session.status = msgspec.structs.replace(session.status, boot_id=boot_id)

    def names(self) -> list[str]:
        return [pod["metadata"]["name"] for pod in self.pods]


@pytest.fixture
async def cluster(running: Running, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose hosts' first boots were handled."""
    assert (await running.bootstrap()).status == "succeeded"
    await running.world.host_named(WORKER).stop()  # its agent would report its own boot ID again
    cluster = Cluster(running)
    monkeypatch.setattr(running.fakes.kubernetes, "pages", cluster.pages)
    monkeypatch.setattr(running.fakes.kubernetes, "delete_exactly", cluster.delete_exactly, raising=False)
    cluster.boot("first")
    await cluster.controller.check()
    cluster.selectors.clear()
    return cluster


async def test_pods_are_listed_once_for_each_boot_and_deleted_only_on_that_host(cluster: Cluster) -> None:
    cluster.pods = [make_pod("ended"), make_pod("elsewhere", host="w-2")]
    await cluster.controller.check()
    assert cluster.selectors == []

    cluster.boot("second")
    await cluster.controller.check()
    assert cluster.names() == ["elsewhere"]

    # The next shutdown has begun, and the kubelet would reject every replacement.
    cluster.pods = [make_pod("rejected")]
    await cluster.controller.check()
    assert cluster.names() == ["rejected"]
    assert cluster.selectors == [f"status.phase=Failed,spec.nodeName={WORKER}"]


async def test_a_new_leader_handles_a_boot_that_it_did_not_see(cluster: Cluster, running: Running) -> None:
    cluster.pods = [make_pod("ended")]
    await daemon_pods.DaemonPodsAfterBoot(cluster.coordinator, running.world.server.runner).check()
    assert cluster.names() == []


async def test_a_boot_is_handled_when_the_api_server_returns(cluster: Cluster) -> None:
    cluster.pods = [make_pod("ended")]
    cluster.errors = {"shop": Unavailable("no API server answers")}
    cluster.boot("second")
    with pytest.raises(Unavailable):
        await cluster.controller.check()
    cluster.errors = {}
    await cluster.controller.check()
    assert cluster.names() == []


async def test_a_paused_host_is_left_alone(cluster: Cluster) -> None:
    cluster.coordinator.publisher.update_host(WORKER, paused_until=cluster.coordinator.clock() + 3600)
    cluster.boot("second")
    await cluster.controller.check()
    assert cluster.selectors == []


async def test_many_pods_of_a_tenant_do_not_delay_kube_proxy(cluster: Cluster) -> None:
    cluster.pods = [make_pod(f"tenant-{number}") for number in range(daemon_pods.MAX_DELETIONS_PER_CHECK + 10)]
    cluster.pods.append(make_pod("kube-proxy", "kube-system"))
    cluster.boot("second")
    await cluster.controller.check()
    assert cluster.attempts[0] == "kube-proxy"
    assert len(cluster.attempts) == daemon_pods.MAX_DELETIONS_PER_CHECK
    await cluster.controller.check()
    assert cluster.names() == []


async def test_a_refusal_is_final_and_stops_no_other_deletion(cluster: Cluster) -> None:
    cluster.pods = [make_pod("protected", "bank"), make_pod("ended")]
    cluster.errors = {"bank": ApiError(403, "Forbidden", "a policy denies it")}
    cluster.boot("second")
    await cluster.controller.check()
    await cluster.controller.check()
    assert cluster.attempts == ["protected", "ended"]


async def test_a_dead_webhook_is_tried_again_for_a_limited_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.pods = [make_pod("hooked", "bank"), make_pod("also-hooked", "bank"), make_pod("ended")]
    cluster.errors = {"bank": WebhookFailed("cannot call the webhook")}
    cluster.boot("second")
    await cluster.controller.check()
    await cluster.controller.check()
    monkeypatch.setattr(daemon_pods, "GIVE_UP_AFTER_S", -1.0)
    await cluster.controller.check()
    assert cluster.attempts == ["hooked", "ended", "hooked"]


@pytest.mark.parametrize(
    "error",
    [ApiError(403, "Forbidden", "a policy denies it"), WebhookFailed("cannot call the webhook"), Unavailable("slow")],
)
async def test_many_pods_that_cannot_be_deleted_do_not_hold_up_the_pod_network(
    cluster: Cluster, error: KubefortError
) -> None:
    cluster.pods = [make_pod(f"tenant-{number}", "bank") for number in range(daemon_pods.MAX_DELETIONS_PER_CHECK)]
    cluster.pods.append(make_pod("flannel", "kube-flannel"))
    cluster.errors = {"bank": error}
    cluster.boot("second")
    for _ in range(2):
        with contextlib.suppress(Unavailable):
            await cluster.controller.check()
    assert "flannel" not in cluster.names()


async def test_many_refused_pods_are_each_tried_once(cluster: Cluster) -> None:
    cluster.pods = [make_pod(f"tenant-{number}", "bank") for number in range(daemon_pods.MAX_DELETIONS_PER_CHECK + 1)]
    cluster.errors = {"bank": ApiError(403, "Forbidden", "a policy denies it")}
    cluster.boot("second")
    for _ in range(3):
        await cluster.controller.check()
    assert cluster.attempts == cluster.names()
