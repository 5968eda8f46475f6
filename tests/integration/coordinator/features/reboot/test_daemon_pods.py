"""Which pods are deleted after a host's boot, and how often the coordinator looks for them."""

import contextlib

import pytest
from kubefort.errors import Unavailable
from kubefort_coordinator.features.reboot import daemon_pods

from tests.explore import rest

BY_KUBELET = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
TERMINATED = {"phase": "Failed", "reason": "Terminated", "conditions": [BY_KUBELET]}
DAEMON_SET = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "proxy", "controller": True}
FORBIDDEN = rest.status(403, "Forbidden", "a policy denies it")
DEAD_WEBHOOK = rest.status(500, "InternalError", "cannot call the webhook")
UNAVAILABLE = rest.status(503, "ServiceUnavailable")
MAX_DELETIONS = 5


def make_pod(name, namespace="shop", host="w1", status=TERMINATED):
    metadata = {"name": name, "namespace": namespace, "ownerReferences": [DAEMON_SET]}
    metadata["labels"] = {"controller-revision-hash": "1"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"nodeName": host}, "status": status}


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
def test_only_the_kubelets_word_about_a_shutdown_counts(status, blocks):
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
def test_a_pod_of_another_controller_or_one_that_is_being_deleted_stays(metadata):
    pod = make_pod("a")
    pod["metadata"] |= metadata
    assert not daemon_pods.blocks_its_replacement(pod)


class EndedPods:
    """Runs the controller one check at a time, and logs its requests. `refusals` answers deletions, by namespace."""

    def __init__(self, cluster):
        self.refusals, self.selectors, self.attempts = {}, [], []
        self._cluster = cluster
        self._controller = daemon_pods.DaemonPodsAfterBoot(cluster.coordinator, cluster.runner)
        self.check()  # for the hosts' first boots
        cluster.intercept(self._answer)

    def _answer(self, request):
        if request.method == "DELETE":
            self.attempts.append(request.name)
            return self.refusals.get(request.target.namespace)
        if request.target.resource == "pods":
            self.selectors.append(request.target.query["fieldSelector"])
        return None

    def add(self, *pods):
        for pod in pods:
            self._cluster.api.add(pod, pinned=True)

    def boot(self, *hosts):
        self._cluster.power_off(*hosts, cleanly=True)
        self._cluster.power_on(*hosts)

    def check(self):
        self._cluster.do(self._controller.check)

    def names(self):
        pods = self._cluster.api.all("pods")
        return [pod["metadata"]["name"] for pod in pods if pod["status"]["phase"] == "Failed"]


@pytest.fixture
def ended(cluster, monkeypatch):
    monkeypatch.setattr(daemon_pods, "MAX_DELETIONS_PER_CHECK", MAX_DELETIONS)
    return EndedPods(cluster)


def tenants(count, namespace):
    return [make_pod(f"tenant-{number}", namespace) for number in range(count)]


def test_pods_are_listed_once_for_each_boot_and_deleted_only_on_that_host(ended):
    ended.add(make_pod("ended"), make_pod("elsewhere", host="cp1"))
    ended.check()
    assert ended.selectors == []

    ended.boot("w1")
    ended.check()
    assert ended.names() == ["elsewhere"]

    # The next shutdown has begun, and the kubelet would reject every replacement.
    ended.add(make_pod("rejected"))
    ended.check()
    assert ended.names() == ["elsewhere", "rejected"]
    assert ended.selectors == ["status.phase=Failed,spec.nodeName=w1"]

    ended.boot("w1", "w2")
    ended.check()
    assert (ended.names(), ended.selectors[1:]) == (["elsewhere"], ["status.phase=Failed"])


def test_a_new_leader_handles_a_boot_that_it_did_not_see(cluster, ended):
    ended.add(make_pod("ended"))
    cluster.start_controller("daemon-pods-after-boot")
    cluster.wait(10)
    assert (ended.attempts, ended.names()) == (["ended"], [])


def test_a_boot_is_handled_when_the_api_server_returns(ended):
    ended.add(make_pod("ended"))
    ended.refusals["shop"] = UNAVAILABLE
    ended.boot("w1")
    with pytest.raises(Unavailable):
        ended.check()
    ended.refusals.clear()
    ended.check()
    assert ended.names() == []


def test_a_paused_host_is_left_alone(cluster, ended):
    cluster.coordinator.publisher.update_host("w1", paused_until=cluster.now + 60)
    ended.boot("w1")
    ended.check()
    assert ended.selectors == []
    cluster.wait(61)
    ended.check()
    assert len(ended.selectors) == 1


def test_many_pods_of_a_tenant_do_not_delay_kube_proxy(ended):
    ended.add(*tenants(MAX_DELETIONS + 2, "shop"), make_pod("kube-proxy", "kube-system"))
    ended.boot("w1")
    ended.check()
    assert (ended.attempts[0], len(ended.attempts)) == ("kube-proxy", MAX_DELETIONS)
    ended.check()
    assert ended.names() == []


def test_a_refusal_is_final_and_stops_no_other_deletion(ended):
    ended.add(make_pod("protected", "bank"), make_pod("ended"))
    ended.refusals["bank"] = FORBIDDEN
    ended.boot("w1")
    ended.check()
    ended.check()
    assert ended.attempts == ["protected", "ended"]


def test_a_dead_webhook_is_tried_again_for_a_limited_time(cluster, ended):
    ended.add(make_pod("hooked", "bank"), make_pod("also-hooked", "bank"), make_pod("ended"))
    ended.refusals["bank"] = DEAD_WEBHOOK
    ended.boot("w1")
    ended.check()
    ended.check()
    cluster.wait(daemon_pods.GIVE_UP_AFTER_S + 1)
    ended.check()
    assert ended.attempts == ["hooked", "ended", "hooked"]


@pytest.mark.parametrize("refusal", [FORBIDDEN, DEAD_WEBHOOK, UNAVAILABLE])
def test_many_pods_that_cannot_be_deleted_do_not_hold_up_the_pod_network(ended, refusal):
    ended.add(*tenants(MAX_DELETIONS, "bank"), make_pod("flannel", "kube-flannel"))
    ended.refusals["bank"] = refusal
    ended.boot("w1")
    for remains in (True, False):
        with contextlib.suppress(Unavailable):
            ended.check()
        assert ("flannel" in ended.names()) == remains


def test_many_refused_pods_are_each_tried_once(ended):
    ended.add(*tenants(MAX_DELETIONS + 1, "bank"))
    ended.refusals["bank"] = FORBIDDEN
    ended.boot("w1")
    for _ in range(3):
        ended.check()
    assert ended.attempts == ended.names() == [f"tenant-{number}" for number in range(MAX_DELETIONS + 1)]
