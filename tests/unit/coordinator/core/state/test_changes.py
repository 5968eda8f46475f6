"""Check that the typed keyword arguments of update_host and update_cluster match the records."""

from typing import get_type_hints

from kubefort_coordinator.core.state.records.changes import ClusterChanges, HostChanges
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord


def field_types(record: type[ClusterRecord | HostRecord]) -> dict[str, object]:
    hints = get_type_hints(record)
    return {name: hints[name] for name in record.__struct_fields__}


def test_cluster_changes_match_the_cluster_record() -> None:
    assert get_type_hints(ClusterChanges) == field_types(ClusterRecord)


def test_host_changes_match_the_host_record_except_for_its_name() -> None:
    assert {**get_type_hints(HostChanges), "name": str} == field_types(HostRecord)
