"""Install add-ons by name with a real API server and helm. Small charts of our own stand in for upstream's releases."""

import asyncio
import hashlib
import json
import secrets
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.reports.health import Finding
from kubefort.model.settings.addons import Addon, Chart
from kubefort.model.settings.named_addons import ENFORCER, KNOWN, LOCAL_PATH, METRICS_SERVER, RETRY
from kubefort.system import files
from kubefort_coordinator.core.clients.kubernetes.client import MERGE
from kubefort_coordinator.lifecycle.addons import charts, drift, phases, readiness
from kubefort_coordinator.lifecycle.addons.feature import Addons
from kubefort_coordinator.lifecycle.apply import view
from msgspec.structs import replace

from tests.lab import artifacts
from tests.support.coordinator.addons import Object, Site, site_of, thing
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.servers.registry import Reply, Request, serving

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("named")]

SEEN = thing("ConfigMap", "{{ .Release.Name }}", data={"values": "VALUES", "version": "{{ .Chart.Version }}"})


def workload(kind: str, namespace: str) -> Object:
    pod = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    found = thing(kind, "a", "apps/v1", spec={"selector": {"matchLabels": {"a": "b"}}, "template": pod})
    return found | {"metadata": {"name": "a", "namespace": namespace}}


@dataclass
class Upstream:
    files: dict[str, bytes] = field(default_factory=dict)
    is_up: bool = True
    failures_left: int = 0

    def handle(self, request: Request) -> Reply:
        if self.failures_left:
            self.failures_left -= 1
            return Reply(503)
        return Reply(body=self.files[request.path]) if self.is_up and request.path in self.files else Reply(404)


@pytest.fixture(scope="module")
async def server(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiServer]:
    flag = "--disable-admission-plugins=ServiceAccount"
    async with api_server(tmp_path_factory.mktemp("api"), artifacts.CURRENT, flag) as running:
        yield running


@pytest.fixture
async def site(server: ApiServer, tmp_path: Path) -> AsyncIterator[Site]:
    async with site_of(server, tmp_path, artifacts.helm("v1.36.0"), f"test-{secrets.token_hex(4)}") as found:
        yield found


@pytest.fixture
async def upstream(site: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Upstream]:
    """Serve the versions 1.0.0 and 2.0.0 of each add-on, and pin the first."""
    monkeypatch.setattr("kubefort.config.charts.RETRY_PAUSES_S", (0, 0))
    served, directory = Upstream(), site.directory / "repository"
    site.chart("own", workload("Deployment", site.namespace) | {"metadata": {"name": "{{ .Release.Name }}"}})
    template = json.dumps(SEEN).replace('"VALUES"', "{{ toJson .Values | quote }}")
    files.write(site.directory / "own/templates/seen.yaml", template)
    marks = {"storageclass.kubernetes.io/is-default-class": "{{ .Values.storageClass.defaultClass }}"}
    storage = thing("StorageClass", "", "storage.k8s.io/v1", provisioner="a")
    storage["metadata"] = {"name": "{{ .Release.Namespace }}", "annotations": marks}
    template = "{{ if .Values.withClass }}" + json.dumps(storage) + "{{ end }}"
    files.write(site.directory / "own/templates/class.yaml", template)
    for version in ("1.0.0", "2.0.0"):
        await site.helm("package", str(site.directory / "own"), f"--version={version}", f"--destination={directory}")
    await site.helm("repo", "index", str(directory))
    served.files = {f"/{each.name}": each.read_bytes() for each in directory.iterdir()}
    served.files["/v1.0.0"] = first = document.encode(workload("DaemonSet", site.namespace))
    served.files["/v2.0.0"] = document.encode(thing("ConfigMap", "second"))
    with serving(served.handle) as web:
        for name in (METRICS_SERVER, LOCAL_PATH):
            monkeypatch.setitem(KNOWN, name, replace(KNOWN[name], chart=Chart("", web.url, "own"), version="1.0.0"))
        pin = {"url": web.url + "/{}", "version": "v1.0.0", "sha256": hashlib.sha256(first).hexdigest()}
        monkeypatch.setitem(KNOWN, ENFORCER, replace(KNOWN[ENFORCER], **pin))
        yield served


def named(site: Site, name: str, **more: Any) -> Object:
    return {"name": name, "namespace": site.namespace, **more}


def configure(site: Site, **settings: Any) -> None:
    record = site.coordinator.records.require_cluster()
    site.coordinator.records.put_cluster(replace(record, cluster=replace(record.cluster, **settings)))


async def seen(site: Site, name: str) -> tuple[str, Object]:
    data = (await site.get("ConfigMap", name))["data"]
    return data["version"], json.loads(data["values"])


