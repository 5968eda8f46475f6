"""`kfctl node label` and `taint` read what people type for kubectl."""

from __future__ import annotations

import pytest
from kfctl.actions.labels import labels_of, taints_of
from kubefort.errors import InvalidInput
from kubefort.model.cluster import Taint


def test_labels_come_and_go() -> None:
    assert labels_of(("disk=ssd", "zone-", "a=b=c", "empty=")) == {"disk": "ssd", "zone": None, "a": "b=c", "empty": ""}


def test_taints_come_and_go() -> None:
    given, gone = taints_of(("dedicated=db:NoSchedule", "gpu:NoExecute", "old-", "a=b:NoSchedule-"))
    assert given == (Taint("dedicated", "NoSchedule", "db"), Taint("gpu", "NoExecute"))
    assert gone == ("old", "a:NoSchedule")


@pytest.mark.parametrize("word", ["disk", ""])
def test_what_is_no_label_is_named(word: str) -> None:
    with pytest.raises(InvalidInput, match=f'"{word}" is no label'):
        labels_of((word,))


@pytest.mark.parametrize("word", ["gpu", "gpu=yes", "gpu:Never", "gpu:", "gpu:Never-"])
def test_what_is_no_taint_is_named(word: str) -> None:
    with pytest.raises(InvalidInput, match=f'"{word}" is no taint'):
        taints_of((word,))
