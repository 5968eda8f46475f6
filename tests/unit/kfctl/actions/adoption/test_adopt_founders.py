"""An adoption ends with the restart of the etcd members that can found a cluster, or says why not."""

from unittest.mock import AsyncMock, Mock

import pytest
from kfctl.actions.adoption import adopt
from kfctl.actions.adoption.adopt_config import KubeadmState
from kubefort.model.operations.operation import RestartArguments

from tests.support.kfctl.overviews import operation


def cluster(**flags: list[str]) -> KubeadmState:
    pods = [
        {"metadata": {"name": f"etcd-{name}"}, "spec": {"nodeName": name, "containers": [{"command": ["etcd", *each]}]}}
        for name, each in flags.items()
    ]
    return KubeadmState({}, (), (), (), pods=pods)


@pytest.mark.parametrize("agreed", [True, False])
async def test_only_the_founder_is_restarted_and_only_with_consent(
    monkeypatch: pytest.MonkeyPatch, agreed: bool
) -> None:
    client, report = AsyncMock(), Mock()
    monkeypatch.setattr(adopt, "follow", AsyncMock(return_value=operation("succeeded")))
    found = cluster(cp1=[], cp2=["--initial-cluster-state=existing"])
    await adopt._retire_founders(client, found, report, 1.0, restarts=agreed)
    restart = ("restart", RestartArguments(component="etcd", hosts=("cp1",)))
    assert [each.args for each in client.start.call_args_list] == [restart] * agreed
    assert ("kfctl restart etcd --host cp1`" in report.note.call_args.args[0]) != agreed


def test_a_cluster_without_a_founder_gets_no_question() -> None:
    assert not adopt._ask_for_restart(cluster())


def test_a_node_with_two_etcd_pods_is_named_once() -> None:
    pods = cluster(cp1=[]).pods
    assert KubeadmState({}, (), (), (), pods=[*pods, *pods]).founders == ("cp1",)
