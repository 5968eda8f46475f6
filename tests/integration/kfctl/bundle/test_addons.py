"""Collect the charts and images of add-ons with a real helm, from a chart repository and Debian's docker-registry."""

import contextlib
import hashlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from kfctl.bundle.addons import ClusterConfigFile, Collector
from kfctl.bundle.create import own_architecture
from kfctl.bundle.verify import verify
from kfctl.main import cli
from kubefort.errors import InvalidInput
from kubefort.model.releases.bundle import Manifest
from kubefort.model.settings.addons import Chart
from kubefort.model.settings.named_addons import ENFORCER, KNOWN, LOCAL_PATH
from kubefort.model.versions import DEFAULT, parse
from kubefort.system import files
from msgspec.structs import replace

from tests.lab import artifacts
from tests.support.servers import mirror
from tests.support.servers.images import TAG, assert_archive, push, push_enforcer
from tests.support.servers.registry import Reply, Request, Server, docker_registry, serving

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("addons")]

DATA = Path(__file__).parents[3] / "data/addons"
OLD, NEW = "v1.34.3", "v1.35.6"
PAUSE = {OLD: f"registry.k8s.io/pause:{TAG}", NEW: "registry.k8s.io/pause:amd64"}
REPOSITORIES = ("etcd", "pause", "nginx", "init", "hook", "upgrade", "sub", "oci", "local", "plain", "listed", "pinned")


def ref(name: str) -> str:
    return f"a.example/{name}:{TAG}"


def pod(image: str, hook: str = "", **container: str) -> str:
    metadata = {"name": "pod", "annotations": {"helm.sh/hook": hook} if hook else {}}
    spec = {"containers": [{"name": "main", "image": image, **container}]}
    return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}, indent=1)


def write_chart(directory: Path, templates: list[str], **fields: Any) -> Path:
    chart = {"apiVersion": "v2", "name": directory.name, "version": "1.0.0", **fields}
    files.write(directory / "Chart.yaml", json.dumps(chart))
    for number, text in enumerate(templates):
        files.write(directory / f"templates/{number}.yaml", text)
    return directory


@dataclass
class World:
    """A registry, and a site with the releases and a chart repository."""

    registry: str
    served: dict[str, bytes] = field(default_factory=dict)
    site: Server = field(init=False)
    pinned: str = ""

    def handle(self, request: Request) -> Reply:
        return Reply(body=self.served[request.path]) if request.path in self.served else Reply(404)

    def chart(self, name: str) -> dict[str, str]:
        return {"repository": f"{self.site.url}/charts", "name": name, "version": "1.0.0"}

    def run(self, directory: Path, *arguments: str, addons: list[dict[str, Any]] | None = None) -> Result:
        flags = [f"--{name}-url={self.site.url}" for name in ("binaries", "github", "helm")]
        flags += [f"--registry={self.registry}", f"--registry-mirror=a.example={self.registry}"]
        if addons is not None:
            config = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "addons": addons}
            files.write(directory.with_name("cluster.yaml"), json.dumps(config))
            flags.append(f"--config={directory.with_name('cluster.yaml')}")
        return CliRunner().invoke(cli, ["bundle", "create", *arguments, f"--output-dir={directory}", *flags])

    def create(self, directory: Path, *arguments: str, addons: list[dict[str, Any]] | None = None) -> Manifest:
        result = self.run(directory, *arguments, addons=addons)
        assert result.exit_code == 0, result.output
        return verify(directory)


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    helm, work = artifacts.helm(DEFAULT), tmp_path_factory.mktemp("world")
    with docker_registry(work, work / "storage") as registry:
        world = World(registry)
        push_enforcer(registry)
        world.pinned = f"a.example/pinned@{[push(registry, name) for name in REPOSITORIES][-1]}"
        init = '"initContainers": [{"image": "{{ .Values.init }}"}], "containers"'
        web = [
            pod("{{ .Values.image }}").replace('"containers"', init),
            pod(ref("hook"), "pre-delete"),
            pod(ref("missing"), "test"),
            "{{ if .Release.IsUpgrade }}" + pod(ref("upgrade")) + "{{ end }}",
            '{{ if lt (int .Capabilities.KubeVersion.Minor) 34 }}{{ fail "too old" }}{{ end }}',
        ]
        for name, templates in (("web", web), ("sub", [pod(ref("sub"))]), ("oci", [pod(ref("oci"))])):
            subprocess.run([helm, "package", write_chart(work / name, templates), "-d", work / "charts"], check=True)
        target = registry.replace("http", "oci") + "/charts"
        subprocess.run([helm, "push", work / "charts/oci-1.0.0.tgz", target, "--plain-http"], check=True)
        subprocess.run([helm, "repo", "index", work / "charts"], check=True)
        world.served = {f"/charts/{path.name}": path.read_bytes() for path in (work / "charts").iterdir()}
        for version, pause in PAUSE.items():
            binaries = {
                "kubeadm": mirror.kubeadm([f"registry.k8s.io/etcd:{TAG}", pause]),
                "helm": f'#!/bin/sh\nexec {helm} "$@"\n'.encode(),
            }
            world.served |= mirror.releases(version, "3.5.16", "arm64", {})
            native = mirror.releases(version, "3.5.16", "amd64", binaries)
            lists = (path for path in native if path.endswith(("/SHA256SUMS", "/runc.sha256sum")))
            world.served |= native | {path: world.served[path] + native[path] for path in lists}
        with serving(world.handle) as world.site:
            yield world


