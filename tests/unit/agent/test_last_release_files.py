"""A self-upgrade restarts no component: a host has the last release's files until it gets newer defaults."""

import json

import pytest
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.settings import defaults
from msgspec.structs import replace

from tests.support.paths import REPOSITORY
from tests.tools.rendered_files import digests, specs

RELEASED = json.loads((REPOSITORY / "tests/data/last-release-files.json").read_text())
SPECS = dict(specs())
READ_ONLY_AT_BOOT = {"file /etc/systemd/system/kubefort-stagger.service"}
"""A change of these restarts nothing, and the last release writes its own version back after a rollback."""


@pytest.mark.parametrize("name", SPECS)
def test_a_spec_of_the_last_release_gives_its_files(name: str) -> None:
    rendered = digests(SPECS[name])
    assert rendered.keys() == RELEASED[name].keys()
    changed = {key for key in rendered if rendered[key] != RELEASED[name][key]}
    assert changed <= READ_ONLY_AT_BOOT, "put the change behind a version in kubefort.model.settings.defaults"


@pytest.mark.parametrize("name", SPECS)
def test_the_newest_defaults_change_exactly_the_components_that_the_plan_names(name: str) -> None:
    spec = SPECS[name]
    before = digests(spec)
    after = digests(replace(spec, defaults_version=defaults.CURRENT))
    changed_keys = {key for key, _ in before.items() ^ after.items()}
    changed = {component for component in run_modes(spec) if any(component in key for key in changed_keys)}
    announced = {change.component for change in defaults.HOST_CHANGES if change.affects(spec.cluster)}
    assert changed == announced & run_modes(spec).keys()
    assert all(any(component in key for component in changed) for key in changed_keys)
