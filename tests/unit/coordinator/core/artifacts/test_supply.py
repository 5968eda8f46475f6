"""What may enter the coordinator's stores: only signed, unchanged, plainly named files that replace nothing in use."""

import hashlib
import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import ComponentUpgradeArguments, SelfUpgradeArguments, UpgradeArguments
from kubefort.model.releases.bundle import MANIFEST, MAX_MANIFEST_BYTES, SIGNATURE, read_manifest
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster, ContainerRuntime
from kubefort.system import files, paths, untrusted_files
from kubefort_coordinator.core.api import bundle_admission
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import (
    ClusterRecord,
    CoordinatorSettings,
    HostRecord,
    NodeUpgradeState,
    UpgradeRecord,
)
from kubefort_coordinator.lifecycle.bootstrap import operation as bootstrap
from kubefort_coordinator.lifecycle.component_upgrade import operation as component
from kubefort_coordinator.lifecycle.self_upgrade import operation as self_upgrade
from kubefort_coordinator.lifecycle.self_upgrade.operation import AddPackages
from kubefort_coordinator.lifecycle.self_upgrade.packages import stored_packages
from kubefort_coordinator.lifecycle.upgrade import operation as upgrade
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.templates import bootstrap_arguments, entries
from tests.support.signing import key_pair, release, sign

RUNNING, OTHER = "v1.36.2", "v1.36.3"


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    coordinator = with_features(Coordinator(tmp_path / "state"))
    coordinator.bundles.add(bundle(tmp_path / "running"))
    coordinator.records.put_settings(CoordinatorSettings("192.0.2.0"))
    coordinator.records.put_cluster(ClusterRecord(Cluster(RUNNING), "cp", bootstrapped=True))
    facts = Facts("", "", "", architecture="x86_64")
    coordinator.records.put_host(HostRecord("cp", "control-plane", "192.0.2.0", facts, 0, "node", joined=True))
    coordinator.records.put_host(HostRecord("w", "worker", "192.0.2.1", facts, 1, "node", joined=True))
    coordinator.publisher.publish()
    yield coordinator
    coordinator.close()


def configure(coordinator: Coordinator, **settings: Any) -> None:
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, **settings))


def trust(coordinator: Coordinator, key: Path) -> Path:
    configure(coordinator, trusted_keys=(key_pair(key.with_name("unused")), key_pair(key)))
    return key


def put(directory: Path, kind: str, name: str, content: bytes | None = b"other", **fields: Any) -> Path:
    """Add or replace an artifact of a bundle, or remove it if `content` is None."""
    manifest = json.loads((directory / MANIFEST).read_text())
    old: dict[str, Any] = next(
        (each for each in manifest["artifacts"] if (each["kind"], each["name"]) == (kind, name)), {}
    )
    manifest["artifacts"] = [each for each in manifest["artifacts"] if each is not old]
    if content is not None:
        line = {"kind": kind, "name": name, "file": f"{kind}/{name}", "size": len(content)}
        files.write(directory / kind / name, content)
        manifest["artifacts"].append({**old, **line, "sha256": hashlib.sha256(content).hexdigest(), **fields})
    files.write(directory / MANIFEST, json.dumps(manifest))
    return directory


def state(coordinator: Coordinator) -> object:
    stored = (each for name in ("bundles", "packages") for each in (coordinator.directory / name).rglob("*"))
    specs = [coordinator.records.spec(name) for name in ("cp", "w")]
    return {each: each.read_bytes() for each in stored if each.is_file()}, specs


def link_outside(path: Path) -> None:
    path.symlink_to(shutil.move(path, path.parents[1] / "moved"))


def fifo(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def endless(path: Path) -> None:
    path.unlink()
    path.symlink_to("/dev/zero")


def appended(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"A\n")


def flipped(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:20] + path.read_bytes()[20:].swapcase())


def emptied(path: Path) -> None:
    path.write_bytes(b"")


DAMAGE: list[Callable[[Path], None]] = [Path.unlink, link_outside, fifo, endless, appended, flipped, emptied]


