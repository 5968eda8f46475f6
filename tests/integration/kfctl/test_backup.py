"""`kfctl backup` and the keys for S3, from another machine, against a real coordinator with a fake etcd."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.cli import contexts
from kfctl.main import cli
from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.pki.identity import Identity
from kubefort.system import backup_archive
from kubefort.v1 import control_pb2 as wire
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups import backup, backup_coverage, backup_file, remote_backup, snapshots

from tests.support.coordinator.operators import add_operator
from tests.support.coordinator.running import Running, serving
from tests.support.servers import s3

KEY = encryption.new_key()
PUBLIC = encryption.public_key(KEY)


@dataclass
class Laptop:
    """A machine with a context for the cluster of `running`. `file` is where it saves backups."""

    running: Running
    file: Path

    @property
    def coordinator(self) -> Coordinator:
        return self.running.world.coordinator

    def log_in(self, identity: Identity) -> None:
        credentials.save(contexts.directory() / "prod.json", Operator(self.coordinator.fleet_address, identity))

    async def kfctl(self, *words: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, cli, ["--context=prod", *words], catch_exceptions=False)

    async def back_up(self, *flags: str) -> Result:
        return await self.kfctl("backup", str(self.file), f"--recipient={PUBLIC}", *flags)

    def is_recorded(self) -> bool:
        return backup_coverage.last_backup(self.coordinator.directory, self.coordinator.records) is not None


@pytest.fixture
async def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Laptop]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(remote_backup, "CHUNK_BYTES", 4096)
    async with serving(tmp_path) as running:
        await running.bootstrap()
        monkeypatch.setattr(Coordinator, "etcd", lambda *_: running.fakes.etcd)
        machine = Laptop(running, tmp_path / "backups/backup.tar")
        machine.log_in(add_operator(running.world, "alice", "admin"))
        yield machine


def stop_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_member(*_: object) -> str:
        raise Unavailable("cannot save a snapshot: no etcd member is healthy")

    monkeypatch.setattr(snapshots, "_healthy_endpoint", no_member)


async def test_an_admin_saves_a_complete_backup(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await laptop.back_up("--dry-run")).exit_code == 0
    assert (laptop.file.exists(), laptop.is_recorded()) == (False, False)
    result = await laptop.back_up("-o", "json")
    assert f'"caCertHash": "{laptop.coordinator.pki.ca_cert_hash}"' in result.stdout  # among the coordinator's log
    assert backup_file.SNAPSHOT_RECORD in backup_file.read_state(laptop.file, KEY)
    assert (laptop.file.stat().st_mode & 0o777, laptop.is_recorded()) == (0o600, True)
    assert (await snapshots.add(laptop.coordinator, laptop.file)).verified

    monkeypatch.setenv("KUBEFORT_PASSPHRASE", " grüne Äpfel ")
    assert (await laptop.kfctl("backup", str(laptop.file))).exit_code == 0
    assert backup_file.DATABASE in backup_file.read_state(laptop.file, " grüne Äpfel ")
    assert not list((snapshots.directory(laptop.coordinator) / snapshots.WORK).iterdir())

    laptop.log_in(add_operator(laptop.running.world, "bob", "operator"))
    laptop.file.unlink()
    assert ((await laptop.back_up()).exit_code, list(laptop.file.parent.iterdir())) == (1, [])


async def test_no_other_file_is_replaced(laptop: Laptop) -> None:
    for cluster_id in ("0123456789ab", None):
        backup_file.write(laptop.file, None, b"state", cluster_id)
        content = laptop.file.read_bytes()
        assert [(await laptop.back_up(*flags)).exit_code for flags in ((), ("--dry-run",))] == [1, 1]
        assert laptop.file.read_bytes() == content
    laptop.file.write_text(KEY)
    assert ((await laptop.back_up()).exit_code, laptop.file.read_text()) == (1, KEY)


@pytest.mark.parametrize("fault", ["damaged", "cut-off", "failed"])
async def test_a_faulty_download_leaves_the_earlier_backup(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def faulty(coordinator: Coordinator, request: Any) -> AsyncIterator[wire.SaveBackupResponse]:
        for answer in [answer async for answer in send(coordinator, request)]:
            if answer.HasField("summary") and not request.dry_run:
                if fault == "cut-off":
                    return
                if fault == "failed":
                    raise Refused("the coordinator stops")
                yield wire.SaveBackupResponse(data=b"more")
            yield answer

    backup_file.write(laptop.file, None, b"state", snapshots.cluster_id(laptop.coordinator))
    content = laptop.file.read_bytes()
    send = remote_backup.send
    monkeypatch.setattr(remote_backup, "send", faulty)
    assert (await laptop.back_up()).exit_code == 1
    assert (list(laptop.file.parent.iterdir()), laptop.file.read_bytes()) == ([laptop.file], content)
    assert not laptop.is_recorded()


async def test_a_backup_without_etcd_data_takes_a_flag(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> None:
    stop_etcd(monkeypatch)
    assert (await laptop.back_up()).exit_code == 1
    with pytest.raises(Refused):
        await backup.save(laptop.coordinator.directory, laptop.file, PUBLIC)
    assert (laptop.file.exists(), laptop.is_recorded()) == (False, False)

    result = await laptop.back_up("--allow-missing-etcd-data")
    assert (result.exit_code, bool(result.stderr)) == (0, True)
    assert backup_file.SNAPSHOT_RECORD not in backup_file.read_state(laptop.file, KEY)
    assert backup_archive.cluster_id(laptop.file) == laptop.coordinator.records.require_cluster().id


async def test_an_earlier_snapshot_replaces_no_backup(laptop: Laptop, monkeypatch: pytest.MonkeyPatch) -> None:
    await laptop.running.end((await laptop.running.start("etcd-snapshot", SnapshotArguments("earlier"))).id)
    stop_etcd(monkeypatch)
    result = await laptop.back_up()
    assert (result.exit_code, "earlier" in result.stderr) == (0, True)
    content = laptop.file.read_bytes()
    assert ((await laptop.back_up("--allow-missing-etcd-data")).exit_code, laptop.file.read_bytes()) == (1, content)


async def test_the_keys_for_s3_are_applied_and_never_shown(laptop: Laptop, tmp_path: Path) -> None:
    async def apply(text: str) -> Any:
        (tmp_path / "cluster.yaml").write_text(text)
        result = await laptop.kfctl("apply", "-f", str(tmp_path / "cluster.yaml"), "-o", "json")
        assert (result.exit_code, "very-secret" in result.output) == (0, False), result.output
        return json.loads(result.stdout.splitlines()[-1])["changed"]

    (tmp_path / "keys").write_text(s3.CREDENTIALS, encoding="utf-8-sig", newline="\r\n")
    with s3.serving() as store:
        bucket = {"bucket": store.bucket, "endpoint": store.endpoint, "credentialsFile": "keys"}
        settings = {"etcdSnapshots": {"recipients": [PUBLIC], "s3": bucket}}
        text = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings})
        assert [await apply(text), await apply(text)] == [True, False]
        assert (await laptop.kfctl("etcd", "snapshot", "save")).exit_code == 0
        assert snapshots.usable(laptop.coordinator)[-1].uploaded
    export = (await laptop.kfctl("config", "view")).stdout
    assert ("credentialsFile: stored:" in export, "very-secret" in export, await apply(export)) == (True, False, False)

    (tmp_path / "keys").write_text(s3.CREDENTIALS.replace("very-secret", "very-secret-2"))
    assert await apply(text)
    assert len(laptop.coordinator.pki.stored_files()) == 1
