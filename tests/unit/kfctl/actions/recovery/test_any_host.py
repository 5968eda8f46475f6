"""What kfctl does so that it does not matter which coordinator leads, or that none does."""

import io
from pathlib import Path

import pytest
from kfctl.actions.adoption import adopt
from kfctl.api import credentials
from kfctl.cli import rollout_options
from kubefort.config.loader import ClusterFile
from kubefort.model.settings.cluster import HostEntry
from kubefort.pki.identity import Identity
from kubefort.system import files, paths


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
    assert rollout_options._read_script(str(tmp_path / "gate")) == (content.decode() if is_copied else None)


@pytest.mark.parametrize(("planes", "answer", "store"), [(3, "\n", "auto"), (3, "n\n", "sqlite"), (2, "", "auto")])
def test_adopt_asks_before_it_spreads_the_keys(
    monkeypatch: pytest.MonkeyPatch, planes: int, answer: str, store: str
) -> None:
    hosts = tuple(HostEntry(f"cp{number}", "control-plane") for number in range(planes))
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", hosts=hosts)
    assert adopt._ask_for_coordinators(file).store == store
