"""A short run of `make fuzz` with a fixed seed, and proof that the fuzzer notices what it looks for."""

from pathlib import Path

import pytest
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import max_unavailable_count
from kubefort_coordinator.core.api import access
from kubefort_coordinator.core.api.control import Control

from tests.fuzz import parsers, rpcs


@pytest.mark.parametrize("name", parsers.PARSERS)
def test_a_parser_raises_only_its_own_errors(name: str, tmp_path: Path) -> None:
    result = parsers.run(name, "short", {"backup": 200, "cluster.yaml": 400}.get(name, 1500), tmp_path)
    assert (result.crashes, result.unauthorised) == ({}, {})
    assert 0 < result.accepted[name] < result.inputs[name]


async def test_no_caller_crashes_the_coordinator_or_exceeds_its_rights(tmp_path: Path) -> None:
    result = await rpcs.run("short", 150, tmp_path)
    assert (result.crashes, result.unauthorised) == ({}, {})
    assert all(result.accepted[f"RPCs as {name}"] for name in ("viewer", "worker", "operator", "admin"))


async def test_the_fuzzer_finds_planted_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def crash(*arguments: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setitem(access.ACCESS, "/kubefort.v1.ControlService/ListTokens", access.Access(hosts=True))
    monkeypatch.setattr(Control, "ListBundles", crash)
    monkeypatch.setattr(rpcs, "CALLERS", {name: rpcs.CALLERS[name] for name in ("viewer", "worker")})
    result = await rpcs.run("short", 300, tmp_path)
    assert any(each.startswith("ListBundles") for each in result.crashes)
    assert any(each.startswith("ListTokens as worker") for each in result.unauthorised)


@pytest.mark.parametrize("text", ["!!float ", "!!int ", "!!bool x", '"\\Uffffffff"', '"\\U00110000"'])
def test_yaml_that_crashed_the_parser_is_invalid(text: str) -> None:
    with pytest.raises(InvalidInput):
        loader.parse(f"name: {text}".encode(), "cluster.yaml")


@pytest.mark.parametrize("text", ["²", "9" * 5000], ids=["superscript", "long"])
def test_digits_that_are_not_a_number_of_hosts_are_invalid(text: str) -> None:
    with pytest.raises(InvalidInput):
        max_unavailable_count(text, 3)
