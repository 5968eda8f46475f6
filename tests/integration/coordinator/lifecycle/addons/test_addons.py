"""Install, change, prune and repair add-ons with a real API server, etcd and helm. No controllers or nodes run."""

import asyncio
import base64
import contextlib
import functools
import http.server
import secrets
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.config import loader, manifests
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model import document
from kubefort.model.settings.addons import Addon, Chart
from kubefort.system import files
from kubefort_coordinator.core.clients.kubernetes.client import MERGE, KubernetesClient
from kubefort_coordinator.lifecycle.addons import charts, drift, phases, releases
from kubefort_coordinator.lifecycle.addons.helm import WORKSPACE, Helm
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord, HelmRelease
from kubefort_coordinator.lifecycle.reconfigure.core_components import RemoveCoreComponents
from msgspec.structs import replace

from tests.lab import artifacts
from tests.support.coordinator.addons import DATA, Object, Site, site_of, thing
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.servers.processes import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("helm")]

HELM = {"3": "v1.34.0", "4": "v1.36.0"}
"""A Helm version → a Kubernetes version for which the lab uses it."""
PASSWORD = "s3cr3t-value"
CLAIM = thing(
    "PersistentVolumeClaim",
    "data",
    spec={"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}},
)
PAGE = thing("ConfigMap", "page", data={"text": "{{ .Values.text }}"})


def config_map(name: str, **data: str) -> Object:
    return thing("ConfigMap", name, data=data)


def daemon_set(path: str) -> Object:
    pod = {"containers": [{"name": "a", "image": "a"}], "volumes": [{"name": "a", "hostPath": {"path": path}}]}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}
    return thing("DaemonSet", "plugin", "apps/v1", spec=spec)


