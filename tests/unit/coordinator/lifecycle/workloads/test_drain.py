"""Test which pods a drain evicts, which block it, and how Eviction API responses are interpreted."""

import json
from typing import Any
from unittest import mock

import pytest
from kubefort.errors import TimedOut, Unavailable
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.named_addons import KNOWN, METRICS_SERVER
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.rollout.rules.drain import refusals_of
from kubefort_coordinator.lifecycle.rollout.rules.view import parse_pod
from kubefort_coordinator.lifecycle.workloads import eviction as drain

EVICTED = {"deletionTimestamp": "now"}
ENDED = {"phase": "Running", "containerStatuses": [{"state": {"terminated": {"exitCode": 0}}}]}


def pod(name: str = "web", owner: str = "ReplicaSet", **changes: Any) -> dict[str, Any]:
    owners = [{"kind": "Node"}, {"kind": owner, "controller": True}] if owner else []
    metadata = {"name": name, "namespace": "shop", "ownerReferences": owners, **changes.pop("metadata", {})}
    return {"metadata": metadata, "spec": {}, "status": {"phase": "Running"}, **changes}


@pytest.mark.parametrize(
    ("given", "evicted"),
    [
        (pod(), True),
        (pod(owner=""), True),
        (pod(owner="Job"), True),
        (pod(metadata={"deletionTimestamp": "now"}), True),
        (pod(owner="DaemonSet"), False),
        (pod(metadata={"annotations": {"kubernetes.io/config.mirror": "hash"}}), False),
        (pod(status={"phase": "Succeeded"}), False),
        (pod(status={"phase": "Failed"}), False),
        (pod(metadata=EVICTED, status=ENDED), False),
        (pod(status=ENDED), True),
        (pod(metadata=EVICTED, status={**ENDED, "initContainerStatuses": [{"state": {"running": {}}}]}), True),
        (pod(metadata=EVICTED, status=ENDED, owner="StatefulSet"), True),
        (pod(metadata=EVICTED, status=ENDED, spec={"volumes": [{"persistentVolumeClaim": {}}]}), True),
    ],
)
def test_daemonset_static_and_finished_pods_are_not_evicted(given: dict[str, Any], evicted: bool) -> None:
    assert (drain.evictable([given]) == [given]) is evicted


EMPTY_DIR: dict[str, Any] = {"spec": {"volumes": [{"name": "cache", "emptyDir": {}}]}}
KEPT = {"annotations": {"cluster-autoscaler.kubernetes.io/safe-to-evict": "false"}}
METRICS = {"annotations": KNOWN[METRICS_SERVER].defaults.get("podAnnotations")}
CONFIRMED = DrainSettings(confirmed=True)


@pytest.mark.parametrize(
    ("given", "settings", "words"),
    [
        (pod(), DrainSettings(), ""),
        (pod(owner=""), DrainSettings(), "--delete-unmanaged-pods"),
        (pod(owner=""), DrainSettings(delete_unmanaged_pods=True), ""),
        (pod(owner="", metadata={"deletionTimestamp": "now"}), DrainSettings(), ""),
        (pod(**EMPTY_DIR), DrainSettings(), "emptyDir"),
        (pod(**EMPTY_DIR), DrainSettings(delete_emptydir_data=True), ""),
        (pod(**EMPTY_DIR), CONFIRMED, ""),
        (pod(owner=""), CONFIRMED, "--delete-unmanaged-pods"),
        (pod(metadata=METRICS, **EMPTY_DIR), DrainSettings(scheduled=True), ""),
        (pod(metadata=METRICS, **EMPTY_DIR), DrainSettings(), ""),
        (pod(metadata=KEPT), CONFIRMED, ""),
        (pod(metadata=KEPT, **EMPTY_DIR), CONFIRMED, "--delete-emptydir-data"),
        (pod(metadata=KEPT, **EMPTY_DIR), DrainSettings(delete_emptydir_data=True), ""),
    ],
)
def test_unmanaged_pods_and_emptydir_data_require_consent(
    given: dict[str, Any], settings: DrainSettings, words: str
) -> None:
    refusals = refusals_of([parse_pod(given)], settings)
    assert len(refusals) == bool(words)
    assert all(words in refusal and "shop/web" in refusal for refusal in refusals)


class Server:
    """Returns canned responses and records the requests."""

    def __init__(self, *answers: tuple[int, Any] | Exception) -> None:
        self.answers = list(answers)
        self.asked: list[tuple[str, str, dict[str, Any]]] = []

    async def request(
        self, _: object, server: str, method: str, path: str, body: bytes = b"", **__: Any
    ) -> http.Response:
        self.asked.append((f"{method} {path}", server, json.loads(body)))
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return http.Response(answer[0], json.dumps(answer[1]).encode())


