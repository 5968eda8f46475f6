"""`make gate SOURCE=official`: its requirements, its versions and its record. Local servers stand in for the sites."""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from kfctl.cli.source_options import Sources
from kubefort.model import versions
from msgspec.structs import replace

from tests.gate import __main__ as command
from tests.gate import requirements, runner
from tests.gate.journeys import JOURNEYS, OFFICIAL_JOURNEYS
from tests.lab import bundle
from tests.lab.shell import run, run_coded
from tests.support.paths import REPOSITORY
from tests.support.servers.registry import Reply, serving
from tests.tools import matrix, record


@pytest.fixture(autouse=True)
def environment(tmp_path: Path) -> Iterator[None]:
    """Use no proxy, and undo what the gate sets."""
    before = os.environ.copy()
    for name in before:
        if name.lower().endswith("_proxy") or name in (*command.SETTINGS, "MAKEFLAGS"):
            del os.environ[name]
    os.environ["KUBEFORT_LAB_CACHE"] = str(tmp_path / "cache")
    yield
    os.environ.clear()
    os.environ.update(before)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Answer with the status that the path starts with. Every required site is reachable."""
    with serving(lambda request: Reply(int(request.path.split("/")[1]))) as server:
        monkeypatch.setattr(requirements, "URLS", (f"{server.url}/200/file",))
        monkeypatch.setattr(requirements, "ADDON_URLS", (f"{server.url}/401/v2/",))
        yield server.url


def make_gate(directory: Path, source: str) -> str:
    """Run `make gate` in a clone that has nothing to build with, behind a proxy that refuses connections."""
    for name in ("Makefile", ".python-version", "tests"):
        (directory / name).symlink_to(REPOSITORY / name)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        proxy = {"https_proxy": f"http://127.0.0.1:{closed.getsockname()[1]}"}
        settings = (f"SOURCE={source}", f"BASE_PYTHON={sys.executable} -S")  # -S hides the installed packages
        code, output = run_coded("make", "gate", *settings, cwd=directory, env=proxy, check=False)
    assert code != 0
    assert "gate-requirements" in output.splitlines()[-1], output
    return output


def test_without_access_make_stops_first_and_names_each_site_and_its_error(tmp_path: Path) -> None:
    lines = make_gate(tmp_path, "official").splitlines()
    for url in (*requirements.URLS, *requirements.ADDON_URLS):
        assert any(url in line and "refused" in line for line in lines), lines


def test_an_unknown_source_is_refused_with_the_valid_ones(tmp_path: Path) -> None:
    output = make_gate(tmp_path, "upstream")
    assert all(word in output for word in ("upstream", *requirements.SOURCES))


def test_every_site_of_a_bundle_is_checked() -> None:
    assert {urlsplit(url).netloc for url in requirements.URLS} == {urlsplit(url).netloc for url in Sources()[:4]}


def test_only_a_registry_may_ask_for_credentials(site: str) -> None:
    good, bad = [f"{site}/200/file", f"{site}/401/v2/"], [f"{site}/401/file", f"{site}/403/v2/"]
    assert [*requirements.unreachable([*good, *bad])] == bad


def test_a_lookup_that_hangs_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    ended = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: [] if ended.wait() else None)
    monkeypatch.setattr(requirements, "TIMEOUT_S", 0.05)
    assert [*requirements.unreachable(["http://hangs.invalid/"])] == ["http://hangs.invalid/"]
    ended.set()


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("only", "modprobe", "is_refused"),
    [((), 0, False), ((), 1, True), (("add-ons/a_scenario",), 1, True), (("quickstart",), 1, False)],
)
def test_only_the_addons_need_the_kernel_modules(
    tmp_path: Path, only: tuple[str, ...], modprobe: int, is_refused: bool
) -> None:
    (tmp_path / "modprobe").write_text(f"#!/bin/sh\nexit {modprobe}\n")
    (tmp_path / "modprobe").chmod(0o755)
    os.environ["PATH"] = str(tmp_path)
    reason = requirements.blocker("official", only)
    assert (reason is not None, "nft_queue" in str(reason)) == (is_refused, is_refused)


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide an empty repository, in which each journey passes at once and notes the versions that it would use."""
    probe = "from tests.lab.artifacts import *; print(PREVIOUS_MINOR, CURRENT)"
    seen: dict[str, list[str]] = {}

    def execute(top: Path, arguments: object, log: Path, minutes: float) -> tuple[str, dict[str, list[str]]]:
        log.write_text("")
        if (bundles := os.environ.get(bundle.OFFICIAL_VARIABLE, "")) not in seen:
            seen[bundles] = run(sys.executable, "-c", probe, cwd=REPOSITORY).split()
        return "", {"kubelet": seen[bundles], "bundles": [bundles]}

    (tmp_path / "tests/gate").mkdir(parents=True)
    (tmp_path / command.TESTS).symlink_to(REPOSITORY / command.TESTS)
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    record.git(tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com", "commit", "--allow-empty", "-m", "a")
    monkeypatch.setattr(command, "REPOSITORY", tmp_path)
    monkeypatch.setattr(record, "execute", execute)
    monkeypatch.setattr(record, "interruptible", lambda work: work())
    return tmp_path


def gate(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    for name in command.SETTINGS:
        os.environ.pop(name, None)
    monkeypatch.setattr(sys, "argv", ["gate", *arguments])
    return command.main()


def test_each_gate_has_its_own_versions_bundles_and_record(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (stale := top / "cache/bundles-official/another-product").mkdir(parents=True)
    assert gate(monkeypatch) == 0
    ordinary = record.load(top / runner.RECORD)
    assert {*ordinary} == {each.name for each in JOURNEYS}
    assert ordinary["quickstart"].ran == {"kubelet": ["v1.33.4", "v1.34.3"], "bundles": [""]}
    assert not (top / runner.OFFICIAL_RECORD).exists()

    assert gate(monkeypatch, "--source=official") == 0
    official = record.load(top / runner.OFFICIAL_RECORD)
    assert {*official} == {*ordinary, "add-ons", "policies"}
    assert record.load(top / runner.RECORD) == ordinary
    old, new = map(versions.parse, official["quickstart"].ran["kubelet"])
    assert (str(new), old.minor) == (versions.pinned(versions.DEFAULT), new.minor - 1)
    assert official["quickstart"].ran["bundles"] == [str(stale.with_name(record.digest(top)))]
    assert not stale.exists()


@pytest.mark.usefixtures("top")
def test_the_ordinary_gate_has_no_journey_of_addons(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SystemExit):
        gate(monkeypatch, "add-ons")


def test_the_matrix_says_never_run_until_a_result_exists() -> None:
    passed = {
        each.name: record.Result("passed", "c", command.route(each).code, "d", ran={"kubelet": ["1.99.0"]}, product="p")
        for each in OFFICIAL_JOURNEYS
    }
    ordinary = {name: replace(each, ran={}) for name, each in passed.items()}

    def said(official: dict[str, record.Result]) -> list[str]:
        text = matrix.render(ordinary, {}, official)
        return [each for each in ("never run", "not complete", "another build", "1.99.0") if each in text]

    assert said({}) == ["never run"]
    assert said({"add-ons": replace(passed["add-ons"], result="failed")}) == ["not complete"]
    assert said(passed | {"add-ons": replace(passed["add-ons"], code="older")}) == ["not complete", "1.99.0"]
    assert said({name: replace(each, product="q") for name, each in passed.items()}) == ["another build", "1.99.0"]
    assert said(passed) == ["1.99.0"]


def test_the_weekly_workflow_runs_every_journey() -> None:
    jobs = yaml.safe_load((REPOSITORY / ".github/workflows/weekly.yml").read_text())["jobs"]
    assert jobs["gate"]["strategy"]["matrix"]["journey"] == [each.name for each in OFFICIAL_JOURNEYS]
