"""Each setting is declared once, in kubefort.model.settings.cluster. Everything else follows from the declaration."""

import ast
import json
import re
from collections.abc import Iterator

import msgspec
import pytest
from kubefort.config import fields, loader
from kubefort.config.validation import COMPONENTS
from kubefort.model.document import Document
from kubefort.model.settings.cluster import SETTINGS, Cluster

from tests.support.sources import parsed

NAMES = {name for each in msgspec.structs.fields(Cluster) for name in (each.name, each.encode_name)}

TRANSLATES_FROM_KUBEADM = "coordinator/kfctl/actions/adoption/adopt_config.py"
OUTLINES_SECRET_SETTINGS = "proto/kubefort/redaction/settings.py"
DATES_THE_DEFAULTS = "proto/kubefort/model/settings/defaults.py"


def quotes_many_settings(source: str) -> bool:
    return len(NAMES.intersection(re.findall(r'"(\w+)"', source))) > 3


def listed(tree: ast.Module) -> Iterator[set[object]]:
    """Yield the settings that each literal set, tuple, list or dict names."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Set | ast.Tuple | ast.List | ast.Dict):
            items = node.keys if isinstance(node, ast.Dict) else node.elts
            yield {each.value for each in items if isinstance(each, ast.Constant) and each.value in NAMES}


def test_no_other_module_keeps_a_list_of_settings() -> None:
    trees = parsed(("agent", "coordinator", "proto/kubefort", "packaging"), only_if=quotes_many_settings)
    lists = {str(path) for path, tree in trees if any(len(names) > 3 for names in listed(tree))}
    assert lists == {TRANSLATES_FROM_KUBEADM, OUTLINES_SECRET_SETTINGS, DATES_THE_DEFAULTS}


def test_only_a_rollout_restarts_components() -> None:
    for name, setting in SETTINGS.items():
        assert {*setting.restarts} <= {*COMPONENTS, "containerd"}, name
        assert setting.change == "rollout" or not setting.restarts, name
        assert setting.on_hosts or setting.change != "rollout", name


def test_the_schema_describes_every_field_without_links() -> None:
    definitions = json.loads(loader.schema())["$defs"]
    assert all(field["description"] for each in definitions.values() for field in each["properties"].values())
    assert definitions["ClusterFile"]["properties"]["etcdSnapshots"]["description"] == "Automatic etcd snapshots."


class Undescribed(Document, frozen=True):
    described: int = 1
    """A number."""
    forgotten: int = 2


def test_a_field_without_a_description_is_an_error() -> None:
    with pytest.raises(TypeError, match="forgotten"):
        fields.declared(Undescribed)
