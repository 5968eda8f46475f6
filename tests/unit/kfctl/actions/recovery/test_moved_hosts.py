"""What `kfctl doctor` says when new addresses have taken the leader away. A host's address is its name."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from kfctl.actions.hosts import set_address
from kfctl.actions.recovery import cluster_view, leaderless, moved_hosts
from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.local import probes, this_host
from kfctl.local.probes import AddressResponse, LocalState
from kubefort.errors import Refused
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.model.operations.operation import RelocateArguments
from kubefort.model.operations.restore import StoredState

from tests.support.kfctl.views import DOWN, PLANES, follower


async def seen_from_cp1(monkeypatch: pytest.MonkeyPatch, *answers: AddressResponse) -> ClusterView:
    """Return the view of cp1, if these answers come from the recorded addresses of cp1, cp2 and cp3."""
    answer_at = dict(zip(PLANES, answers, strict=True))

    async def ask(address: str, cas: str) -> AddressResponse:
        return answer_at[address]

    async def no_members() -> None:
        return None

    monkeypatch.setattr(probes, "ask", ask)
    monkeypatch.setattr(probes, "etcd_members", no_members)
    return await cluster_view.gather(LocalState("cp1", "replica", stored=StoredState("cp1", ReplicaStatus(PLANES), "")))


async def test_host_does_not_mistake_its_own_takeover_for_another_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = (follower(host="cp2"), follower(host="cp1", taking_over=True), follower(host="cp3"))
    view = await seen_from_cp1(monkeypatch, *answers)
    assert (view.moved_to, view.with_leader, view.down) == ({"cp1": "cp2", "cp2": "cp1"}, [], [])


@pytest.mark.parametrize(
    ("answers", "lost_address", "run_on"),
    [
        pytest.param((follower(host="cp2"), follower(host="cp1"), follower(host="cp3")), "cp1", "cp1", id="exchange"),
        pytest.param((follower(host="cp1"), DOWN, follower(host="cp2")), None, "cp1", id="chain of the others"),
        pytest.param((follower(host="cp2"), DOWN, follower(host="cp3")), "cp1", "cp2", id="agents cannot find cp1"),
        pytest.param(
            (follower(host="cp2"), follower(host="cp1"), follower(host="cp3", position=(1, 1, 1))),
            "cp1",
            "cp3",
            id="newest copy",
        ),
        pytest.param((follower(host="cp1"), follower(host="cp2"), DOWN), None, None, id="nothing has moved"),
        pytest.param((DOWN, DOWN, DOWN), "cp1", None, id="the others may have a leader"),
        pytest.param((DOWN, follower(sees_leader=True), follower()), "cp1", None, id="the others have a leader"),
    ],
)
async def test_command_is_named_only_with_evidence(
    monkeypatch: pytest.MonkeyPatch, answers: tuple[AddressResponse, ...], lost_address: str | None, run_on: str | None
) -> None:
    finding = moved_hosts.diagnose(await seen_from_cp1(monkeypatch, *answers), lost_address)
    suggested = [(fix.arguments, fix.host) for fix in finding.fixes] if finding else []
    assert suggested == ([(("kfctl", "address", "set", "--all"), run_on)] if run_on else [])


async def test_host_with_an_older_copy_does_not_take_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The newer copy may have a revocation, which the takeover would undo."""
    answers = (follower(host="cp2"), follower(host="cp1"), follower(host="cp3", position=(1, 1, 1)))
    view = await seen_from_cp1(monkeypatch, *answers)
    monkeypatch.setattr(cluster_view, "gather", AsyncMock(return_value=view))
    monkeypatch.setattr(probes, "local_state", AsyncMock())
    monkeypatch.setattr(leaderless, "is_replica", lambda: True)
    monkeypatch.setattr(leaderless, "has_leader", AsyncMock(return_value=False))
    monkeypatch.setattr(this_host, "require_root", lambda command: None)
    monkeypatch.setattr(this_host, "check_address", AsyncMock(return_value="192.0.2.2"))
    arguments = RelocateArguments(address="192.0.2.2")
    with pytest.raises(Refused) as refusal:
        await set_address.set_all(tmp_path / "kfctl.json", arguments, 1.0, "text", dry_run=True, ask=None)
    assert refusal.value.hint.endswith("cp3")
