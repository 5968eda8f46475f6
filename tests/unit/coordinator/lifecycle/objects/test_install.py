"""Test that install applies objects in order and preserves an operator's edits."""

import copy
from typing import Any

import pytest
from kubefort.model.versions import parse, rules
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.lifecycle.objects.install import install
from kubefort_coordinator.lifecycle.objects.manifests.coredns import corefile

Object = dict[str, Any]


class FakeApi(KubernetesClient):
    """Stores objects by kind and name, and records the order of writes."""

    def __init__(self) -> None:
        self.objects: dict[tuple[str, str], Object] = {}
        self.written: list[str] = []

    async def get(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Object | None:
        return self.objects.get((kind, name))

    async def apply(self, wanted: Object, manager: str = "") -> Object:
        self.objects[(wanted["kind"], wanted["metadata"]["name"])] = copy.deepcopy(wanted)
        self.written.append(wanted["metadata"]["name"])
        return wanted

    async def create_if_missing(self, wanted: Object) -> bool:
        if (wanted["kind"], wanted["metadata"]["name"]) in self.objects:
            return False
        await self.apply(wanted)
        return True


def an_object(kind: str, name: str, **more: Any) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **more}


async def test_objects_are_applied_in_order() -> None:
    api = FakeApi()
    await install(api, [an_object("ConfigMap", "b"), an_object("ConfigMap", "coredns"), an_object("Service", "a")])
    assert api.written == ["b", "coredns", "a"]


async def test_edited_corefile_and_replica_count_are_preserved() -> None:
    api = FakeApi()
    wanted = [
        an_object("ConfigMap", "coredns", data={"Corefile": "default"}),
        an_object("Deployment", "coredns", spec={"replicas": 2, "paused": False}),
    ]
    await install(api, wanted)
    api.objects[("ConfigMap", "coredns")]["data"]["Corefile"] = "edited"
    api.objects[("Deployment", "coredns")]["spec"] = {"replicas": 5, "paused": True}
    await install(api, wanted)
    assert api.objects[("ConfigMap", "coredns")]["data"]["Corefile"] == "edited"
    assert api.objects[("Deployment", "coredns")]["spec"] == {"replicas": 5, "paused": False}
    assert wanted[1]["spec"]["replicas"] == 2


async def test_the_owners_placement_survives_a_new_image() -> None:
    def deployment(**pod: object) -> Object:
        return an_object("Deployment", "coredns", spec={"replicas": 2, "template": {"spec": pod}})

    api = FakeApi()
    await install(api, [deployment(containers=["old"], nodeSelector={"dns": "yes"})])
    await install(api, [deployment(containers=["new"], nodeSelector={"os": "linux"}, affinity={"ours": {}})])
    pod = api.objects[("Deployment", "coredns")]["spec"]["template"]["spec"]
    assert pod == {"containers": ["new"], "nodeSelector": {"dns": "yes"}}


def a_corefile(kubernetes: str, coredns: str) -> Object:
    text = corefile("k.example", rules(parse(kubernetes)), f"registry.example:5000/coredns/coredns{coredns}")
    return an_object("ConfigMap", "coredns", data={"Corefile": text})


@pytest.mark.parametrize(
    ("kubernetes", "coredns", "disables"),
    [
        ("v1.34.3", ":v1.8.4", False),
        ("v1.32.0", ":1.9.3", False),
        ("v1.32.0", ":v1.9.4", True),
        ("v1.34.3", ":v1.12.1", True),
        ("v1.34.3", ":v1.8.4@sha256:" + "0" * 64, False),
        ("v1.34.3", ":latest", True),
        ("v1.31.4", ":v1.11.3", False),
    ],
)
def test_the_corefile_has_only_options_that_its_coredns_supports(kubernetes: str, coredns: str, disables: bool) -> None:
    assert ("disable success k.example" in a_corefile(kubernetes, coredns)["data"]["Corefile"]) is disables


async def test_an_unedited_corefile_follows_the_coredns_version_in_both_directions() -> None:
    api = FakeApi()
    older, newer = a_corefile("v1.34.0", ":v1.8.4"), a_corefile("v1.34.3", ":v1.12.1")
    for wanted in (older, newer, older):
        await install(api, [wanted])
        assert api.objects[("ConfigMap", "coredns")] == wanted
    api.objects[("ConfigMap", "coredns")]["data"]["Corefile"] += "example.org:53 {\n    forward . 192.0.2.1\n}\n"
    await install(api, [newer])
    assert "192.0.2.1" in api.objects[("ConfigMap", "coredns")]["data"]["Corefile"]
