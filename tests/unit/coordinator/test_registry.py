"""The list of features is complete, and no feature hides a name of another."""

import textwrap
from contextlib import closing
from pathlib import Path

from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api.control import Control
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import CONTROLLERS
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.registry import FEATURES, with_features

from tests.support.paths import REPOSITORY

DIRECTORY = REPOSITORY / "coordinator/kubefort_coordinator"


def test_every_feature_is_listed_and_has_a_row_in_the_architecture() -> None:
    listed = [type(each).__module__.split(".")[2] for each in FEATURES]
    assert sorted(listed) == sorted(path.parent.name for path in DIRECTORY.glob("*/*/feature.py"))
    page = (REPOSITORY / "docs/concepts/architecture.md").read_text()
    assert [name for name in listed if f"| `{name}` |" not in page] == []


def test_names_are_unique_and_every_rpc_is_answered(tmp_path: Path) -> None:
    with closing(with_features(Coordinator(tmp_path))) as coordinator:
        calls = [name for each in FEATURES for name in each.calls(coordinator, Runner(coordinator, {}))]
    operations = [kind.name for each in FEATURES for kind in each.operations]
    controllers = [kind.name for kinds in (CONTROLLERS, *(each.controllers for each in FEATURES)) for kind in kinds]
    for names in (calls, operations, controllers):
        assert len(names) == len({*names})
    assert {name for each in FEATURES for name in each.schedule} <= {*operations}
    rpcs = {*control_pb2.DESCRIPTOR.services_by_name["ControlService"].methods_by_name}
    assert {*calls, *(name for name in vars(Control) if name[0].isupper())} == rpcs


def test_the_example_for_contributors_is_real_code() -> None:
    source = (DIRECTORY / "features/reboot/feature.py").read_text()
    attributes = source[source.index("class ") : source.index("\n    def ")]
    assert textwrap.indent(attributes, "    ") in (REPOSITORY / "CONTRIBUTING.md").read_text()
