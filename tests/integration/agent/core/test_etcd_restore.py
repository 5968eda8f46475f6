"""Restore real etcd members from a snapshot, from their own data, and from an already restored member."""

import hashlib
import os
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, EtcdRestore, minor_of
from kubefort.system import files
from kubefort.system.etcdutl import BUMP, can_bump
from kubefort.system.paths import ETCD_DATA
from kubefort_agent.core.resources import restore_check
from kubefort_agent.core.resources.base import ResourceError
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.system import Host
from kubefort_agent.system.host import CoordinatorSource
from kubefort_agent.system.runtimes import bolt
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.lifecycle.backups.snapshot_files import save

from tests.support.servers import binaries
from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually

TOOL = Path("/etcdutl")


class Given(CoordinatorSource):
    def __init__(self, file: Path) -> None:
        self.file = file

    async def artifact(self, artifact: Artifact) -> Path:
        return self.file


def host(members: Members, index: int) -> Host:
    """Return a host whose etcd is the member with this index."""
    root = members.directory / f"host{index}"
    data = root / str(ETCD_DATA).lstrip("/")
    data.parent.mkdir(parents=True)
    (root / "proc").mkdir()
    (members.directory / f"m{index}").mkdir(exist_ok=True)
    data.symlink_to(members.directory / f"m{index}")
    (root / TOOL.name).symlink_to(binaries.etcd_restore_tool())
    return Host(root)


def origin(members: Members, index: int, restore: EtcdRestore | None) -> EtcdOrigin:
    return EtcdOrigin("restored-1", f"m{index}", members.peer_url(index), restore, TOOL)


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[Members]:
    """One member with ten keys."""
    made = Members(tmp_path)
    try:
        process = made.start(0)
        async with made.client(0) as client:
            await eventually(client.members, process, but=Unavailable)
            for number in range(10):
                await client.put(f"/registry/{number}", str(number).encode())
        yield made
    finally:
        for process in made.processes.values():
            process.kill()


async def serving(members: Members, client: EtcdClient, *indexes: int) -> int:
    """Start a member and return the revision of its first write."""
    process = members.start(*indexes)
    return await eventually(lambda: client.put("/registry/new", b"after"), process, but=Unavailable)


@pytest.mark.parametrize("source", ["snapshot", "own data"])
async def test_restored_member_has_its_data_and_revisions_keep_increasing(
    members: Members, source: str, tmp_path: Path
) -> None:
    here = host(members, 0)
    async with members.client(0) as client:
        file = tmp_path / "snapshot.db"
        await save(client.snapshot(members.endpoint(0)), file)
        last = await client.put("/registry/late", b"late")
        members.processes[0].stop()
        snapshot = Artifact("snapshot", "s", hashlib.sha256(file.read_bytes()).hexdigest(), file.stat().st_size)
        here.source = Given(file)
        wanted = origin(members, 0, EtcdRestore(snapshot if source == "snapshot" else None, behind=BUMP))
        assert await wanted.diff(here) != ()
        await wanted.apply(here)
        assert await wanted.diff(here) == ()
        assert (here.path(wanted.aside) / "snap/db").exists()
        revision = await serving(members, client, 0)
        assert await client.get("/registry/3") == b"3"
        assert await client.get("/registry/late") == (None if source == "snapshot" else b"late")
        assert revision > (last + 1.5 * BUMP if await can_bump(here.path(TOOL)) else 0)


@pytest.mark.parametrize("source", ["snapshot", "own data", "damaged snapshot", "no data"])
async def test_a_restore_check_leaves_the_running_member_alone(members: Members, source: str, tmp_path: Path) -> None:
    here, file = host(members, 1 if source == "no data" else 0), tmp_path / "snapshot.db"
    here.source, before = Given(file), sorted(here.path(ETCD_DATA).iterdir())
    check = restore_check.RestoreVerification(
        "t", Artifact("snapshot", "s", "a" * 64, 1) if "snapshot" in source else None, TOOL
    )
    async with members.client(0) as client:
        await save(client.snapshot(members.endpoint(0)), file)
        if source in ("snapshot", "own data"):
            await check.apply(here)
            assert (await check.diff(here), restore_check.passed(here.root)) == ((), "t")
        else:
            file.write_bytes(file.read_bytes()[:-1] + b"damage")
            with pytest.raises(ResourceError) as caught:
                await check.apply(here)
            assert (caught.value.reason, restore_check.passed(here.root)) == (reasons.RESTORE_CHECK_FAILED, "")
        assert await client.get("/registry/3") == b"3"
    for step in await check.undo(here):
        await step.run(here)
    assert (sorted(here.path(ETCD_DATA).iterdir()), restore_check.passed(here.root)) == (before, "")


