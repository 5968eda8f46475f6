"""The package's binaries find their own and the system's binaries, whatever PATH their caller has."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from kfctl.local import kubectl
from kubefort.system import files, search_path

import build

MODULE = """\
import asyncio, json, os, shutil
from kubefort.system import process, search_path

def main():
    asyncio.run(process.run("ldconfig", "--version"))
    assert shutil.which("ldconfig")
    print(json.dumps([os.get_exec_path(), search_path.of_caller()]))
"""
"""Runs a binary that every distribution has only in an sbin directory."""


@pytest.mark.parametrize("path", ["/usr/local/bin:/usr/bin:/bin", "/sbin:/bin:/usr/sbin:/usr/bin", "/own:", "", None])
def test_launcher_completes_the_path_of_its_caller(tmp_path: Path, path: str | None) -> None:
    (tmp_path / "example.py").write_text(MODULE)
    launcher = tmp_path / "launcher"
    launcher.write_text(build.launcher("example"))
    environment = {} if path is None else {"PATH": path}
    directories, caller_path = json.loads(subprocess.check_output([sys.executable, launcher], env=environment))
    given = [directory for directory in (path or "").split(":") if directory]
    assert directories[: len(given)] == given
    assert sorted(directories) == sorted({*given, *search_path.SYSTEM_DIRECTORIES})
    assert caller_path == path


def test_a_shell_that_does_not_find_kubectl_is_told_what_to_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubectl, "BINARY", tmp_path / "kubectl")
    assert kubectl.path_advice("/nonexistent") is None
    files.write(kubectl.BINARY, "", 0o755)
    assert f"`sudo {kubectl.BINARY}`" in str(kubectl.path_advice("/nonexistent"))
    assert kubectl.path_advice(f"/nonexistent:{tmp_path}") is None
    assert kubectl.path_advice(None) is None
