"""The versions that etcd passes through in an upgrade."""

import itertools

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.core.desired.version_overrides import etcd_blocker, etcd_sort_key
from kubefort_coordinator.lifecycle.component_upgrade.etcd_steps import plan

OLD, NEW = "v1.33.4", "v1.34.3"


@pytest.mark.parametrize(
    ("etcd", "target", "others", "expected"),
    [
        ("3.4.23", "3.5.16", ["3.5.35"], [("3.5.16", "asks")]),
        ("3.5.16", "3.5.21", [], [("3.5.21", "reversible")]),
        ("3.5.26", "3.6.5", ["3.5.35", "3.6.16"], [("3.6.5", "asks never_run")]),
        (
            "3.5.25",
            "3.6.5",
            ["3.5.26", "3.6.16"],
            [("3.5.26", "asks reversible never_run"), ("3.6.5", "asks never_run")],
        ),
        (
            "3.4.23",
            "3.7.0",
            ["3.5.25", "3.6.10"],
            [("3.5.37", "asks missing"), ("3.6.18", "asks never_run missing"), ("3.7.0", "asks never_run")],
        ),
        ("3.6.13", "3.6.13", ["3.7.2"], []),
        ("3.6.13", "3.5.26", [], []),
    ],
)
def test_steps(etcd: str, target: str, others: list[str], expected: list[tuple[str, str]]) -> None:
    bundles = {OLD: etcd, NEW: target} | {f"v1.33.{13 - number}": each for number, each in enumerate(others)}
    steps, flags = [*plan(OLD, etcd, [NEW], bundles)], ("asks", "reversible", "never_run", "missing")
    assert [(each.new, " ".join(name for name in flags if getattr(each, name))) for each in steps] == expected
    assert [each.bundle not in bundles for each in steps] == [each.missing for each in steps]
    assert len({each.bundle for each in steps}) == len(steps)


def test_every_path_moves_forward_by_allowed_steps_and_no_further_than_it_must() -> None:
    releases = ("3.4.13", "3.5.0", "3.5.26", "3.6.5", "3.6.11", "3.7.0")
    for etcd, between, last in itertools.product(releases, repeat=3):
        bundles = {OLD: etcd, NEW: between, "v1.35.0": last}
        steps = [*plan(OLD, etcd, [NEW, "v1.35.0"], bundles)]
        ran = [etcd, *(each.new for each in steps)]
        assert [each.old for each in steps] == ran[:-1]
        assert (ran, ran[-1]) == (sorted({*ran}, key=etcd_sort_key), max(bundles.values(), key=etcd_sort_key))
        assert not any(etcd_blocker(each.old, each.new) for each in steps)
        assert all(etcd_blocker(each.old, bundles[each.upgrade]) for each in steps if each.is_separate)


@pytest.mark.parametrize("target", ["3.9.0", "4.0.0"])
def test_unknown_release_is_not_guessed(target: str) -> None:
    with pytest.raises(Refused):
        [*plan(OLD, "3.7.2", [NEW], {NEW: target})]
