"""The audit log of a real coordinator."""

import asyncio
import json

import pytest
from kfctl.api.client import connect
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort.pki import identity
from kubefort_coordinator.core.api import control
from kubefort_coordinator.core.api.access import ACCESS, short_name
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.main import write_backup

from tests.explore.bundles import bundle
from tests.explore.callers import enrol, machine, token
from tests.explore.simulation import ADDRESS
from tests.explore.templates import bootstrap_arguments, entries
from tests.support.coordinator.audit_log import audit


def test_changes_and_credentials_are_audited_without_secrets(simulate, tmp_path, capfd):
    cluster, csr = simulate(0, 0), identity.new_csr(identity.new_key(), "")
    cluster.use_real("kubefort_coordinator.core.state.audit._to_journal")
    cluster.use_real("kubefort.system.log.verbatim")
    for method in ACCESS:  # entries with the same time have no order
        cluster.simulation.tap.before[short_name(method)] = lambda request: asyncio.sleep(0.001)
    cluster.call("AddBundle", directory=str(bundle(tmp_path / "bundle", "v1.36.3")))
    bootstrap = cluster.start("bootstrap", bootstrap_arguments(entries(1, 0)))
    cp1 = cluster.join("cp1", "control-plane")
    cluster.finish("bootstrap")
    deleted = token(cluster)
    cluster.call("DeleteToken", id=deleted)
    issued = cluster.call("IssueKubeconfig", csr=csr)
    cluster.call("StoreFile", content=b"s3cr3t")
    cluster.call("StoreFile", content=b"s3cr3t", dry_run=True)
    with pytest.raises(KubefortError):
        cluster.start("upgrade", UpgradeArguments("v1.99.0", gate=GateSettings(command=("curl", "s3cr3t"))))
    with pytest.raises(Refused):
        enrol(cluster, machine("w1"), deleted)
    cluster.call("SignCertificate", cp1, name="apiserver", csr=csr)
    cluster.call("FetchSecret", cp1, name="pki/ca.key")
    recipient = encryption.public_key(encryption.new_key())
    cluster.wait(1)
    write_backup(cluster.coordinator.directory, tmp_path / "backup.age", recipient, allow_missing_etcd_data=True)
    cluster.simulation.processes[cluster.simulation.leader].stop()
    cluster.wait()
    cluster.crash_coordinator()

    log = audit(cluster)
    print(*log, sep="\n")
    assert [(entry.user.partition("/")[0], entry.action, entry.outcome == "succeeded") for entry in log] == [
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
    sources = {("operator/admin", ADDRESS), ("host/cp1", cp1.address), (log[10].user, "192.0.2.9")}
    assert {(entry.user, entry.address) for entry in log[1:-1]} == sources
    assert (log[2].user, log[2].details["operation"]) == ("operator/admin", bootstrap.id)
    assert (log[4].user, log[4].details["token"]) == ("host/cp1", log[3].details["token"])
    assert int(log[7].details["serial"], 16) == identity.load_certificate(issued.certificate).serial_number
    assert log[9].details["gateCommand"] == "curl"
    journal = [line for line in capfd.readouterr().err.splitlines() if line.startswith('{"audit"')]
    assert {json.loads(line)["audit"]["action"] for line in journal} >= {entry.action for entry in log[2:]}
    for secret in ("s3cr3t", deleted[7:], "BEGIN"):
        assert secret not in document.encode(log).decode() + "".join(journal)


def test_no_change_is_made_without_its_entry(simulate, monkeypatch):
    def fail(*_):
        raise Unavailable("the disk is full")

    cluster = simulate(0, 0)
    monkeypatch.setattr(cluster.coordinator.audit, "record", fail)
    with pytest.raises(Unavailable):
        token(cluster)
    assert cluster.coordinator.records.tokens() == []


def test_refused_calls_share_an_entry_and_kfctl_reads_every_page(simulate, monkeypatch):
    cluster = simulate(0, 0)
    monkeypatch.setattr(control, "AUDIT_PAGE", 2)
    tokens = []
    for _ in range(5):
        tokens.append(token(cluster)[:6])
        cluster.wait(1)

    async def read(user, since, limit):
        async with connect(cluster.admin_config) as client:
            return await client.audit(user, since, limit)

    everything, more = cluster.do(read("operator/admin", 0.0, 0))
    assert ([entry.details["token"] for entry in everything], more) == (tokens, False)
    assert cluster.do(read("admin", 0.0, 3)) == (everything[2:], True)
    assert cluster.do(read("admin", everything[3].time, 0)) == (everything[3:], False)

    vera = cluster.add_operator("vera", "viewer")
    for number in range(30):
        with pytest.raises(Refused):
            cluster.call("RevokeHost", vera, name=f"w{number}\x1b[2J")
    (refused,) = audit(cluster, "vera")
    assert (refused.outcome, refused.count, refused.details["name"].isprintable()) == ("refused", 30, True)