@pytest.mark.parametrize("name", [MANIFEST, SIGNATURE, "binary/kubelet"])
async def test_bundle_that_changed_after_signing_stores_nothing(
    coordinator: Coordinator, tmp_path: Path, name: str
) -> None:
    key = trust(coordinator, tmp_path / "key")
    before = state(coordinator)
    for index, damage in enumerate(DAMAGE):
        source = sign(bundle(tmp_path / str(index) / "bundle", OTHER), key)
        damage(source / name)
        with pytest.raises(KubefortError):
            await bundle_admission.add(coordinator, source)
        assert state(coordinator) == before


@pytest.mark.parametrize("name", ["SHA256SUMS", "SHA256SUMS.sig", "kubefort_2.0_arm64.deb"])
async def test_release_that_changed_after_signing_stores_nothing(
    coordinator: Coordinator, tmp_path: Path, name: str
) -> None:
    key = trust(coordinator, tmp_path / "key")
    before = state(coordinator)
    for index, damage in enumerate(DAMAGE[name.endswith(".deb") :]):  # a release may lack other architectures
        source = sign(release(tmp_path / str(index) / "release", "2.0"), key)
        damage(source / name)
        with pytest.raises(KubefortError):
            await AddPackages(version="2.0", directories=(str(source),)).run(coordinator)
        assert state(coordinator) == before


async def test_only_the_cluster_s_keys_count(coordinator: Coordinator, tmp_path: Path) -> None:
    key, foreign = trust(coordinator, tmp_path / "key"), key_pair(tmp_path / "foreign")
    source = sign(bundle(tmp_path / "source", OTHER), tmp_path / "foreign")
    with pytest.raises(Refused):
        await bundle_admission.add(coordinator, source, (foreign,))
    assert not coordinator.bundles.has(OTHER)
    await bundle_admission.add(coordinator, sign(source, key))
    assert [each.name for each in coordinator.bundles.copies()[OTHER][-2:]] == [SIGNATURE, MANIFEST]
    flipped(source / "binary/kubelet")
    with pytest.raises(InvalidInput):
        await bundle_admission.add(coordinator, source)


async def test_new_cluster_verifies_with_the_keys_of_init(tmp_path: Path) -> None:
    coordinator, keys = with_features(Coordinator(tmp_path / "state")), (key_pair(tmp_path / "key"),)
    source = bundle(tmp_path / "source")
    arguments = bootstrap_arguments(entries(1, 0), kubernetes_version=RUNNING, trusted_keys=keys)
    with pytest.raises(Refused):
        await bundle_admission.add(coordinator, source, keys)
    await bundle_admission.add(coordinator, source)
    with pytest.raises(Refused):
        bootstrap.check(arguments, coordinator)
    await bundle_admission.add(coordinator, sign(source, tmp_path / "key"), keys)
    bootstrap.check(arguments, coordinator)
    coordinator.close()


async def test_what_was_stored_before_the_keys_is_not_rolled_out(coordinator: Coordinator, tmp_path: Path) -> None:
    source, packages = bundle(tmp_path / "source", OTHER), release(tmp_path / "release", "2.0")
    await bundle_admission.add(coordinator, source)
    stored_packages(coordinator).add(packages)
    before = state(coordinator)
    key = trust(coordinator, tmp_path / "key")
    assert state(coordinator) == before
    checks: list[Callable[[], None]] = [
        lambda: upgrade.check_bundle(UpgradeArguments(OTHER), coordinator),
        lambda: component.check(ComponentUpgradeArguments(OTHER, hosts=("cp", "w"), component="kubelet"), coordinator),
        lambda: self_upgrade.check(SelfUpgradeArguments("2.0", hosts=("cp",)), coordinator),
    ]
    for check in checks:
        with pytest.raises(Refused):
            check()
    await bundle_admission.add(coordinator, sign(source, key))
    await AddPackages(version="2.0", directories=(str(sign(packages, key)),)).run(coordinator)
    for check in checks:
        check()


