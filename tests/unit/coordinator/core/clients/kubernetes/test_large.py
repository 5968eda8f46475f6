"""Large objects are listed in small pages and kept as outlines, and none is left out."""

import json
from typing import Any
from urllib.parse import parse_qsl

import pytest
from kubefort.errors import TimedOut
from kubefort.model.operations.operation import DrainSettings
from kubefort_coordinator.core.clients.kubernetes import client, http, large
from kubefort_coordinator.lifecycle.rollout.rules.drain import refusals_of
from kubefort_coordinator.lifecycle.rollout.rules.view import parse_pod
from kubefort_coordinator.lifecycle.workloads import controllers as workloads
from kubefort_coordinator.lifecycle.workloads import eviction as drain

BULK = "x" * 100_000


def pod(name: str) -> dict[str, Any]:
    owners = [*[{"kind": "Other"}] * 200, {"kind": "ReplicaSet", "controller": True}]
    spec = {"containers": [{"args": [BULK]}], "volumes": [{"emptyDir": {}}]}
    metadata = {"name": name, "namespace": "shop", "annotations": {large.SAFE_TO_EVICT: "false"}}
    return {"metadata": {**metadata, "ownerReferences": owners}, "spec": spec}


@pytest.mark.parametrize("slow", [False, True])
async def test_a_drain_sees_every_large_pod(monkeypatch: pytest.MonkeyPatch, slow: bool) -> None:
    names, limits = [*map(str, range(500))], []

    async def request(_: object, server: str, method: str, path: str, body: bytes, **options: Any) -> http.Response:
        query = dict(parse_qsl(path.partition("?")[2]))
        start, limit = int(query.get("continue", 0)), int(query["limit"])
        limits.append(limit)
        if limit * len(BULK) > options["max_bytes"]:
            raise TimedOut("slow") if slow and limit > 100 else http.TooLarge("large")
        metadata = {"continue": str(start + limit)} if start + limit < len(names) else {}
        page = {"items": [*map(pod, names[start : start + limit])], "metadata": metadata}
        return http.Response(200, json.dumps(page).encode())

    monkeypatch.setattr(client, "PAGE_BYTES", 8 * len(BULK))
    monkeypatch.setattr(http, "client_context", lambda *_: None)
    monkeypatch.setattr(http, "request", request)
    pods = await drain.pods_of(client.KubernetesClient(["https://one:6443"], b"", b"", b""), "w-1")
    assert [each["metadata"]["name"] for each in pods] == names
    assert limits == [500, 50, *[5] * 100]
    assert len(json.dumps(pods)) < 500 * len(pods)
    assert refusals_of([parse_pod(pods[0])], DrainSettings(confirmed=True))
    assert not refusals_of([parse_pod(pods[0])], DrainSettings(delete_emptydir_data=True))


def test_a_large_workload_is_counted_and_restarted_only_once() -> None:
    annotations = {**{f"a{each}": "" for each in range(10_000)}, workloads.KEYS: "mark"}
    spec = {"replicas": 3, "template": {"metadata": {"annotations": annotations}}}
    found = large.reduced({"metadata": {}, "spec": spec, "status": {"readyReplicas": 2}})
    assert (found[large.IS_OUTLINE], workloads.counts(found), workloads.restart(found, "mark")) == (True, (2, 3), {})