def web(world: World, image: str = ref("nginx")) -> dict[str, Any]:
    return {"name": "web", "chart": world.chart("web"), "values": {"image": image, "init": ref("init")}}


def users(manifest: Manifest) -> dict[str, tuple[str, ...]]:
    return {each.ref or each.name: each.addons for each in manifest.artifacts if each.addons}


def test_addons_by_name_are_collected(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world.served["/v1.0.0"] = text = pod(ref("plain")).encode()
    chart, sha256 = Chart(**world.chart("web")), hashlib.sha256(text).hexdigest()
    values = {"image": "overridden", "init": ref("init")}
    storage = replace(KNOWN[LOCAL_PATH], chart=chart, version="1.0.0", defaults=values, images=(ref("listed"),))
    enforcer = replace(KNOWN[ENFORCER], url=world.site.url + "/{}", version="v1.0.0", sha256=sha256)
    monkeypatch.setitem(KNOWN, LOCAL_PATH, storage)
    monkeypatch.setitem(KNOWN, ENFORCER, enforcer)
    addons: list[dict[str, Any]] = [{"name": LOCAL_PATH, "values": {"image": ref("nginx")}}, {"name": ENFORCER}]
    assert users(world.create(tmp_path / "bundle", OLD, addons=addons)) == {
        **dict.fromkeys(
            (chart.artifact_name, *map(ref, ("nginx", "init", "hook", "upgrade", "listed"))), (LOCAL_PATH,)
        ),
        **dict.fromkeys((enforcer.artifact_name, ref("plain")), (ENFORCER,)),
    }
    assert world.run(tmp_path / "other", OLD, addons=[{"name": ENFORCER, "sha256": "0" * 64}]).exit_code


def test_every_kind_of_add_on_is_collected(world: World, tmp_path: Path) -> None:
    write_chart(tmp_path / "inner", [pod(ref("local"))], dependencies=[{**world.chart("sub"), "version": "^1"}])
    inner = {"name": "inner", "version": "1.0.0", "repository": "file://../inner"}
    write_chart(tmp_path / "outer", [], dependencies=[inner])
    files.write(tmp_path / "values.yaml", f"image: overridden\ninit: {world.pinned.replace('@', ':ignored@')}")
    files.write(tmp_path / "plain/a.yaml", pod(ref("plain"), imagePullPolicy="Always") + "\n---\n" + pod(ref("hook")))
    oci = {"repository": "oci://a.example/charts", "name": "oci", "version": "1.0.0"}
    addons = [
        {**web(world), "values": {"image": ref("nginx")}, "valuesFiles": ["values.yaml"], "images": [ref("listed")]},
        {"name": "oci", "chart": oci},
        {"name": "local", "chart": {"path": "outer"}},
        {"name": "plain", "manifests": ["plain"]},
    ]
    result = world.run(tmp_path / "bundle", OLD, addons=addons)
    assert result.exit_code == 0, result.output
    manifest = verify(tmp_path / "bundle")
    chart = Chart(**world.chart("web")).artifact_name
    assert users(manifest) == {
        **dict.fromkeys((chart, world.pinned, *map(ref, ("nginx", "upgrade", "listed"))), ("web",)),
        **dict.fromkeys((Chart(**oci).artifact_name, ref("oci")), ("oci",)),
        **dict.fromkeys((ref("local"), ref("sub")), ("local",)),
        ref("hook"): ("web", "plain"),
        ref("plain"): ("plain",),
    }
    for each in (each for each in manifest.artifacts if each.kind == "image"):
        assert each.name != "nginx"  # the name of the load balancer's image
        assert_archive(tmp_path / "bundle" / each.file, each.ref, own_architecture())
    assert (tmp_path / f"bundle/charts/{chart}.tgz").read_bytes() == world.served["/charts/web-1.0.0.tgz"]
    assert (tmp_path / "outer/charts/inner-1.0.0.tgz").exists()
    assert [ref("plain") in line for line in result.stderr.splitlines() if line.startswith("warning")] == [True]


def images_of(file: Path, *api_versions: str) -> list[str]:
    collector = Collector(
        ClusterConfigFile.load(file, api_versions), parse(OLD), artifacts.helm(DEFAULT), file.parent, {}, print
    )
    return [str(each) for each in collector.collect({}).images]


def test_a_chart_finds_the_crds_of_an_earlier_addon() -> None:
    assert images_of(DATA / "needs-crd.cluster.yaml") == []


@pytest.mark.parametrize("source", ["later", "template", "crds", "own", "flag", "images", "nowhere"])
def test_a_chart_finds_the_apis_that_it_would_find_in_the_cluster(tmp_path: Path, source: str) -> None:
    api, crd = "toys.example.org/v1beta1/Toy", (DATA / "toy-crd.yaml").read_text()
    has = f'(and (.Capabilities.APIVersions.Has "{api}") (.Capabilities.APIVersions.Has "apps/v1/Deployment"))'
    write_chart(tmp_path / "toy", ["{{ if not " + has + ' }}{{ fail "no CRD" }}{{ end }}' + pod(ref("nginx"))])
    write_chart(tmp_path / "other", [crd] if source == "template" else [])
    for name, text in (("a", crd), ("b", crd.replace("toys", "games"))) if source in ("crds", "own") else ():
        files.write(tmp_path / ("toy" if source == "own" else "other") / f"crds/{name}.yaml", text)
    addons: list[dict[str, Any]] = [{"name": name, "chart": {"path": name}} for name in ("other", "toy")]
    addons[1]["images"] = [ref("nginx")] if source == "images" else []
    addons += [{"name": "later", "manifests": [str(DATA / "toy-crd.yaml")]}] if source == "later" else []
    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "addons": addons}))
    with pytest.raises(InvalidInput) if source == "nowhere" else contextlib.nullcontext():
        assert images_of(file, *([api] if source == "flag" else [])) == [ref("nginx")]


