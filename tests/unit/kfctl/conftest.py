from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kfctl.bundle import patches
from kfctl.local import staging
from kfctl.main import cli
from kubefort.errors import Unavailable
from kubefort.firewall import firewalls
from kubefort.firewall.rules import RuleSet

from tests.support.kfctl.cli import Kfctl


@pytest.fixture(autouse=True)
def firewall(monkeypatch: pytest.MonkeyPatch) -> list[RuleSet]:
    """Record the rules that kfctl applies, so that no test changes this machine's firewall."""
    applied: list[RuleSet] = []

    async def apply(rules: RuleSet, *_: Path) -> None:
        applied.append(rules)

    monkeypatch.setattr(firewalls, "apply", apply)
    return applied


@pytest.fixture(autouse=True)
def no_internet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the newest releases on the real download site out of the tests."""
    read = patches._read

    def only_http(url: str) -> bytes:
        if url.startswith("https://"):
            raise Unavailable(f"cannot fetch {url}")
        return read(url)

    monkeypatch.setattr(patches, "_read", only_http)


@pytest.fixture(autouse=True)
def readable_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the coordinator read pytest's directory, as it could only if the tests ran as root."""
    monkeypatch.setattr(staging, "is_hidden", lambda _: False)


@pytest.fixture
def kfctl(tmp_path: Path) -> Kfctl:
    """Run kfctl without credentials, so that a command exits with 4 if it tries to call a coordinator."""

    def run(*arguments: str, input: str | None = None) -> Result:
        return CliRunner().invoke(cli, ["--kfctl-config", str(tmp_path / "kfctl.json"), *arguments], input=input)

    return run


@pytest.fixture
def binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory for fake binaries. PATH contains only this directory, /usr/bin and /bin."""
    directory = tmp_path / "binaries"
    directory.mkdir()
    monkeypatch.setenv("PATH", f"{directory}:/usr/bin:/bin")
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    return directory