def problems(site: Site) -> Iterator[tuple[str, str]]:
    return ((each.reason, each.severity) for each in drift.problems(site.coordinator))


async def retry(site: Site) -> None:
    """Do what RETRY does."""
    (state,) = (await site.send(view.of_cluster(site.coordinator))).operations
    assert (await site.end(state)).status == "succeeded"


async def test_the_owner_overrides_values_and_only_an_apply_changes_the_version(
    site: Site, upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = named(site, LOCAL_PATH, values={"storageClass": {"name": "fast"}})
    await site.apply(entry)
    version, values = await seen(site, LOCAL_PATH)
    assert (version, values["storageClass"]) == (
        "1.0.0",
        {"name": "fast", "defaultClass": True, "defaultVolumeType": "local"},
    )

    monkeypatch.setitem(KNOWN, LOCAL_PATH, replace(KNOWN[LOCAL_PATH], version="2.0.0", defaults={}))  # a self-upgrade
    assert await site.reasons() == []
    assert (await site.send(view.of_cluster(site.coordinator))).operations == ()
    assert await site.plan(entry | {"version": "1.0.0"}) == []
    assert await site.plan(entry) == ["addons.local-path: change chart (chart own 1.0.0 -> chart own 2.0.0)"]
    await site.apply(entry | {"version": "3.0.0"}, status="failed")  # only a first installation may wait
    await site.apply(entry)
    assert (await seen(site, LOCAL_PATH))[0] == "2.0.0"


async def test_metrics_server_follows_the_kubelets_certificates(site: Site, upstream: Upstream) -> None:
    await site.apply(named(site, METRICS_SERVER))
    assert "args" not in (await seen(site, METRICS_SERVER))[1]
    file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubeletServingCertificates": "unmanaged"}
    assert [each.kind for each in (await site.send(file, dry_run=True)).operations] == ["configure", "addons"]
    configure(site, kubelet_serving_certificates="unmanaged")
    await retry(site)
    assert (await seen(site, METRICS_SERVER))[1]["args"] == ["--kubelet-insecure-tls"]


async def test_a_download_that_fails_twice_is_repeated(site: Site, upstream: Upstream) -> None:
    cluster = site.coordinator.records.require_cluster().cluster
    for addon in replace(cluster, addons=(Addon(LOCAL_PATH), Addon(ENFORCER))).all_addons:
        upstream.failures_left = 2
        assert await charts.archive(site.coordinator, addon)
        upstream.failures_left = 4
        with pytest.raises(charts.NotFetched):
            await charts.archive(site.coordinator, addon)
        assert upstream.failures_left == 1


async def test_a_socks_proxy_fails_the_download_of_a_manifest_like_any_other_cause() -> None:
    with pytest.raises(Unavailable):
        await charts._download_manifest("https://example.invalid/install.yaml", "socks5://proxy.invalid:1080")


@pytest.mark.parametrize("cause", ["offline", "silent", "no helm", "unsigned"])
async def test_an_addon_that_cannot_be_fetched_holds_up_nothing(
    site: Site, upstream: Upstream, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        upstream.is_up = cause != "offline"
        if cause == "silent":
            patch.setattr(charts, "NAMED_DOWNLOAD_S", 0.01)
            patch.setattr(charts, "_download", lambda *_: asyncio.Event().wait())
        elif cause == "no helm":
            patch.setattr(charts, "_find_in_bundles", lambda *_: None)
        elif cause == "unsigned":
            patch.setattr(type(site.coordinator.bundles), "require_signed", lambda *_: None)
            key = ec.generate_private_key(ec.SECP256R1()).public_key()
            configure(site, trusted_keys=(key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),))
        cluster = replace(site.coordinator.records.require_cluster().cluster, addons=(Addon(LOCAL_PATH),))
        Addons().check(site.coordinator, BootstrapArguments(cluster=cluster, first="cp-1"))
        state = await site.apply(named(site, LOCAL_PATH), site.manifests("own", thing("ConfigMap", "own")), yes=False)
    assert RETRY in state.phases[0].warnings
    assert ({*await site.config_maps()}, [*problems(site)]) == ({"own"}, [("AddonNotInstalled", "warning")])

    upstream.is_up = True
    configure(site, trusted_keys=())
    await retry(site)
    assert ({*await site.config_maps()}, await site.reasons()) == ({"own", LOCAL_PATH}, [])


async def test_an_image_that_cannot_be_pulled_fails_no_operation(
    site: Site, upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(api: object, addon: readiness.AddonWorkload) -> readiness.AddonState:
        return readiness.AddonState(addon, 0, Finding("AddonCannotStart", "no image"))

    monkeypatch.setattr(readiness, "check", check)
    monkeypatch.setattr(phases, "PULL_TIMEOUT_S", 0.0)
    configure(site, pod_network="routed")
    state = await site.apply(named(site, METRICS_SERVER))
    assert "no image" in state.phases[1].warnings
    assert [*problems(site)] == []  # the check of the workloads reports the pods, and only until they start


async def test_a_resumed_init_keeps_the_basic_addons(site: Site, upstream: Upstream) -> None:
    upstream.is_up = False
    await site.apply(site.manifests("own", thing("ConfigMap", "own")), basic_addons=True)
    assert [each.name for each in drift.overview(site.coordinator)] == ["own", METRICS_SERVER, LOCAL_PATH]


async def test_the_enforcer_is_verified_and_its_absence_is_an_error(site: Site, upstream: Upstream) -> None:
    genuine, upstream.files["/v1.0.0"] = upstream.files["/v1.0.0"], upstream.files["/v2.0.0"]
    await site.apply(named(site, ENFORCER))
    assert (await site.config_maps(), [*problems(site)]) == ({}, [("AddonNotInstalled", "error")])

    files.write(site.directory / "bundled", genuine)
    (addon,) = site.coordinator.records.require_cluster().cluster.all_addons
    site.write_bundle({addon.artifact_name: site.directory / "bundled"})
    await retry(site)
    assert (await site.reasons(), bool(await site.get("DaemonSet", "a", "apps/v1"))) == ([], True)

    sha256 = hashlib.sha256(upstream.files["/v2.0.0"]).hexdigest()
    second = named(site, ENFORCER, version="2.0.0", sha256=sha256)
    assert f"addons.{ENFORCER}: delete DaemonSet a" in await site.plan(second)
    await site.apply(second)
    assert {*await site.config_maps()} == {"second"}


@pytest.mark.parametrize(("scheduled", "ready", "severity"), [(2, 2, None), (2, 1, "error"), (1, 1, "error")])
async def test_each_host_needs_a_ready_pod_of_the_enforcer(
    site: Site, upstream: Upstream, scheduled: int, ready: int, severity: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.apply(named(site, ENFORCER))
    monkeypatch.setattr(site.coordinator.hosts, "members", lambda: ["w1", "w2"])
    status = {"observedGeneration": 1, "desiredNumberScheduled": scheduled, "numberReady": ready}
    path = f"/apis/apps/v1/namespaces/{site.namespace}/daemonsets/a/status"
    await site.server.client.request("PATCH", path, {"status": status | {"numberAvailable": ready}}, MERGE)
    state = await readiness.check(site.server.client, readiness.installed(site.coordinator, essential=False)[-1])
    assert (state.problem and state.problem.severity) == severity


async def test_the_enforcer_leaves_one_that_was_installed_by_hand_alone(site: Site, upstream: Upstream) -> None:
    await site.server.client.create_if_missing(thing("Namespace", site.namespace))
    await site.server.client.create_if_missing(workload("DaemonSet", site.namespace))
    theirs = await site.get("DaemonSet", "a", "apps/v1")
    assert "Kubefort did not create it" in (await site.apply(named(site, ENFORCER), status="failed")).error
    await site.apply()
    assert await site.get("DaemonSet", "a", "apps/v1") == theirs


async def test_a_chart_leaves_what_was_installed_by_hand_alone(site: Site, upstream: Upstream) -> None:
    await site.server.client.create_if_missing(thing("Namespace", site.namespace))
    metadata = {"name": METRICS_SERVER, "namespace": site.namespace}
    await site.server.client.create_if_missing(thing("ConfigMap", "") | {"metadata": metadata})
    theirs = await site.get("ConfigMap", METRICS_SERVER)
    await site.apply(named(site, METRICS_SERVER), status="failed")
    await site.apply()
    assert await site.get("ConfigMap", METRICS_SERVER) == theirs


async def test_local_path_does_not_displace_a_default_storage_class(site: Site, upstream: Upstream) -> None:
    api, version = site.server.client, "storage.k8s.io/v1"
    metadata = {"name": "theirs", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    await api.create_if_missing(thing("StorageClass", "", version, provisioner="a") | {"metadata": metadata})
    try:
        state = await site.apply(named(site, LOCAL_PATH, values={"withClass": True}), status="failed")
        assert "StorageClass theirs" in state.error
        await site.apply(named(site, LOCAL_PATH, values={"withClass": True, "storageClass": {"defaultClass": False}}))
    finally:
        await api.delete("StorageClass", "theirs", "", version)