def test_a_bundle_is_extended_and_carried_to_the_next_version(world: World, tmp_path: Path) -> None:
    plain = world.create(tmp_path / "plain", OLD, "--helm=none")
    world.site.requests.clear()
    first = world.create(tmp_path / "first", f"--base={tmp_path / 'plain'}", addons=[web(world)])
    assert all("helm" in each.path or "/charts/" in each.path for each in world.site.requests)
    assert {*plain.artifacts} < {*first.artifacts}
    assert [each.name for each in first.artifacts if each.kind == "binary"][-1] == "helm"

    world.site.requests.clear()
    second = world.create(tmp_path / "second", f"--base={tmp_path / 'first'}", addons=[web(world, PAUSE[OLD])])
    assert world.site.requests == []
    assert {each.artifact for each in first.artifacts} == {each.artifact for each in second.artifacts}
    assert users(first).keys() ^ users(second).keys() == {ref("nginx"), PAUSE[OLD]}

    upgraded = world.create(tmp_path / "next", NEW, f"--base={tmp_path / 'second'}")
    assert (users(upgraded), upgraded.lacks(second, ["web"])) == (users(second), [])
    assert [each.ref for each in upgraded.artifacts if each.name == "pause"] == [PAUSE[NEW]]
    assert ref("nginx") not in {each.ref for each in upgraded.artifacts}


def test_charts_are_rendered_for_another_architecture(world: World, tmp_path: Path) -> None:
    manifest = world.create(tmp_path / "bundle", OLD, "--architecture=arm64", addons=[web(world)])
    (image,) = (each for each in manifest.artifacts if each.ref == ref("nginx"))
    assert_archive(tmp_path / "bundle" / image.file, image.ref, "arm64")
    assert (tmp_path / "bundle/bin/helm").read_text() == "helm arm64"


def test_failure_leaves_no_bundle_and_keeps_the_base(world: World, tmp_path: Path) -> None:
    base, directory = world.create(tmp_path / "base", OLD), tmp_path / "bundle"
    for addon in ({"name": "web", "chart": world.chart("absent")}, web(world, ref("missing"))):
        shutil.copytree(tmp_path / "base", directory, dirs_exist_ok=True)
        assert world.run(directory, f"--base={tmp_path / 'base'}", addons=[addon]).exit_code == 1
        assert not (directory / "manifest.json").exists()
    assert world.run(tmp_path / "base", f"--base={tmp_path / 'base'}").exit_code == 1
    assert world.run(directory, f"--base={tmp_path / 'base'}", "--helm=4.0.0").exit_code == 1
    assert verify(tmp_path / "base") == base
