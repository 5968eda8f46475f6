from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.api import credentials
from kfctl.main import cli

from tests.support.kfctl.fake_coordinator import FakeCoordinator, Running


@pytest.fixture
def fake() -> FakeCoordinator:
    return FakeCoordinator()


@pytest.fixture
def coordinator(fake: FakeCoordinator) -> Iterator[Running]:
    with Running(fake) as running:
        yield running


Kfctl = Callable[..., Result]


@pytest.fixture
def kfctl(coordinator: Running, tmp_path: Path) -> Kfctl:
    """Runs kfctl with an operator's identity of the fake coordinator."""
    config = tmp_path / "kfctl.json"
    credentials.save(config, coordinator.operator())

    def run(*arguments: str, input: str | None = None) -> Result:
        return CliRunner().invoke(cli, ["--kfctl-config", str(config), *arguments], input=input)

    return run


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of programs that is all of PATH, besides /bin and /usr/bin."""
    folder = tmp_path / "programs"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    return folder


def program(folder: Path, name: str, script: str) -> None:
    """A program of that folder; how it was called is noted in the file CALLS."""
    (folder / name).write_text(f'#!/bin/sh\necho "{name} $*" >> "$CALLS"\n{script}\n')
    (folder / name).chmod(0o755)


def json_lines(text: str) -> list[dict[str, object]]:
    return [json.loads(line) for line in text.splitlines()]