def hook(events: str) -> Object:
    """Return a hook that never ends, because no node runs it."""
    found = thing("Pod", "hook", spec={"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]})
    return found | {"metadata": {"name": "hook", "annotations": {"helm.sh/hook": events}}}


def annotated(found: Object, marks: dict[str, str]) -> Object:
    return found | {"metadata": found["metadata"] | {"annotations": marks}}


def instant_hook(event: str) -> Object:
    """Return a hook that leaves a ConfigMap with the name of its event, and a new UID each time that it runs."""
    return annotated(config_map(event), {"helm.sh/hook": event})


def job(tag: int) -> Object:
    (found,) = manifests.load(DATA / "job-new-image.yaml")
    found["spec"]["template"]["spec"]["containers"][0] |= {"image": f"example.org/prepare:{tag}", "args": ["x" * 5000]}
    return found


@pytest.fixture(scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiServer]:
    flag = "--disable-admission-plugins=ServiceAccount"
    async with api_server(tmp_path_factory.mktemp("api"), artifacts.CURRENT, flag) as running:
        yield running


@pytest.fixture(scope="module", params=["4", pytest.param("3", marks=pytest.mark.slow)])
def helm(request: pytest.FixtureRequest) -> Path:
    return artifacts.helm(HELM[request.param])


@pytest.fixture
async def site(server: ApiServer, tmp_path: Path, helm: Path) -> AsyncIterator[Site]:
    async with site_of(server, tmp_path, helm, f"test-{secrets.token_hex(4)}") as found:
        yield found


async def statuses(site: Site, name: str) -> list[str]:
    return [each.status for each in await releases.history(site.server.client, site.namespace, name)]


async def repair(site: Site, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Do what the scheduler does, and return whether it started a repair."""
    monkeypatch.setattr(drift, "MIN_INTERVAL_S", 0.0)
    monkeypatch.setattr(drift, "SECONDS_PER_OBJECT", 0.0)
    if (arguments := await drift.repair_due(site.coordinator)) is not None:
        await site.end(site.runner.begin(drift.REPAIR, arguments))
    return arguments is not None


async def test_pruning_deletes_only_what_manifests_created_and_no_data(site: Site) -> None:
    api, group = site.server.client, f"{site.namespace}.example"
    await api.apply(thing("Namespace", site.namespace))
    await api.apply(config_map("theirs", own="1") | {"metadata": {"name": "theirs", "namespace": site.namespace}})
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": "Toy", "plural": "toys"}, "versions": [version]}
    crd = thing("CustomResourceDefinition", f"toys.{group}", "apiextensions.k8s.io/v1", spec=spec)
    address = config_map("api", at="${KUBEFORT_API_HOST}:${KUBEFORT_API_PORT}")
    kept = (thing("Toy", "ball", f"{group}/v1"), crd, CLAIM, config_map("theirs", new="2"), config_map("replaced"))
    await site.apply(site.manifests("one", *kept, address))
    assert (await site.get("ConfigMap", "api"))["data"] == {"at": "api.example:8443"}
    assert (await site.start(site.manifests("one", *kept, address))).operations == ()

    await site.apply(site.manifests("one", *kept))
    assert {*await site.config_maps()} == {"theirs", "replaced"}
    await api.delete("ConfigMap", "replaced", site.namespace)
    await api.apply(config_map("") | {"metadata": {"name": "replaced", "namespace": site.namespace}})
    state = await site.apply()
    assert {*await site.config_maps()} == {"theirs", "replaced"}
    assert (await site.get("ConfigMap", "theirs"))["data"] == {"own": "1", "new": "2"}
    assert await site.get("Toy", "ball", f"{group}/v1") is None
    assert "deletionTimestamp" not in (await site.get("PersistentVolumeClaim", "data"))["metadata"]
    assert len(state.phases[-1].warnings.splitlines()) == 2  # the CRD and the claim
    assert (ADDON_TABLE.all(site.coordinator.records), site.coordinator.pki.stored_files()) == ([], set())


async def test_a_chart_is_installed_changed_repaired_and_removed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.directory / "values.yaml").write_text("text: overridden")
    first = site.chart("web", PAGE, CLAIM, config_map("old"), values={"text": PASSWORD}, valuesFiles=["values.yaml"])
    plan = await site.start(first, dry_run=True)
    assert (len(plan.differences), ADDON_TABLE.all(site.coordinator.records)) == (1, [])
    await site.apply(first)
    assert (await site.get("ConfigMap", "page"))["data"] == {"text": PASSWORD}
    records = site.coordinator.records
    assert PASSWORD.encode() not in document.encode(
        (plan, records.cluster(), records.operations(), ADDON_TABLE.all(records))
    )
    assert not [*(site.coordinator.directory / WORKSPACE).iterdir()]

    await site.apply(site.chart("web", PAGE, valuesFiles=["values.yaml"]))
    assert (await site.get("ConfigMap", "page"))["data"] == {"text": "overridden"}
    assert ({*await site.config_maps()}, await site.reasons()) == ({"page"}, [])

    await site.server.client.delete("ConfigMap", "page", site.namespace)
    assert await site.reasons() == ["AddonMissing"]
    assert await repair(site, monkeypatch)
    assert ({*await site.config_maps()}, await site.reasons()) == ({"page"}, [])
    await site.helm("upgrade", "web", str(site.directory / "web"), "--set=text=manual")
    assert (await site.reasons(), await repair(site, monkeypatch)) == (["AddonModified"], False)

    await site.apply(site.chart("web", PAGE, CLAIM, values={"text": "last"}))
    await site.apply()
    assert (await site.config_maps(), await statuses(site, "web")) == ({}, [])
    assert "deletionTimestamp" not in (await site.get("PersistentVolumeClaim", "data"))["metadata"]


async def test_deleted_objects_of_manifests_come_back(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    addon = site.manifests("one", config_map("a"))
    await site.apply(addon)
    assert not await repair(site, monkeypatch)
    for fix in (lambda: repair(site, monkeypatch), lambda: site.apply(addon)):
        await site.server.client.delete("ConfigMap", "a", site.namespace)
        assert await site.reasons() == ["AddonMissing"]
        assert await fix()
        assert ({*await site.config_maps()}, await site.reasons()) == ({"a"}, [])


async def test_only_a_change_renders_a_chart_again(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    addon, records = site.example("db", "random-secret-chart"), site.coordinator.records
    await site.apply(addon)
    password = (await site.get("Secret", "database"))["data"]
    (record,) = ADDON_TABLE.all(records)

    async def resume() -> None:  # the coordinator was killed just after helm had ended
        ADDON_TABLE.put(records, replace(record, applied="", release=HelmRelease()))
        await site.apply(addon)

    for fix in (lambda: repair(site, monkeypatch), lambda: site.apply(addon), resume):
        await site.server.client.delete("ConfigMap", "banner", site.namespace)
        await site.server.client.delete("Secret", "database", site.namespace)
        await fix()
        assert ({*await site.config_maps()}, await site.reasons()) == ({"banner"}, [])
        assert (await site.get("Secret", "database"))["data"] == password
    ADDON_TABLE.put(records, replace(record, ready=False))  # its workloads were too slow
    await site.apply(addon | {"wait": True})
    assert await statuses(site, "db") == ["deployed"]
    await site.apply()
    assert await site.config_maps() == {}


async def test_a_lost_release_or_volume_is_only_reported(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    api, addon = site.server.client, site.chart("db", CLAIM, config_map("a"))
    await site.apply(addon)
    await api.patch("PersistentVolumeClaim", "data", {"metadata": {"finalizers": None}}, site.namespace)
    await api.delete("PersistentVolumeClaim", "data", site.namespace)
    assert (await repair(site, monkeypatch), await site.reasons()) == (False, ["AddonMissing"])
    await site.apply(addon)
    assert await site.reasons() == []
    await api.delete("Secret", "sh.helm.release.v1.db.v1", site.namespace)
    assert (await repair(site, monkeypatch), await site.reasons()) == (False, ["AddonMissing"])


@pytest.mark.parametrize("fault", ["error", "silence", "namespace"])
async def test_no_repair_starts_without_evidence_that_it_helps(
    site: Site, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        await asyncio.sleep(60 if fault == "silence" else 0)
        raise Unavailable("etcd is slow")

    await site.apply(site.manifests("one", config_map("a")))
    await site.server.client.delete("ConfigMap", "a", site.namespace)
    assert await site.reasons() == ["AddonMissing"]
    if fault == "namespace":
        await site.server.client.delete("Namespace", site.namespace)
    else:
        monkeypatch.setattr(drift, "CHECK_TIMEOUT_S", 0.1)
        monkeypatch.setattr(KubernetesClient, "metadata", fail)
    with contextlib.suppress(Unavailable):
        await repair(site, monkeypatch)
    assert [each.state.kind for each in site.coordinator.records.operations()] == ["addons"]


async def test_an_addon_from_a_backup_is_repaired_only_after_it_was_found_intact(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = site.manifests("one", config_map("a"))
    await site.apply(wanted)
    (record,) = ADDON_TABLE.all(site.coordinator.records)
    ADDON_TABLE.put(site.coordinator.records, replace(record, from_backup=True))
    await site.server.client.delete("ConfigMap", "a", site.namespace)
    assert (await site.reasons(), await repair(site, monkeypatch)) == (["AddonMissing"], False)
    await site.apply(wanted)
    assert await site.reasons() == []
    await site.server.client.delete("ConfigMap", "a", site.namespace)
    assert await repair(site, monkeypatch)


@pytest.mark.parametrize("heir", ["chart", "manifests"])
async def test_no_delete_hook_runs_if_the_objects_live_on(site: Site, heir: str) -> None:
    await site.apply(site.example("old", "delete-hook-chart"))
    before = await site.config_maps()
    rendered = manifests.objects(await site.helm("template", str(DATA / "delete-hook-chart")), "helm template")
    new = site.example("new", "delete-hook-chart") if heir == "chart" else site.manifests("new", *rendered)
    assert (await site.plan(new))[-2:] == [
        "addons.old: skip the pre-delete hook Job erase-volumes, because ConfigMap volumes stays in use",
        "addons.old: hand over ConfigMap volumes to new",
    ]
    await site.apply(new)
    assert (await site.config_maps(), await statuses(site, "old")) == (before, [])
    assert await site.get("Job", "erase-volumes", "batch/v1") is None


async def test_a_chart_that_moves_to_another_namespace_runs_no_delete_hook(site: Site) -> None:
    shared = thing("ClusterRole", site.namespace, "rbac.authorization.k8s.io/v1")
    kept = annotated(shared | {"metadata": {"name": f"{site.namespace}-kept"}}, {"helm.sh/resource-policy": "keep"})
    addon = site.chart("web", shared, kept, config_map("a"), instant_hook("pre-delete"), instant_hook("post-delete"))
    await site.apply(addon)
    await site.apply(addon | {"namespace": f"{site.namespace}-new"})
    assert await site.config_maps() == {}
    assert await site.get("ClusterRole", site.namespace, shared["apiVersion"])


async def test_a_failed_delete_hook_stops_the_removal(site: Site) -> None:
    addon = site.example("store", "delete-hook-chart", timeoutSeconds=1)
    await site.apply(addon)
    before = await site.config_maps()
    state = await site.apply(status="failed")
    assert "--skip-delete-hooks store" in state.hint
    await site.apply(addon)  # the release is as it was, so that it is not installed again
    assert (await site.config_maps(), await statuses(site, "store"), await site.reasons()) == (before, ["deployed"], [])
    with pytest.raises(InvalidInput):
        await site.start(skip_delete_hooks=("typo",))
    await site.apply(skip_delete_hooks=("store",))
    assert (await site.config_maps(), await statuses(site, "store")) == ({}, [])


async def test_an_aborted_removal_leaves_the_release_as_it_was(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(releases, "_PUT_BACK_S", 60.0)
    addon = site.chart("db", config_map("a", password="{{ randAlphaNum 20 }}"), hook("pre-delete"))
    await site.apply(addon)
    before = (await site.get("ConfigMap", "a"))["data"]
    (removal,) = (await site.start()).operations
    while await site.get("Pod", "hook") is None:
        assert site.runner.state(removal.id).status in ("queued", "running")
        await asyncio.sleep(0.1)
    (task,) = (each for each in asyncio.all_tasks() if each.get_name() == removal.id)
    site.runner.abort(removal.id)
    await asyncio.wait({task})
    await site.apply(addon)
    assert ((await site.get("ConfigMap", "a"))["data"], await statuses(site, "db")) == (before, ["deployed"])


async def test_the_plan_names_every_hook_and_every_deletion(site: Site) -> None:
    events = [f"{when}-{what}" for what in ("install", "upgrade", "delete", "rollback") for when in ("pre", "post")]
    hooks = [instant_hook(each) for each in events]
    run = [f"addons.web: run the {each} hook ConfigMap {each}" for each in events]
    first = site.chart("web", config_map("old"), config_map("stays"), CLAIM, *hooks)
    assert (await site.plan(first))[1:] == run[:2]
    assert site.coordinator.pki.stored_files() == set()
    await site.apply(first)
    second = site.chart("web", config_map("stays"), *hooks)
    assert (await site.plan(second))[1:] == [
        *run[2:4],
        "addons.web: keep PersistentVolumeClaim data",
        "addons.web: delete ConfigMap old",
    ]
    assert {*await site.config_maps()} == {"old", "stays", *events[:2]}
    await site.apply(second)
    assert (await site.plan())[1:] == [*run[4:6], "addons.web: delete ConfigMap stays"]
    await site.apply()
    assert {*await site.config_maps()} == {*events[:6]}


async def test_the_plan_knows_the_crds_of_earlier_addons_and_says_what_it_does_not_know(site: Site) -> None:
    crds, toy = {"name": "crds", "manifests": [str(DATA / "toy-crd.yaml")]}, site.example("toy", "needs-crd-chart")
    assert len(await site.plan(crds, toy)) == 2
    assert "install the toy CRDs first" in (await site.plan(toy))[-1]


async def test_deletions_and_unknown_consequences_need_consent_and_an_installation_does_not(site: Site) -> None:
    web = site.chart("web", config_map("a"), instant_hook("pre-delete"))
    await site.apply(web, yes=False)
    for addons, kinds in (((), ["data", "data"]), ((web, site.example("toy", "needs-crd-chart")), ["unchecked"])):
        assert [each.kind for each in (await site.start(*addons, dry_run=True)).operations[0].losses] == kinds
        with pytest.raises(Refused):
            await site.start(*addons, yes=False)
    assert {*await site.config_maps()} == {"a"}


async def test_inline_values_mean_the_same_as_in_a_values_file(site: Site) -> None:
    text = (DATA / "clock-values.cluster.yaml").read_text() + "      on: 1e3\n      mode: 0o17\n"
    (site.directory / "values.yaml").write_text(text.partition("values:\n")[2])
    await site.apply(site.example("hours", "clock-values-chart", valuesFiles=["values.yaml"]))
    expected = (await site.get("ConfigMap", "hours"))["data"]
    values = loader.parse(text.encode(), "cluster.yaml")[0].addons[0].values
    await site.apply(site.example("hours", "clock-values-chart", values=values))
    assert ((await site.get("ConfigMap", "hours"))["data"], expected["opens"]) == (expected, "22:00")


async def test_turning_off_kube_proxy_keeps_what_an_addon_has_taken_over(site: Site) -> None:
    await site.apply(site.manifests("proxy", config_map("kube-proxy"), namespace="kube-system"))
    await site.server.client.apply(
        daemon_set("/tmp") | {"metadata": {"name": "kube-proxy", "namespace": "kube-system"}}
    )
    await RemoveCoreComponents(fields={"kube_proxy": {"mode": "none"}}).run(site.coordinator)
    assert await site.server.client.get("ConfigMap", "kube-proxy", "kube-system")
    assert await site.server.client.get("DaemonSet", "kube-proxy", "kube-system", "apps/v1") is None


async def test_objects_of_manifests_can_be_kept(site: Site) -> None:
    keep = {"helm.sh/resource-policy": "keep"}
    await site.apply(site.manifests("one", annotated(config_map("a"), keep), config_map("b"), config_map("c")))
    await site.server.client.patch("ConfigMap", "b", {"metadata": {"annotations": keep}}, site.namespace)
    await site.apply()
    assert {*await site.config_maps()} == {"a", "b"}


async def test_a_controller_outlives_the_objects_that_wait_for_it(site: Site) -> None:
    slow = config_map("") | {"metadata": {"name": "slow", "finalizers": ["example.org/clean-up"]}}
    await site.apply(site.manifests("one", config_map("controller"), slow, timeoutSeconds=1))
    await site.apply(status="failed")
    assert {*await site.config_maps()} == {"controller", "slow"}
    await site.server.client.patch("ConfigMap", "slow", {"metadata": {"finalizers": None}}, site.namespace)
    await site.apply()
    assert await site.config_maps() == {}


@pytest.mark.parametrize("form", ["manifests", "chart"])
async def test_a_job_is_recreated_once_it_has_finished(site: Site, form: str) -> None:
    make = site.manifests if form == "manifests" else site.chart
    await site.apply(make("one", config_map("a", tag="1"), job(1)))
    state = await site.apply(second := make("one", config_map("a", tag="2"), job(2)), status="failed")
    assert "field is immutable" in state.error
    assert (await site.get("ConfigMap", "a"))["data"] == {"tag": "1"}

    now = "2026-01-01T00:00:00Z"
    conditions = [{"type": each, "status": "True"} for each in ("SuccessCriteriaMet", "Complete")]
    status = {"status": {"conditions": conditions, "startTime": now, "completionTime": now, "succeeded": 1}}
    path = f"/apis/batch/v1/namespaces/{site.namespace}/jobs/prepare/status"
    finished = await site.server.client.request("PATCH", path, status, MERGE)
    assert "addons.one: delete and recreate Job prepare" in await site.plan(second)
    invalid = job(2) | {"spec": job(2)["spec"] | {"parallelism": -1}}
    await site.apply(make("one", invalid), status="failed")
    assert (await site.get("Job", "prepare", "batch/v1"))["metadata"]["uid"] == finished["metadata"]["uid"]
    await site.apply(make("one", config_map("a", tag="2"), job(2)))
    pod = (await site.get("Job", "prepare", "batch/v1"))["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == "example.org/prepare:2"


@pytest.mark.parametrize("data", [{"key": "changed"}, {"key": ["not a string"]}], ids=["immutable", "wrong-type"])
async def test_manifests_that_cannot_succeed_change_nothing(
    site: Site, data: Object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(phases, "UNEXPLAINED_TIMEOUT_S", 0.0)
    await site.apply(site.manifests("one", config_map("fixed", key="first") | {"immutable": True}))
    before, changed = await site.config_maps(), thing("ConfigMap", "fixed", data=data, immutable=True)
    state = await site.apply(site.manifests("one", config_map("new"), changed, timeoutSeconds=3600), status="failed")
    assert ("fixed" in state.error, await site.config_maps()) == (True, before)


async def test_a_release_that_someone_is_changing_is_left_alone(site: Site) -> None:
    await site.apply(site.chart("web", config_map("a")))
    pending = {"metadata": {"labels": {"status": "pending-upgrade"}}}
    await site.server.client.patch("Secret", "sh.helm.release.v1.web.v1", pending, site.namespace)
    await site.apply(site.chart("web", config_map("b")), status="failed")
    assert await statuses(site, "web") == ["pending-upgrade"]


@pytest.mark.slow
async def test_an_object_that_moves_between_addons_survives(site: Site) -> None:
    moving = config_map("moving", key="value")
    await site.apply(site.manifests("a", config_map("moving", key="value", old="gone")))
    before = await site.config_maps()
    await site.apply(site.manifests("b", moving))
    assert (await site.get("ConfigMap", "moving"))["data"] == {"key": "value"}
    await site.apply(site.chart("c", moving))
    await site.apply(site.chart("c"), site.chart("d", moving))
    await site.apply(site.manifests("d", moving))
    assert await site.config_maps() == before
    await site.apply()
    assert await site.config_maps() == {}


async def test_the_release_of_someone_else_is_neither_changed_nor_removed(site: Site) -> None:
    addon = site.chart("web", PAGE, values={"text": "ours"})
    await site.helm("install", "web", str(site.directory / "web"), "--create-namespace", "--set=text=theirs")
    await site.apply(addon, status="failed")
    await site.apply()
    assert await statuses(site, "web") == ["deployed"]
    assert (await site.get("ConfigMap", "page"))["data"] == {"text": "theirs"}


async def test_a_release_that_someone_installed_after_an_interrupted_attempt_stays(site: Site) -> None:
    ADDON_TABLE.put(site.coordinator.records, AddonRecord("web", site.namespace, release=HelmRelease()))
    site.chart("web", config_map("theirs"))
    await site.helm("install", "web", str(site.directory / "web"), "--create-namespace")
    await site.apply()
    assert (await statuses(site, "web"), {*await site.config_maps()}) == (["deployed"], {"theirs"})


async def test_a_chart_can_begin_to_keep_an_object(site: Site) -> None:
    kept = config_map("") | {"metadata": {"name": "kept", "annotations": {"helm.sh/resource-policy": "keep"}}}
    await site.apply(site.chart("web", config_map("kept"), config_map("other")))
    broken = site.chart("web", config_map("{{ fail (b64enc .Values.text) }}"), values={"text": PASSWORD})
    state = await site.apply(broken, status="failed")  # marks every object, because none was rendered
    assert base64.b64encode(PASSWORD.encode()).decode() not in state.error
    await site.apply(site.chart("web", kept, config_map("other")))
    await site.apply()
    assert {*await site.config_maps()} == {"kept"}


async def test_repairs_pause_if_something_keeps_deleting_an_object(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.apply(site.manifests("one", config_map("a")))
    for expected in (*[True] * drift.MAX_REPAIRS, False):
        await site.server.client.delete("ConfigMap", "a", site.namespace)
        assert await repair(site, monkeypatch) == expected
    assert await site.reasons() == ["AddonMissing"]


async def test_with_trusted_keys_a_chart_is_not_downloaded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    records, chart = site.coordinator.records, Chart("", "https://charts.example", "web", "1.0.0")
    cluster = replace(records.require_cluster().cluster, trusted_keys=("key",))
    monkeypatch.setattr(type(site.coordinator.bundles), "require_signed", lambda *_: None)
    charts.require_installable(site.coordinator, cluster, Addon("web", chart=Chart("local")))
    with pytest.raises(Refused):
        charts.require_installable(site.coordinator, cluster, Addon("web", chart=chart))
    site.write_bundle({chart.artifact_name: Path(__file__)})
    charts.require_installable(site.coordinator, cluster, Addon("web", chart=chart))


async def test_a_release_heals_after_helm_was_killed(site: Site) -> None:
    async def kill_at(status: str, *addons: Object) -> None:
        state = (await site.start(*addons)).operations[0]
        while status not in await statuses(site, "web") or not await site.get("Pod", "hook"):
            assert site.runner.state(state.id).status == "running"
            await asyncio.sleep(0.1)
        site.runner.abort(state.id)
        await site.server.client.delete("Pod", "hook", site.namespace)

    await kill_at("pending-install", site.chart("web", config_map("a"), hook("post-install")))
    assert await site.reasons() == ["AddonNotInstalled"]
    await site.apply(site.chart("web", config_map("b")))
    await kill_at("pending-upgrade", site.chart("web", config_map("c"), hook("post-upgrade")))
    assert await site.reasons() == ["AddonNotInstalled"]
    await site.apply(site.chart("web", config_map("d"), hook("pre-delete")))
    assert ({*await site.config_maps()}, await statuses(site, "web")) == ({"d"}, ["superseded", "deployed"])
    await kill_at("uninstalling")
    while "uninstalling" in await statuses(site, "web"):  # the abort puts the revision back
        await asyncio.sleep(0.1)
    await site.apply(site.chart("web", config_map("e")))
    assert {*await site.config_maps()} == {"e"}
    assert await statuses(site, "web") == ["superseded", "superseded", "deployed"]


@pytest.mark.parametrize(
    "fault", ["template", *(pytest.param(each, marks=pytest.mark.slow) for each in ("object", "kind", "workload"))]
)
async def test_a_bad_addon_is_named_and_can_be_removed(site: Site, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(phases, "NOT_SERVED_TIMEOUT_S", 0.0)
    make: dict[str, Any] = {
        "template": lambda: site.chart("faulty", config_map("{{ fail .Values.text }}"), values={"text": PASSWORD}),
        "object": lambda: site.manifests("faulty", config_map("a"), config_map("Not_Valid")),
        "kind": lambda: site.manifests("faulty", thing("Toy", "a", "missing.example/v1")),
        "workload": lambda: site.manifests("faulty", daemon_set("/tmp"), wait=True, timeoutSeconds=1),
    }
    state = await site.apply(make[fault](), status="failed")
    assert ("faulty" in state.error, PASSWORD in state.error) == (True, False)
    assert await site.reasons() == ["AddonNotInstalled"]
    await site.apply()
    assert (await site.reasons(), await site.config_maps()) == ([], {})


async def test_the_pod_network_may_move_but_is_removed_only_on_request(site: Site) -> None:
    await site.apply(site.manifests("old", daemon_set("/etc/cni/net.d")))
    await site.apply(site.manifests("new", daemon_set("/etc/cni/net.d")))
    with pytest.raises(Refused):
        await site.start()
    await site.apply(site.manifests("new", config_map("a")), status="failed")
    assert await site.get("DaemonSet", "plugin", "apps/v1")
    await site.apply(remove_pod_network=True)
    assert await site.get("DaemonSet", "plugin", "apps/v1") is None


@pytest.mark.slow
@pytest.mark.parametrize("source", ["repository", "bundle"])
async def test_a_remote_chart_is_fetched_once(site: Site, source: str) -> None:
    site.chart("web", PAGE)
    served = site.directory / "repository"
    await site.helm("package", str(site.directory / "web"), f"--destination={served}")
    await site.helm("repo", "index", str(served))
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(served))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as web:
        threading.Thread(target=web.serve_forever, args=(0.05,), daemon=True).start()
        chart = Chart("", f"http://127.0.0.1:{web.server_port if source == 'repository' else 1}", "web", "1.0.0")
        site.write_bundle({chart.artifact_name: served / "web-1.0.0.tgz"} if source == "bundle" else {})
        addon = site.chart("web") | {"chart": {"repository": chart.repository, "name": "web", "version": "1.0.0"}}
        await site.apply(addon | {"values": {"text": "one"}})
        web.shutdown()
    site.write_bundle({})
    await site.apply(addon | {"values": {"text": "two"}})
    assert (await site.get("ConfigMap", "page"))["data"] == {"text": "two"}


async def test_a_release_passes_between_helm_3_and_helm_4(server: ApiServer, tmp_path: Path) -> None:
    """An upgrade of Kubernetes, or its rollback, can change the major version of the bundle's Helm."""
    async with site_of(server, tmp_path, artifacts.helm(HELM["3"]), "two-helms") as site:
        for number, major in enumerate("343"):
            site.binary = artifacts.helm(HELM[major])
            site.write_bundle({})
            assert (await site.helm("version", "--short")).startswith(f"v{major}.")
            page = config_map("page", **{f"key{number}": "", "text": major})
            await site.apply(site.chart("web", page, config_map(f"only{number}"), instant_hook("pre-upgrade")))
            assert (await site.get("ConfigMap", "page"))["data"] == page["data"]
            assert ({*await site.config_maps()} - {"pre-upgrade"}, await site.reasons()) == (
                {"page", f"only{number}"},
                [],
            )
            await server.client.patch("ConfigMap", "page", {"data": {"text": "edited"}}, site.namespace)  # no conflict
        await site.apply()
        assert await statuses(site, "web") == []


async def test_a_chart_can_use_its_own_crds(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another CRD has its plural name until helm has run, so the chart's CRD is established too late."""
    api, group, upgrade = site.server.client, f"{site.namespace}.example", Helm.upgrade
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": "Toy", "plural": "toys"}, "versions": [version]}
    crd = thing("CustomResourceDefinition", f"toys.{group}", "apiextensions.k8s.io/v1", spec=spec)
    other = spec | {"names": {"kind": "Other", "plural": "others", "shortNames": ["toys"]}}
    await api.apply(thing(crd["kind"], f"others.{group}", crd["apiVersion"], spec=other))

    async def upgrade_and_release_the_name(*arguments: Any) -> None:
        try:
            await upgrade(*arguments)
        finally:
            await api.delete(crd["kind"], f"others.{group}", "", crd["apiVersion"])

    monkeypatch.setattr(Helm, "upgrade", upgrade_and_release_the_name)
    addon = site.chart("web", thing("Toy", "ball", f"{group}/v1"))
    files.write(site.directory / "web/crds/toy.yaml", document.encode(crd))
    await site.apply(addon)
    assert await site.get("Toy", "ball", f"{group}/v1")


async def test_the_plan_names_the_generated_values_that_it_replaces(site: Site) -> None:
    await site.apply(site.example("old", "random-secret-chart"))
    before, renamed = (await site.get("Secret", "database"))["data"], site.example("new", "random-secret-chart")
    assert [each for each in await site.plan(renamed) if "replace" in each] == [
        "addons.new: replace the values of password in Secret database"
    ]
    with pytest.raises(Refused):
        await site.start(renamed, yes=False)
    planned = await site.start(renamed, dry_run=True)
    (loss,) = planned.operations[0].losses
    assert (loss.kind, (await site.get("Secret", "database"))["data"]) == ("credentials", before)
    await site.apply(renamed, yes=False, confirmed=(*planned.removals, loss.message))
    assert (await site.get("Secret", "database"))["data"] != before

    objects = config_map("a", seed="{{ randAlphaNum 20 }}"), PAGE, thing("Secret", "fixed", stringData={"a": "b"})
    await site.apply(site.chart("web", *objects, values={"text": "one"}))
    assert (await site.plan(site.chart("web", *objects, values={"text": "two"})))[1:] == [
        "addons.web: replace the generated values in ConfigMap a"
    ]


@pytest.fixture
async def crd(server: ApiServer) -> AsyncIterator[Object]:
    """Return the CRD of Toy, and delete it afterwards, because the tests share the server."""
    (found,) = manifests.load(DATA / "toy-crd.yaml")
    yield found
    name = found["kind"], found["metadata"]["name"], "", found["apiVersion"]
    await server.client.delete(*name)

    async def is_gone() -> None:
        assert await server.client.get(*name) is None

    await eventually(is_gone)


async def test_a_release_with_an_api_that_is_no_longer_served_is_upgraded(site: Site, crd: Object) -> None:
    api, group = site.server.client, "toys.example.org"

    async def serve_the_old_api(served: bool) -> None:
        crd["spec"]["versions"][1]["served"] = served
        await api.apply(crd)

        async def is_discovered() -> None:
            known = await site.coordinator.kubernetes().api_versions()
            assert (f"{group}/v1/Toy" in known, f"{group}/v1beta1/Toy" in known) == (True, served)

        await eventually(is_discovered)

    def labelled(version: str) -> Object:
        found = thing("Toy", "kite", f"{group}/{version}")
        return found | {"metadata": {"name": "kite", "labels": {version: "yes"}}}

    await serve_the_old_api(True)
    toys = site.chart("toys", labelled("v1beta1"), thing("Toy", "dropped", f"{group}/v1beta1"), config_map("a"))
    await site.apply(site.example("old", "old-api-chart", values={"api": "v1beta1"}), toys)
    ball = (await site.get("Toy", "ball", f"{group}/v1"))["metadata"]["uid"]
    await serve_the_old_api(False)

    state = await site.apply(site.example("old", "old-api-chart", values={"api": "v1beta1", "a": 1}), status="failed")
    assert f"{group}/v1beta1" in state.hint
    toys = site.chart("toys", labelled("v1"), config_map("a"))
    await site.apply(site.example("old", "old-api-chart", values={"api": "v1"}), toys)
    found = {
        each["metadata"]["name"]: each["metadata"] for each in await api.list("Toy", site.namespace, f"{group}/v1")
    }
    assert ({*found}, found["ball"]["uid"], await site.reasons()) == ({"ball", "kite"}, ball, [])
    assert {"v1", "v1beta1"} & {*found["kite"]["labels"]} == {"v1"}
