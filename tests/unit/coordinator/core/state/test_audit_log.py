"""The quotas of the audit log."""

import math
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.model.access import AuditEntry
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.audit import AuditLog
from kubefort_coordinator.core.state.store.sqlite import SqliteStore


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    store = SqliteStore(tmp_path / "state.db")
    with store.transaction():  # one sync instead of one for each entry
        yield store
    store.close()


async def read(log: AuditLog, user: str) -> list[AuditEntry]:
    return await log.read(user, 0.0, (math.inf, ""), 10_000)


async def test_no_caller_displaces_the_entries_of_another(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "KEPT", {"changes": 5, "calls": 5, "anonymous": 5})
    log = AuditLog(store, tmp_path)
    kept = [log.record(AuditEntry(1.0, f"operator/{name}", "CreateToken", "succeeded")) for name in ("alice", "vera")]
    log.record_credential(AuditEntry(1.0, "host/w1", "Enrol", "succeeded"), "abcdef")
    for number in range(300):
        now = 2.0 + number
        log.record(AuditEntry(now, "operator/otto", "PauseHost", "succeeded"))
        log.record_credential(AuditEntry(now, "host/w1", "SignCertificate", "succeeded"), "kubelet")
        log.record_refusal(AuditEntry(now, "host/w1", "FetchSecret", "refused", details={"name": str(number)}))
        log.record_refusal(AuditEntry(now, "operator/vera", "RevokeHost", "refused"))
        log.record_refusal(AuditEntry(now, "anonymous", "Enrol", "refused", f"2001:db8::{number}"), anonymous=True)
    assert await read(log, "alice") == kept[:1]
    assert kept[1] in await read(log, "vera")
    counts = {each.action: each.count for each in await read(log, "w1")}
    assert counts == {"Enrol": 1, "SignCertificate": 300, "FetchSecret": 300}
    assert [each.time for each in await read(log, "otto")] == [301.0, 300.0, 299.0, 298.0, 297.0]
    anonymous = await read(log, "anonymous")
    assert (len(anonymous), anonymous[0].count) == (5, 300 - audit.BATCH_ENTRIES)


async def test_renewal_by_the_owner_does_not_hide_that_of_a_thief(store: SqliteStore, tmp_path: Path) -> None:
    log, thief, owner = AuditLog(store, tmp_path), "203.0.113.9", "192.0.2.1"
    for now, address in enumerate((thief, owner, owner)):
        log.record_credential(AuditEntry(now, "operator/alice", "RenewIdentity", "succeeded", address), "")
    assert {each.address: each.count for each in await read(log, "alice")} == {thief: 1, owner: 2}


async def test_only_the_oldest_removed_hosts_are_forgotten(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "REMOVED_KEPT", 3)
    log = AuditLog(store, tmp_path)
    store.put("host", "w0", b"{}")
    for number in range(11):
        log.record_credential(AuditEntry(number, f"host/w{number}", "Enrol", "succeeded"), "")
    assert [each.user for each in await read(log, "host")] == [f"host/w{number}" for number in (10, 9, 8, 7, 0)]


async def test_a_spool_that_nothing_collects_keeps_the_newest_entries(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(audit.KEPT, "changes", 2)
    for action in ("First", "Second", "Third"):
        with audit.local_command(tmp_path, action):
            pass
        for file in (tmp_path / audit.SPOOL).iterdir():  # file times are too coarse to tell these calls apart
            earlier = file.stat().st_mtime - 1
            os.utime(file, (earlier, earlier))
    assert len(list((tmp_path / audit.SPOOL).iterdir())) == 4
    assert [entry.action for entry in await read(AuditLog(store, tmp_path), "local")] == ["Third", "Second"]
