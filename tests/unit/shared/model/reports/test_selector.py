"""Label selectors mean what they mean to kubectl."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.reports import selector

HOSTS = {"a": {"zone": "a", "disk": "ssd"}, "b": {"zone": "b", "example.com/gpu": ""}, "c": {}}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "abc"),
        ("zone=a", "a"),
        ("zone == b", "b"),
        ("zone!=a", "bc"),
        ("zone", "ab"),
        ("!zone", "c"),
        ("example.com/gpu=", "b"),
        ("zone in (a, b),disk!=ssd", "b"),
        ("!disk, zone notin (a,b)", "c"),
    ],
)
def test_selector_matches(text: str, expected: str) -> None:
    requirements = selector.parse(text)
    assert "".join(name for name, labels in HOSTS.items() if all(e.matches(labels) for e in requirements)) == expected


@pytest.mark.parametrize("text", ["=a", "zone=a,", "zone in a", "zone in (a", "zone=a=b", "!zone=a", "a," * 3000 + "a"])
def test_invalid_selector_is_refused(text: str) -> None:
    with pytest.raises(InvalidInput):
        selector.parse(text)
