"""Set, change and remove trustedKeys with `apply`, on a real coordinator."""

import json

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, Plan

from tests.explore.bundles import bundle
from tests.support.signing import key_pair, sign


def apply(cluster, who=None, **settings):
    """Send the file to the coordinator, without the checks that kfctl makes first."""
    content = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    response = cluster.call("StartPlan", who, kind="apply", arguments=ApplyArguments("f", content, yes=True))
    for operation in document.decode(response.plan, Plan, "plan").operations:
        assert cluster.finish(operation.id).status == "succeeded"


def is_added(cluster, directory):
    try:
        cluster.call("AddBundle", directory=str(directory))
    except Refused:
        return False
    return True


def test_apply_sets_replaces_and_removes_the_keys(cluster, tmp_path):
    old, new = key_pair(tmp_path / "old"), key_pair(tmp_path / "new")
    source = bundle(tmp_path / "next", "v1.36.3")
    apply(cluster, trustedKeys=[old])
    apply(cluster)
    assert not is_added(cluster, source)
    assert is_added(cluster, sign(source, tmp_path / "old"))
    apply(cluster, trustedKeys=[new])
    assert not is_added(cluster, source)
    with pytest.raises(InvalidInput):
        apply(cluster, trustedKeys=["not a key"])
    with pytest.raises(Refused):
        apply(cluster, cluster.add_operator("otto", "operator"), trustedKeys=[])
    apply(cluster, trustedKeys=[])
    assert is_added(cluster, bundle(tmp_path / "unsigned", "v1.36.4"))
