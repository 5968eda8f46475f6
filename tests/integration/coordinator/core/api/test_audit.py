"""The audit log of a real coordinator."""

import asyncio
import json
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki import identity
from kubefort.v1 import control_pb2 as wire
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.api import control
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.main import write_backup

from tests.support.coordinator.operators import add_operator, audit, status_of
from tests.support.coordinator.running import Running
from tests.support.coordinator.world import World


async def test_changes_and_credentials_are_audited_without_secrets(
    running: Running, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    world, csr = running.world, identity.new_csr(identity.new_key(), "")
    bootstrap = await running.bootstrap((HostEntry("cp-1", "control-plane"),))
    token = await world.token("worker")
    async with world.control() as stub:
        await stub.DeleteToken(wire.DeleteTokenRequest(id=token))
        issued = await stub.IssueKubeconfig(wire.IssueKubeconfigRequest(csr=csr))
        await stub.StoreFile(wire.StoreFileRequest(content=b"s3cr3t"))
        await stub.StoreFile(wire.StoreFileRequest(content=b"s3cr3t", dry_run=True))
    with pytest.raises(grpc.aio.AioRpcError):
        await running.start("upgrade", UpgradeArguments("v1.99.0", gate=GateSettings(command=("curl", "s3cr3t"))))
    with pytest.raises(grpc.aio.AioRpcError):
        await world.host("w-1").enrol(token)
    async with world.hosts[0].stub() as fleet:
        await fleet.SignCertificate(fleet_pb2.SignCertificateRequest(name="apiserver", csr=csr))
        await fleet.FetchSecret(fleet_pb2.FetchSecretRequest(name="pki/ca.key"))
    recipient = encryption.public_key(encryption.new_key())
    await asyncio.to_thread(
        write_backup, world.coordinator.directory, tmp_path / "backup.age", recipient, allow_missing_etcd_data=True
    )
    await world.stop()
    await world.start()
    entries = await audit(world)
    assert [(each.user.partition("/")[0], each.action, each.outcome == "succeeded") for each in entries] == [
        ("local", "CreateOperator", True),
        *(("operator", action, True) for action in ("AddBundle", "StartOperation", "CreateToken")),
        ("host", "Enrol", True),
        *(("operator", action, True) for action in ("CreateToken", "DeleteToken", "IssueKubeconfig", "StoreFile")),
        ("operator", "StartOperation", False),
        ("anonymous", "Enrol", False),
        ("host", "SignCertificate", True),
        ("host", "FetchSecret", True),
        ("local", "Backup", True),
    ]
    assert {each.address for each in entries[1:-1]} == {"127.0.0.1"}
    assert (entries[2].user, entries[2].details["operation"]) == ("operator/admin", bootstrap.id)
    assert (entries[4].user, entries[4].details["token"]) == ("host/cp-1", entries[3].details["token"])
    assert int(entries[7].details["serial"], 16) == identity.load_certificate(issued.certificate).serial_number
    assert entries[9].details["gateCommand"] == "curl"
    journal = [line for line in capfd.readouterr().err.splitlines() if line.startswith('{"audit"')]
    assert {json.loads(line)["audit"]["action"] for line in journal} >= {each.action for each in entries[2:]}
    for secret in ("s3cr3t", token[7:], "BEGIN"):
        assert secret not in document.encode(entries).decode() + "".join(journal)


async def test_no_change_is_made_without_its_entry(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise Unavailable("the disk is full")

    monkeypatch.setattr(world.coordinator.audit, "record", fail)
    async with world.control() as stub:
        assert await status_of(stub.CreateToken(wire.CreateTokenRequest(role="worker"))) is grpc.StatusCode.UNAVAILABLE
    assert world.coordinator.records.tokens() == []


async def test_refused_calls_share_an_entry_and_kfctl_reads_every_page(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "AUDIT_PAGE", 2)
    tokens = [(await world.token("worker"))[:6] for _ in range(5)]
    async with world.control(add_operator(world, "vera", "viewer")) as stub:
        for number in range(30):
            await status_of(stub.RevokeHost(wire.RevokeHostRequest(name=f"w{number}\x1b[2J")))
    (refused,) = await audit(world, "vera")
    assert (refused.outcome, refused.count, refused.details["name"].isprintable()) == ("refused", 30, True)
    async with Client(credentials.admitted(world.fleet_address, world.operator)) as client:
        everything, more = await client.audit("operator/admin", 0.0, 0)
        assert ([each.details["token"] for each in everything], more) == (tokens, False)
        assert await client.audit("admin", 0.0, 3) == (everything[2:], True)
        assert await client.audit("admin", everything[3].time, 0) == (everything[3:], False)
