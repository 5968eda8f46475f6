"""What kfctl does so that it does not matter which coordinator leads, or that none does."""

from __future__ import annotations

import asyncio
import io
from pathlib import Path

import msgspec
import pytest
from kfctl.actions import adopt, leaderless
from kfctl.api import credentials
from kfctl.cli import rollout_options
from kfctl.local import coordinator_setup
from kubefort.config.loader import ClusterFile
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.cluster import HostEntry
from kubefort.model.etcd_status import EtcdMember
from kubefort.model.restore import StoredState
from kubefort.model.spec import Node
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

from tests.support.agent.specs import make_spec
from tests.support.kfctl.fixes import faults


@pytest.mark.parametrize(
    ("down", "keep_off", "takes_over", "powered_on"),
    [
        ((), (), False, []),
        (("cp2",), (), False, ["cp2"]),
        (("cp2",), ("cp2",), False, []),
        (("cp2", "cp3"), (), False, ["cp2", "cp3"]),
        (("cp2", "cp3"), None, False, ["cp2", "cp3"]),
        (("cp2", "cp3"), ("cp2",), False, ["cp3"]),
        (("cp2", "cp3"), (), True, []),
    ],
)
async def test_hosts_that_are_down_are_named_without_a_leader(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    down: tuple[str, ...],
    keep_off: tuple[str, ...] | None,
    takes_over: bool,
    powered_on: list[str],
) -> None:
    async def describe(*_: str, timeout: float) -> str:
        if keep_off is None:
            raise KubefortError("unreadable")
        return document.encode(StoredState("cp1", {}, "", keep_off=keep_off)).decode()

    own, *peers = (Node(name, name, "control-plane") for name in ("cp1", "cp2", "cp3"))
    monkeypatch.setattr(coordinator_setup, "call", describe)
    monkeypatch.setattr(paths, "FORCE_TAKEOVER", tmp_path if takes_over else tmp_path / "absent")
    monkeypatch.setattr(leaderless, "is_replica", lambda: True)
    monkeypatch.setattr(leaderless, "stored_spec", lambda: msgspec.structs.replace(make_spec(), node=own, peers=peers))
    monkeypatch.setattr(leaderless, "is_reachable", lambda address, _: asyncio.sleep(0, address not in down))
    found = await leaderless.hosts_down()
    if found is None:
        assert not down
        return
    assert (found.hosts, bool(found.detail), [*faults(found)]) == (down, len(down) > 1, [])
    assert [each.host for each in found.fixes if each.kind == "power-on"] == powered_on
    restores = [(each.arguments, each.host, each.destructive) for each in found.fixes if each.kind == "run"]
    assert restores == [(("kfctl", "restore", "--lost", "cp2,cp3"), "cp1", True)] * (len(down) > 1)


@pytest.mark.parametrize(
    ("states", "silent"),
    [("r--", ("cp2", "cp3")), ("---", ("cp1", "cp2", "cp3")), ("rr-", None), ("h--", None), ("", None)],
)
def test_a_lost_quorum_is_named_without_a_leader(states: str, silent: tuple[str, ...] | None) -> None:
    """A member is healthy (h), responds without a leader (r), or does not respond (-)."""
    members = [
        EtcdMember(f"cp{number}", f"cp{number}", healthy=state == "h", version="" if state == "-" else "3.5.16")
        for number, state in enumerate(states, 1)
    ]
    found = leaderless.lost_quorum(members)
    assert (found.hosts if found else None) == silent
    if found:
        last = ("run", "--lost", "cp2,cp3") if "r" in states else ("by-hand", "--snapshot", "NAME")
        assert (found.fixes[-1].kind, *found.fixes[-1].arguments[2:]) == last
        assert (found.fixes[-1].destructive, [*faults(found)]) == (True, [])


@pytest.mark.parametrize(("known", "saved"), [("a:1", "a:1,b:1"), ("b:1,a:1", ""), ("tunnel:9", "")])
def test_a_remote_operator_learns_the_other_coordinators(tmp_path: Path, known: str, saved: str) -> None:
    operator, file = credentials.Operator(known, Identity("", "", "")), tmp_path / "kfctl.json"
    assert credentials.with_coordinators(operator, ["a:1", "b:1"], file).address == (saved or known)
    assert (credentials.read(file).address if file.exists() else "") == saved


def test_a_host_that_has_lost_its_address_stays_on_the_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", tmp_path / "kfctl.json")
    monkeypatch.setattr(paths, "SPEC", tmp_path / "spec.json")
    files.write(paths.SPEC, '{"node": {"address": "203.0.113.1"}}')
    operator = credentials.Operator("127.0.0.1:7444,203.0.113.2:7444", Identity("", "", ""))
    listed = ["203.0.113.1:7444", "203.0.113.2:7444"]
    assert credentials.with_coordinators(operator, listed, paths.OPERATOR_CONFIG) == operator


@pytest.mark.parametrize(
    ("content", "is_copied"), [(b"#!/bin/sh\n", True), (b"\x7fELF", False), (b"#!" + bytes(1 << 16), False)]
)
def test_only_a_small_script_goes_with_its_operation(tmp_path: Path, content: bytes, is_copied: bool) -> None:
    files.write(tmp_path / "gate", content, 0o755)
    assert rollout_options._script(str(tmp_path / "gate")) == (content.decode() if is_copied else "")


@pytest.mark.parametrize(("planes", "answer", "store"), [(3, "\n", "auto"), (3, "n\n", "sqlite"), (2, "", "auto")])
def test_adopt_asks_before_it_spreads_the_keys(
    monkeypatch: pytest.MonkeyPatch, planes: int, answer: str, store: str
) -> None:
    hosts = tuple(HostEntry(f"cp{number}", "control-plane") for number in range(planes))
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", hosts=hosts)
    assert adopt._ask_for_coordinators(file).store == store
