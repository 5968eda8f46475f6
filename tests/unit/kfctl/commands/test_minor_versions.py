"""A minor version means its newest patch, in every command that takes a version. The download site is a real server."""

import json
import os
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kfctl.actions.upgrades.upgrade_target import newer_releases
from kfctl.bundle import patches
from kfctl.bundle.patches import Patches
from kfctl.cli.source_options import Sources
from kfctl.local import this_host
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import EtcdStep, UpgradeArguments
from kubefort.model.releases.bundle import MANIFEST, Manifest
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import DEFAULT, NEWEST, OLDEST, PATCHES, pinned
from msgspec.structs import replace

from tests.support.kfctl import calls
from tests.support.kfctl.bundles import replace_downloads
from tests.support.kfctl.cli import Kfctl
from tests.support.servers.registry import Reply, Request, Server, serving
from tests.support.signing import key_pair

OFFLINE = "--binaries-url=http://127.0.0.1:9"
HEADER = "apiVersion: kubefort.dev/v1\nkind: Cluster\n"


@dataclass
class Site:
    """Publishes patch 90 of each known minor version, unless `reply` is set."""

    server: Server = field(init=False)
    reply: Reply | None = None

    def handle(self, request: Request) -> Reply:
        minor = int(request.path.split(".")[-2])
        return self.reply or (Reply(body=f"v1.{minor}.90\n".encode()) if minor in PATCHES else Reply(404))

    @property
    def flag(self) -> str:
        return f"--binaries-url={self.server.url}"

    def patches(self, notes: list[str]) -> Patches:
        return Patches(Sources(binaries=self.server.url), notes.append)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(patches, "TIMEOUT_S", 60.0)
    monkeypatch.setattr(os, "environ", {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")})
    found = Site()
    with serving(found.handle) as found.server:
        yield found


@pytest.fixture
def cluster(simulate, monkeypatch):
    """Return a cluster of v1.34.3 with a bundle of v1.35.1."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    return simulate(1, 0, releases=dict.fromkeys(("v1.34.3", "v1.35.1"), "3.6.13"), kubernetes_version="v1.34.3")


def upgrade(cluster, line):
    return cluster.kfctl_on("coordinator", f"upgrade {line}")


def change_settings(cluster, **changes):
    records = cluster.coordinator.records
    record = records.require_cluster()
    records.put_cluster(replace(record, cluster=replace(record.cluster, **changes)))


def requested(requests) -> list[str]:
    return [*dict.fromkeys(json.loads(each.arguments)["version"] for each in requests)]  # a dry run comes first


def bundle(directory: Path, version: str) -> str:
    (directory / MANIFEST).write_bytes(document.encode(Manifest(version, "3.6.5", ())))
    return f"--bundle={directory}"


def test_every_supported_minor_version_has_a_pin() -> None:
    assert [*PATCHES] == [*range(OLDEST, NEWEST + 1)]


@pytest.mark.parametrize(
    ("wanted", "at_hand", "expected"),
    [("1.36", ["v1.36.2"], "v1.36.90"), ("v1.36", ["v1.36.100", "v1.37.0"], "v1.36.100"), ("1.36.2", [], "v1.36.2")],
)
def test_online(site: Site, wanted: str, at_hand: list[str], expected: str) -> None:
    assert site.patches([]).resolve(wanted, at_hand) == expected
    assert len(site.server.requests) == (wanted != "1.36.2")


@pytest.mark.parametrize(
    "reply",
    [
        Reply(404),
        Reply(body=b"<html>" * 10**4),
        Reply(body=b"v1.37.1"),
        Reply(body=b"v1.36.1/../../x"),
        Reply(body=b"v1.36.1-rc.0"),
        Reply(headers={"Content-Length": "8"}, body=b"v1.36.1"),
    ],
)
def test_without_a_valid_answer_the_newest_bundle_or_the_pin_is_used(site: Site, reply: Reply) -> None:
    site.reply, notes = reply, list[str]()
    assert site.patches(notes).resolve("v1.36", ["v1.36.9", "v1.36.10", "v1.36.11-rc.0", "v1.37.0"]) == "v1.36.10"
    assert site.patches(notes).resolve("v1.36", ["v1.35.0"]) == pinned("v1.36")
    assert [site.server.url in each for each in notes] == [True, True]


def test_a_site_that_never_answers_is_asked_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Socket timeouts do not apply to DNS."""
    ended, asked = threading.Event(), list[object]()

    def hang(*arguments: object) -> list[Any]:
        asked.append(arguments)
        ended.wait()
        return []

    monkeypatch.setattr(patches, "TIMEOUT_S", 0.2)
    monkeypatch.setattr("socket.getaddrinfo", hang)
    lookup = Patches(Sources(binaries="http://dl.invalid"), print)
    try:
        assert [lookup.resolve(each) for each in ("v1.35", "v1.36")] == [pinned("v1.35"), pinned("v1.36")]
        assert len(asked) <= 1
    finally:
        ended.set()


@pytest.mark.parametrize("wanted", ["v1.99", "v1.28", "v2.1", "1.036", "v1"])
def test_an_unknown_minor_version_is_rejected(site: Site, wanted: str) -> None:
    with pytest.raises(InvalidInput):
        site.patches([]).resolve(wanted)


def test_bundle_create(kfctl: Kfctl, site: Site, tmp_path: Path) -> None:
    (file := tmp_path / "cluster.yaml").write_text(f"{HEADER}kubernetesVersion: v1.35")
    for argument, expected in (("1.36", "bundle-v1.36.90"), (f"--config={file}", "bundle-v1.35.90")):
        result = kfctl("bundle", "create", argument, site.flag, "--dry-run", "-o", "json")
        assert json.loads(result.stdout)["directory"] == expected


def test_init(kfctl: Kfctl, site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def address(*_: object, **__: object) -> str:
        return "10.0.0.1"

    def version(*flags: str) -> str:
        result = kfctl("init", "--dry-run", "--network-policies=ignored", "-o", "json", *flags)
        return str(json.loads(result.stdout.splitlines()[-1])["cluster"]["kubernetesVersion"])

    monkeypatch.setattr(this_host, "advertise_address", address)
    (file := tmp_path / "cluster.yaml").write_text(f"{HEADER}kubernetesVersion: 1.30\n")
    assert version("--kubernetes-version=1.36", bundle(tmp_path, "v1.36.4"), site.flag) == "v1.36.4"
    assert site.server.requests == []
    assert version(site.flag) == f"{DEFAULT}.90"
    assert version(OFFLINE) == pinned(DEFAULT)
    assert version(f"--config={file}", site.flag) == "v1.30.90"
    file.write_text(f"{HEADER}proxy: {{httpProxy: '{site.server.url}', httpsProxy: '{site.server.url}'}}\n")
    assert version(f"--config={file}", "--kubernetes-version=v1.35", "--binaries-url=http://dl.invalid") == "v1.35.90"


def test_upgrade_downloads_the_newest_patch_of_each_minor_version(site, cluster):
    downloads = replace_downloads(cluster)
    planned = upgrade(cluster, f"plan 1.37 --multi-minor {site.flag}")
    assert (planned.exit_code, downloads, calls.started(cluster)) == (3, [], [])
    assert "Download Kubernetes v1.36.90" in planned.stdout
    assert "kfctl upgrade apply v1.37.90 --multi-minor" in planned.stdout
    applied = upgrade(cluster, f"apply 1.37 --multi-minor {site.flag}")
    assert applied.exit_code == 0, applied.stderr
    steps = ["v1.35.90", "v1.36.90", "v1.37.90"]
    assert [settings.kubernetes_version for settings, _ in downloads] == steps
    assert [calls.stored_arguments(cluster, state.id).version for state in cluster.operations[1:]] == steps


def test_upgrade_downloads_the_bundle_of_an_etcd_step_unless_it_must_be_signed(simulate, tmp_path):
    cluster = simulate(1, 0, releases={"v1.34.3": "3.5.16", "v1.35.1": "3.6.13"}, kubernetes_version="v1.34.3")
    downloads = replace_downloads(cluster)
    planned = upgrade(cluster, "plan v1.35.1")
    step, final = (
        msgspec.convert(step, EtcdStep)
        for step in json.loads(upgrade(cluster, "plan v1.35.1 -o json").stdout)["etcdSteps"]
    )
    assert (planned.exit_code, downloads, step.missing) == (3, [], True)
    assert str(step) in planned.output
    assert str(final) in planned.output

    change_settings(cluster, trusted_keys=(key_pair(tmp_path / "key"),))
    assert (upgrade(cluster, "apply v1.35.1 --yes").exit_code, downloads) == (1, [])
    change_settings(cluster, trusted_keys=())
    assert upgrade(cluster, "apply v1.35.1 --yes").exit_code == 0
    assert [(settings.kubernetes_version, etcd) for settings, etcd in downloads] == [(step.bundle, step.new)]
    assert calls.started(cluster) == ["upgrade-component", "upgrade"]


@pytest.mark.parametrize("why", ["offline", "signed", "unfinished"])
def test_upgrade_uses_the_bundle_at_hand(site, cluster, tmp_path, why):
    if why == "signed":
        change_settings(cluster, trusted_keys=(key_pair(tmp_path / "key"),))
    if why == "unfinished":
        cluster.start("upgrade", UpgradeArguments("v1.35.1"))
        cluster.wait_until(lambda: cluster.coordinator.records.require_cluster().upgrade)
        cluster.abort()
    downloads = replace_downloads(cluster)
    for command in ("plan v1.35", "apply v1.35 --timeout=1s"):
        requests = calls.record(cluster, "StartOperation", "StartPlan")
        upgrade(cluster, f"{command} {OFFLINE if why == 'offline' else site.flag}")
        assert (requested(requests), downloads, site.server.requests) == (["v1.35.1"], [], [])


@pytest.mark.parametrize("words", ["apply v1.35", "apply v1.35 --dry-run", "apply --component etcd v1.35 -y"])
def test_a_command_with_a_bundle_stays_offline(site, cluster, words):
    directory = cluster.add_bundle("v1.35.2", etcd="3.6.14")
    requests = calls.record(cluster, "StartOperation", "StartPlan")
    result = upgrade(cluster, f"{words} --bundle={directory} {site.flag}")
    assert (result.exit_code, requested(requests), site.server.requests) == (0, ["v1.35.2"], []), result.output


def test_plan_says_what_is_newer(site, cluster, tmp_path):
    def newer(flag: str) -> tuple[list[str], bool]:
        result = upgrade(cluster, f"plan {flag} -o json")
        return json.loads(result.stdout)["newerReleases"], "cannot look up" in result.stderr

    assert newer(site.flag) == (["v1.34.90", "v1.35.90"], False)
    assert "kfctl upgrade apply v1.34.90" in upgrade(cluster, f"plan {site.flag}").stdout
    assert newer(OFFLINE) == ([pinned("v1.34"), pinned("v1.35")], True)
    change_settings(cluster, trusted_keys=(key_pair(tmp_path / "key"),))
    assert "pass a signed bundle" in upgrade(cluster, f"plan {site.flag}").stdout
    notes = []
    assert (newer_releases(f"v1.{NEWEST}.90", site.patches(notes)), notes) == ([], [])


@pytest.mark.parametrize(
    ("text", "runs", "expected"),
    [("v1.30", "", "v1.30"), ("1.30", "", "v1.30"), ("'1.30'", "v1.30.2", "v1.30.2"), ("v1.31", "v1.30.2", "v1.31")],
)
def test_a_cluster_on_any_patch_matches_a_file_with_its_minor_version(text: str, runs: str, expected: str) -> None:
    content = f"{HEADER}kubernetesVersion: {text}".encode()
    assert loader.parse(content, "cluster.yaml", Cluster(runs) if runs else None)[0].kubernetes_version == expected


@pytest.mark.parametrize(("text", "code"), [("v1.36", 0), ("v1.35", 1), ("v1.28", 1)])
def test_validate_compares_the_minor_version_with_the_bundle(
    kfctl: Kfctl, tmp_path: Path, text: str, code: int
) -> None:
    (file := tmp_path / "cluster.yaml").write_text(f"{HEADER}kubernetesVersion: {text}")
    assert kfctl("config", "validate", str(file), bundle(tmp_path, "v1.36.4")).exit_code == code
