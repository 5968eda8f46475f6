"""The parts of a host's record, and their conversion from the fields that format 2 had."""

import pytest
from kubefort.errors import Refused
from kubefort.migrations import v3
from kubefort.migrations.documents import encode
from kubefort.model.hosts.spec import RebootSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.features.reboot.records import RebootState, state_of
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, LeftOut
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON, Cordon
from msgspec import to_builtins
from msgspec.structs import replace

HOST = HostRecord("w1", "worker", "192.0.2.1", Facts("w1", "w1", "192.0.2.1"), 0)


@pytest.fixture
def store(tmp_path):
    opened = SqliteStore(tmp_path / "state.db")
    yield opened
    opened.close()


def converted(store, **fields):
    store.put("host", "w1", encode(to_builtins(HOST) | fields))
    v3.migrate_store(store)
    return Records(store).require_host("w1")


def test_a_part_changes_alone_and_its_default_is_not_stored():
    host = CORDON.put(POWER_RECORD.put(HOST, PowerRecord(off_by="admin")), Cordon())
    assert (CORDON.of(host), POWER_RECORD.of(host).off_by) == (Cordon(), "admin")
    assert CORDON.put(POWER_RECORD.put(host, PowerRecord()), None) == HOST


def test_a_fenced_host_in_the_middle_of_a_reboot_converts_whole(store):
    request = RebootSpec(7, "reboot", "boot-1")
    reboot = RebootState("rebooting", request, "boot-1", ("kernel",), 5.0)
    power = PowerRecord("admin", 3.0, fence=Fence(), before_restore=True, superseded=True)
    host = converted(store, cordon={}, reboot=to_builtins(reboot), power=to_builtins(power))
    assert (CORDON.of(host), state_of(host), host.reboot_request) == (Cordon(), reboot, request)
    assert POWER_RECORD.of(host) == PowerRecord("admin", 3.0, fence=Fence())
    assert LEFT_OUT.of(host) == LeftOut(superseded=True)


def test_a_host_without_those_fields_stays_as_it_is(store):
    assert converted(store, cordon=None) == HOST


def test_a_damaged_part_is_found_when_the_state_is_opened(store):
    records = Records(store)
    opening.adopt(records)
    records.put_host(replace(HOST, parts={"power": {"offAt": "never"}}))
    with pytest.raises(Refused, match="host/w1"):
        opening.require_readable(records)
