"""No object makes a whole list unreadable."""

import pytest
from kubefort_coordinator.core.clients.kubernetes import large
from kubefort_coordinator.core.clients.kubernetes.statuses import parse
from kubefort_coordinator.lifecycle.workloads import controllers as workloads


def test_deep_parts_are_dropped_and_the_rest_is_kept() -> None:
    deep = b'{"f:\\"}":' * 50_000 + b"{}" + b"}" * 50_000
    first, second = parse(b'[{"fieldsV1": %s, "name": "a"}, {"name": "{["}]' % deep)
    assert (first["name"], second) == ("a", {"name": "{["})


@pytest.mark.parametrize("fields", [b'{"f:\xff": {}}', b"9" * 5000], ids=["not-utf-8", "long-number"])
def test_fields_that_only_go_accepts_hide_no_other_object(fields: bytes) -> None:
    assert [each["name"] for each in parse(b'[{"fieldsV1": %s, "name": "a"}, {"name": "b"}]' % fields)] == ["a", "b"]


def test_an_outline_keeps_the_mark_of_a_rotation() -> None:
    annotations = {f"kubefort.io/a{n}": "x" * 1000 for n in range(200)} | {workloads.KEYS: "mark"}
    found = large.reduced({"metadata": {}, "spec": {"template": {"metadata": {"annotations": annotations}}}})
    assert (found[large.IS_OUTLINE], workloads.restart(found, "mark")) == (True, {})


def test_truncated_input_is_invalid() -> None:
    with pytest.raises(ValueError):
        parse(b"[" * 50_000)