def client(monkeypatch: pytest.MonkeyPatch, *answers: tuple[int, Any] | Exception) -> tuple[Any, Server]:
    server = Server(*answers)
    monkeypatch.setattr(http, "client_context", lambda *_: None)
    monkeypatch.setattr(http, "request", server.request)
    return KubernetesClient(["https://one:6443", "https://two:6443"], b"", b"", b""), server


BUDGET = {
    "kind": "Status",
    "reason": "TooManyRequests",
    "message": "Cannot evict pod as it would violate the pod's disruption budget.",
    "details": {
        "causes": [{"reason": "DisruptionBudget", "message": "The disruption budget web needs 2 healthy pods"}]
    },
}
ENDING = {
    "kind": "Status",
    "reason": "Forbidden",
    "message": "pods web is forbidden: unable to create new content in namespace shop because it is being terminated",
    "details": {"causes": [{"reason": "NamespaceTerminating", "message": "namespace shop is being terminated"}]},
}
TWO_BUDGETS = {"kind": "Status", "message": "This pod has more than one PodDisruptionBudget, which ..."}


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ((201, {"kind": "Status", "status": "Success"}), None),
        ((404, {"kind": "Status", "reason": "NotFound", "message": "gone"}), None),
        ((429, BUDGET), "The disruption budget web needs 2 healthy pods"),
        ((403, ENDING), ENDING["message"]),
        ((500, TWO_BUDGETS), "This pod has more than one PodDisruptionBudget, which ..."),
    ],
)
async def test_eviction_succeeds_or_returns_the_reason(
    monkeypatch: pytest.MonkeyPatch, answer: tuple[int, dict[str, Any]], expected: str | None
) -> None:
    kubernetes, server = client(monkeypatch, answer)
    assert await kubernetes.evict("shop", "web") == expected
    request, _, body = server.asked[0]
    assert request == "POST /api/v1/namespaces/shop/pods/web/eviction"
    assert (body["apiVersion"], body["kind"], body["metadata"]["name"]) == ("policy/v1", "Eviction", "web")


async def test_eviction_fails_over_to_the_next_server(monkeypatch: pytest.MonkeyPatch) -> None:
    kubernetes, server = client(monkeypatch, Unavailable("off"), (201, {}))
    assert await kubernetes.evict("shop", "web") is None
    assert [where for _, where, _ in server.asked] == ["https://one:6443", "https://two:6443"]
    kubernetes, _ = client(monkeypatch, (502, "proxy error"), (201, {}))
    assert await kubernetes.evict("shop", "web") is None
    kubernetes, _ = client(monkeypatch, (503, {"message": "starting"}), Unavailable("off"))
    with pytest.raises(Unavailable, match="off"):
        await kubernetes.evict("shop", "web")


@pytest.mark.parametrize("reason", ["", "InternalError", "Forbidden"])
@pytest.mark.parametrize("code", [400, 403, 404, 409, 422, 429, 500, 503])
async def test_a_webhook_refuses_with_any_code(monkeypatch: pytest.MonkeyPatch, code: int, reason: str) -> None:
    status = {"kind": "Status", "reason": reason, "message": "hook", "details": {"causes": [{"message": "no"}]}}
    kubernetes, server = client(monkeypatch, (code, status))
    assert (await kubernetes.evict("shop", "web"), len(server.asked)) == ("hook", 1)


@pytest.mark.parametrize(
    "answer",
    [
        (429, "Too many requests"),
        (500, {"message": "PodDisruptionBudget"}),
        (503, {"kind": "Status", "reason": "ServiceUnavailable"}),
        (504, {"kind": "Status", "reason": "Timeout"}),
    ],
)
async def test_an_overloaded_server_is_not_a_refusal(monkeypatch: pytest.MonkeyPatch, answer: tuple[int, Any]) -> None:
    kubernetes, _ = client(monkeypatch, answer, answer)
    with pytest.raises(Unavailable):
        await kubernetes.evict("shop", "web")


async def test_an_eviction_that_hangs_does_not_hold_up_the_others() -> None:
    kubernetes = mock.create_autospec(KubernetesClient)
    kubernetes.evict.side_effect = ["", TimedOut("slow"), ""]
    assert await drain.remove(kubernetes, ["shop/a", "shop/b", "shop/c"]) == {"shop/b": "slow"}
    assert kubernetes.evict.await_count == 3


@pytest.mark.parametrize(("kind", "path"), [("Pod", "pods"), ("Eviction", "pods/web/eviction")])
async def test_a_dry_run_says_so(monkeypatch: pytest.MonkeyPatch, kind: str, path: str) -> None:
    kubernetes, server = client(monkeypatch, (201, {}))
    assert await kubernetes.dry_run({"kind": kind, **pod()}) is None
    assert server.asked[0][0] == f"POST /api/v1/namespaces/shop/{path}?dryRun=All"