async def test_add_on_files_reach_a_running_cluster_and_outlast_an_upgrade(
    coordinator: Coordinator, tmp_path: Path
) -> None:
    def with_web(directory: Path) -> Path:
        put(directory, "chart", "web-1.0.0", addons=["web"])
        return put(directory, "image", "web-0123", ref="example.org/web:1", addons=["web"])

    def artifacts() -> list[set[str]]:
        specs = (coordinator.records.spec(name) for name in ("cp", "w"))
        return [{each.ref or each.name for each in spec.artifacts} for spec in specs if spec]

    cp, w = artifacts()
    await bundle_admission.add(coordinator, put(with_web(tmp_path / "running"), "binary", "helm"))
    assert artifacts() == [cp | {"example.org/web:1"}, w | {"example.org/web:1"}]
    await bundle_admission.add(coordinator, bundle(tmp_path / "next", OTHER))
    upgrade.check_bundle(UpgradeArguments(OTHER), coordinator)  # the cluster does not have the add-on
    configure(coordinator, addons=(Addon("web", ("web.yaml",)),))
    with pytest.raises(Refused):
        upgrade.check_bundle(UpgradeArguments(OTHER), coordinator)
    await bundle_admission.add(coordinator, with_web(tmp_path / "next"))
    upgrade.check_bundle(UpgradeArguments(OTHER), coordinator)


async def test_changes_during_the_copy_are_noticed(
    coordinator: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, verify = trust(coordinator, tmp_path / "key"), untrusted_files.verify
    source = sign(bundle(tmp_path / "source", OTHER), key)
    signed = read_manifest(source)

    def swap_after_reading(directory: Path, name: str, *rest: Any) -> None:
        verify(directory, name, *rest)
        put(source, *name.split("/"))  # type: ignore[arg-type]

    monkeypatch.setattr(untrusted_files, "verify", swap_after_reading)
    await bundle_admission.add(coordinator, source)
    assert coordinator.bundles.get(OTHER) == signed
    assert all(files.sha256(coordinator.bundles.find(each.sha256)) == each.sha256 for each in signed.artifacts)

    record = coordinator.records.require_cluster()
    revoked = replace(record, cluster=replace(record.cluster, trusted_keys=record.cluster.trusted_keys[:1]))

    def revoke_the_key(*given: Any) -> None:
        verify(*given)
        monkeypatch.setattr(coordinator.records, "cluster", lambda: revoked)

    monkeypatch.setattr(untrusted_files, "verify", revoke_the_key)
    with pytest.raises(Refused):
        await bundle_admission.add(coordinator, sign(bundle(tmp_path / "later", "v1.36.4"), key))
    assert sorted(each.name for each in (coordinator.directory / "bundles").iterdir()) == [RUNNING, OTHER]


def test_only_private_files_are_hard_linked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "INCOMING", tmp_path / "incoming")
    bundles = Bundles(tmp_path / "kept")
    bundles.add(bundle(tmp_path / "incoming/download"))
    bundles.add(bundle(tmp_path / "incoming/../home", OTHER))
    assert (tmp_path / "incoming/download/binary/kubelet").stat().st_nlink == 2
    assert (tmp_path / "home/binary/kubelet").stat().st_nlink == 1


def test_linked_directory_is_not_followed(tmp_path: Path) -> None:
    link_outside(bundle(tmp_path / "source") / "binary")
    with pytest.raises(KubefortError):
        Bundles(tmp_path / "kept").add(tmp_path / "source")


HOSTILE = ["../../../etc/cron.d/x", "/etc/cron.d/x", "..", "", "a\n", "a b", "-x", "%h", "$(id)", "a\0", "é", "a" * 300]


@pytest.mark.parametrize("field", ["name", "file", "sha256", "ref", "version", "kubernetesVersion", "etcdVersion"])
def test_hostile_manifest_field_is_refused(tmp_path: Path, field: str) -> None:
    manifest = json.loads((bundle(tmp_path) / MANIFEST).read_text())
    more = {
        "name": ["a/b", "etcd"],
        "file": [MANIFEST, SIGNATURE, "binary/etcd", "image/./pause"],
        "ref": [f"registry.k8s.io/etcd:{RUNNING}"],
        "kubernetesVersion": ["1.36.2", "v1.28.15", "v1.036.2", "v1." + "9" * 5000 + ".0"],
        "etcdVersion": ["3", "3.x"],
    }
    for value in (each for each in (*HOSTILE, *more.get(field, ())) if each or field != "version"):
        (manifest if field in manifest else manifest["artifacts"][-1])[field] = value
        (tmp_path / MANIFEST).write_text(json.dumps(manifest))
        with pytest.raises(InvalidInput):
            read_manifest(tmp_path)


