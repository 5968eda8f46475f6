"""The versions that a multi-minor upgrade passes through."""

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.lifecycle.component_upgrade.multi_minor import upgrade_path


def test_the_path_takes_the_newest_release_of_each_minor() -> None:
    bundles = ["v1.35.7", "v1.36.2", "v1.36.10", "v1.36.11-rc.1", "v1.37.0", "v1.38.0"]
    assert upgrade_path("v1.35.6", "v1.38.0", bundles) == ["v1.36.10", "v1.37.0", "v1.38.0"]
    assert upgrade_path("v1.35.6", "v1.35.7", bundles) == ["v1.35.7"]


@pytest.mark.parametrize(("bundles", "missing"), [(["v1.36.2", "v1.38.0"], "v1.37"), (["v1.36.2"], "v1.38.0")])
def test_a_missing_bundle_is_refused(bundles: list[str], missing: str) -> None:
    with pytest.raises(Refused, match=missing):
        upgrade_path("v1.35.6", "v1.38.0", bundles)


@pytest.mark.parametrize(
    ("current", "unfinished", "path"),
    [
        ("v1.35.6", None, ["v1.36.3", "v1.37.0"]),
        ("v1.35.6", "v1.36.2", ["v1.36.2", "v1.37.0"]),
        ("v1.36.2", "v1.36.2", ["v1.36.2", "v1.37.0"]),
        ("v1.36.2", "v1.37.0", ["v1.37.0"]),
    ],
)
def test_an_unfinished_upgrade_is_finished_first(current: str, unfinished: str | None, path: list[str]) -> None:
    assert upgrade_path(current, "v1.37.0", ["v1.36.2", "v1.36.3", "v1.37.0"], unfinished) == path