async def test_member_of_the_old_cluster_joins_after_its_data_is_renamed(members: Members) -> None:
    first, second = host(members, 0), host(members, 1)
    async with members.client(0) as client:
        url = members.peer_url(1)
        learner = await eventually(lambda: client.add_learner([url]), members.processes[0], but=Unavailable)
        members.start(0, 1)
        await eventually(lambda: client.promote(learner.id), *members.processes.values(), but=KubefortError)
        for process in members.processes.values():
            process.stop()
        await origin(members, 0, EtcdRestore()).apply(first)
        await serving(members, client, 0)
        assert [member.name for member in await client.members()] == ["m0"]

        await origin(members, 1, None).apply(second)
        learner = await eventually(lambda: client.add_learner([url]), members.processes[0], but=Unavailable)
        members.start(0, 1)
        await eventually(lambda: client.promote(learner.id), *members.processes.values(), but=KubefortError)
    async with members.client(1) as client:
        assert await eventually(lambda: client.get("/registry/new"), but=Unavailable) == b"after"
    assert await origin(members, 1, None).diff(second) == ()


async def test_a_missing_marker_leaves_the_data_of_a_restored_member_in_place(members: Members) -> None:
    here = host(members, 0)
    members.processes[0].stop()
    await origin(members, 0, EtcdRestore()).apply(here)
    async with members.client(0) as client:
        await serving(members, client, 0)
        for delete_old_copy in (False, True):
            members.processes[0].stop()
            here.path(ETCD_DATA / "kubefort-membership").unlink()
            if delete_old_copy:
                shutil.rmtree(here.path(origin(members, 0, None).aside))
            await origin(members, 0, None).apply(here)
            assert await origin(members, 0, None).diff(here) == ()
            process = members.start(0)
            assert await eventually(lambda: client.get("/registry/new"), process, but=Unavailable) == b"after"


async def test_a_member_is_recognised_by_its_id_and_another_one_is_renamed(members: Members) -> None:
    here = host(members, 0)
    async with members.client(0) as client:
        (member,) = await client.members()
    members.processes[0].stop()
    await EtcdOrigin(f"{member.id:x}", "m0", members.peer_url(0)).apply(here)
    assert [path.name for path in here.path(ETCD_DATA).glob("member*")] == ["member"]
    here.path(ETCD_DATA / "member.before-abc").mkdir()
    await EtcdOrigin("abc", "m0", members.peer_url(0)).apply(here)
    assert here.path(ETCD_DATA / "member.before-abc.2/snap/db").exists()
    assert not here.path(ETCD_DATA / "member").exists()


def cut_after(patch: pytest.MonkeyPatch, steps: int) -> None:
    """Simulate a power failure after `steps` changes to directory entries."""
    left = iter(range(steps))

    def step(real: Callable[..., None]) -> Callable[..., None]:
        def do(*arguments: object) -> None:
            if next(left, None) is None:
                raise KubefortError("power cut")
            real(*arguments)

        return do

    patch.setattr(os, "replace", step(os.replace))
    patch.setattr(files, "sync_directory", step(files.sync_directory))


async def test_interrupted_restore_restarts_from_the_old_data(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, wanted = host(members, 0), origin(members, 0, EtcdRestore())
    members.processes[0].stop()
    for steps in range(3):
        with monkeypatch.context() as patch:
            cut_after(patch, steps)
            with pytest.raises(KubefortError, match="power cut"):
                await wanted.apply(here)
        assert await wanted.diff(here) != ()
    await wanted.apply(here)
    async with members.client(0) as client:
        await serving(members, client, 0)
        assert await client.get("/registry/9") == b"9"


async def test_cluster_version_is_read_from_the_data_of_a_stopped_member(members: Members) -> None:
    async with members.client(0) as client:
        running = (await client.status(client.endpoints[0])).version
    members.processes[0].stop()
    bucket = bolt.read_bucket(members.directory / "m0/member/snap/db", "cluster")
    assert minor_of(bolt.text(bucket, "clusterVersion")) == minor_of(running)
