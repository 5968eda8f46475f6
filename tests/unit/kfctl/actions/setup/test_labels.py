"""`kfctl node label` and `taint` accept kubectl's syntax."""

import pytest
from kfctl.actions.setup.labels import labels_of, taints_of
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Taint


def test_labels_are_set_and_removed() -> None:
    assert labels_of(("disk=ssd", "zone-", "a=b=c", "empty=")) == {"disk": "ssd", "zone": None, "a": "b=c", "empty": ""}


def test_taints_are_added_and_removed() -> None:
    given, gone = taints_of(("dedicated=db:NoSchedule", "gpu:NoExecute", "old-", "a=b:NoSchedule-"))
    assert given == (Taint("dedicated", "NoSchedule", "db"), Taint("gpu", "NoExecute"))
    assert gone == ("old", "a:NoSchedule")


@pytest.mark.parametrize("word", ["disk", ""])
def test_invalid_label_is_rejected(word: str) -> None:
    with pytest.raises(InvalidInput, match=f'label "{word}"'):
        labels_of((word,))


@pytest.mark.parametrize("word", ["gpu", "gpu=yes", "gpu:Never", "gpu:", "gpu:Never-"])
def test_invalid_taint_is_rejected(word: str) -> None:
    with pytest.raises(InvalidInput, match=f'taint "{word}"'):
        taints_of((word,))
