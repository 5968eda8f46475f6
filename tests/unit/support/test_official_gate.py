"""`make gate SOURCE=official`: its requirements, its versions and its report. Local servers stand in for the sites."""

import os
import re
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from kfctl.cli.source_options import Sources
from kubefort.model import versions

from tests.gate import __main__ as command
from tests.gate import requirements
from tests.gate.journeys import JOURNEYS, OFFICIAL_JOURNEYS
from tests.lab import bundle
from tests.lab.shell import run, run_coded
from tests.support.paths import REPOSITORY
from tests.support.servers.registry import Reply, serving
from tests.tools import suite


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
def build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the journeys with processes that print their arguments, and return the reports' parent."""
    monkeypatch.setattr(suite, "PYTEST", ("-c", "import sys; print(*sys.argv[1:], sep='\\n')"))
    monkeypatch.setattr(command, "BUILD", tmp_path / "build")
    return tmp_path / "build"


def gate(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["gate", *arguments])
    return command.main()


def passed(directory: Path) -> list[str]:
    return re.findall(r"^  (\S+) +passed", (directory / suite.REPORT).read_text(), re.MULTILINE)


def verdict(directory: Path) -> str:
    return (directory / suite.REPORT).read_text().splitlines()[-1]


def versions_of_a_journey() -> list[str]:
    """Return the two versions that the lab of a child process would upgrade between."""
    probe = "from tests.lab.artifacts import *; print(PREVIOUS_MINOR, CURRENT)"
    return run(sys.executable, "-c", probe, cwd=REPOSITORY).split()


def test_the_release_suite_runs_each_journey_with_the_labs_versions(build, monkeypatch):
    assert gate(monkeypatch) == 0
    assert passed(build / "gate") == [journey.name for journey in JOURNEYS]
    assert verdict(build / "gate") == "The release suite has passed."
    assert versions_of_a_journey() == ["v1.33.4", "v1.34.3"]
    assert bundle.OFFICIAL_VARIABLE not in os.environ


def test_the_official_suite_has_its_own_journeys_versions_bundles_and_report(build, monkeypatch, tmp_path):
    stale = tmp_path / "cache/bundles-official/v1.36.0"
    stale.mkdir(parents=True)
    assert gate(monkeypatch, "--source=official") == 0
    assert passed(build / "gate-official") == [*(journey.name for journey in JOURNEYS), "add-ons", "policies"]
    assert not (build / "gate").exists()
    old, new = map(versions.parse, versions_of_a_journey())
    assert (str(new), old.minor) == (versions.pinned(versions.DEFAULT), new.minor - 1)
    assert os.environ[bundle.OFFICIAL_VARIABLE] == str(stale.parent)
    assert not stale.exists()


@pytest.mark.parametrize(("argument", "name"), [("--core", "quickstart"), ("adoption", "adoption")])
def test_one_journey_runs_its_scenarios_in_order_and_is_not_the_release_suite(build, monkeypatch, argument, name):
    assert gate(monkeypatch, argument) == 0
    assert passed(build / "gate") == [name]
    assert verdict(build / "gate") == "A part of the release suite has passed."
    (journey,) = (journey for journey in JOURNEYS if journey.name == name)
    tests = [f"{command.TESTS}::test_scenario[{name}/{scenario.__name__}]" for scenario in journey.scenarios]
    assert (build / f"gate/{name}.log").read_text().split() == ["-x", *tests]


def test_a_failed_journey_fails_the_release_suite(build, monkeypatch):
    monkeypatch.setattr(suite, "PYTEST", ("-c", "import sys; sys.exit('[adoption/' in sys.argv[-1])"))
    assert gate(monkeypatch, "adoption", "one-host") == 1
    assert passed(build / "gate") == ["one-host"]


def test_the_ordinary_suite_has_no_journey_of_addons(build, monkeypatch):
    with pytest.raises(SystemExit):
        gate(monkeypatch, "add-ons")
    assert not build.exists()


@pytest.mark.parametrize("variable", command.SETTINGS)
def test_a_variable_that_changes_the_journeys_is_refused(build, monkeypatch, variable):
    os.environ[variable] = "1"
    with pytest.raises(SystemExit):
        gate(monkeypatch)
    assert not build.exists()


def test_the_weekly_workflow_runs_every_journey() -> None:
    jobs = yaml.safe_load((REPOSITORY / ".github/workflows/weekly.yml").read_text())["jobs"]
    assert jobs["gate"]["strategy"]["matrix"]["journey"] == [each.name for each in OFFICIAL_JOURNEYS]