def test_sizes_are_bounded(tmp_path: Path) -> None:
    for size in (-1, 10**30):
        with pytest.raises(InvalidInput):
            read_manifest(put(bundle(tmp_path), "binary", "kubelet", size=size))
    path = bundle(tmp_path) / MANIFEST
    path.write_text(path.read_text().ljust(MAX_MANIFEST_BYTES + 1))
    with pytest.raises(InvalidInput):
        read_manifest(tmp_path)


@pytest.mark.parametrize(
    ("kind", "name", "content"),
    [("binary", "kubelet", b"new"), ("image", "etcd", b"new"), ("image", "pause", None), ("binary", "iptables", b"x")],
)
async def test_running_version_is_not_replaced(
    coordinator: Coordinator, tmp_path: Path, kind: str, name: str, content: bytes | None
) -> None:
    before = state(coordinator)
    with pytest.raises(Refused):
        await bundle_admission.add(coordinator, put(bundle(tmp_path / "source"), kind, name, content))
    assert state(coordinator) == before


async def test_running_version_gains_images_tools_and_a_runtime(coordinator: Coordinator, tmp_path: Path) -> None:
    source = put(bundle(tmp_path / "source", containerd="2.1.4"), "image", "app", ref="docker.io/library/app:1")
    configure(coordinator, container_runtime=ContainerRuntime("bundle"))
    with pytest.raises(Refused):  # every host would switch from its own containerd
        await bundle_admission.add(coordinator, source)
    configure(coordinator, container_runtime=ContainerRuntime("auto"))
    await bundle_admission.add(coordinator, put(source, "binary", "etcdctl"))
    assert {each.name for each in coordinator.publisher.spec("cp").artifacts} >= {"app", "containerd", "etcdctl"}


async def test_restored_coordinator_takes_the_bundle_that_hosts_run(coordinator: Coordinator, tmp_path: Path) -> None:
    before, changed = state(coordinator), put(bundle(tmp_path / "changed"), "binary", "kubelet")

    def restored() -> Coordinator:
        shutil.rmtree(tmp_path / "state/bundles")
        return with_features(Coordinator(tmp_path / "state"))

    coordinator = restored()
    with pytest.raises(Refused):
        await bundle_admission.add(coordinator, changed)
    await bundle_admission.add(coordinator, tmp_path / "running")
    assert state(coordinator) == before
    coordinator.close()

    coordinator = restored()
    for name in ("cp", "w"):
        with pytest.raises(Refused):
            await bundle_admission.add(coordinator, changed)
        coordinator.publisher.update_host(name, paused_until=coordinator.clock() + 3600)
    await bundle_admission.add(coordinator, changed)
    coordinator.close()


@pytest.mark.parametrize("use", ["staged", "upgraded", "override", "rollback"])
async def test_other_version_is_replaced_only_while_unused(coordinator: Coordinator, tmp_path: Path, use: str) -> None:
    await bundle_admission.add(coordinator, bundle(tmp_path / "first", OTHER))
    if use == "rollback":
        coordinator.publisher.update_cluster(upgrade=UpgradeRecord(OTHER, RUNNING, ("cp",), done=True))
    elif use == "override":
        coordinator.publisher.update_host("w", overrides={"kubelet": OTHER})
    else:
        progress = NodeUpgradeState(OTHER, "artifacts" if use == "staged" else "node")
        coordinator.publisher.update_host("w", node_upgrade=progress)
    adding = bundle_admission.add(coordinator, put(bundle(tmp_path / "second", OTHER), "binary", "kubelet"))
    if use == "staged":
        assert await adding == coordinator.bundles.get(OTHER)
    else:
        with pytest.raises(Refused):
            await adding
