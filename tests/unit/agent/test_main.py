import socket
import subprocess
import sys
from pathlib import Path

import kubefort
import msgspec
import pytest
from kubefort.model.document import decode, encode
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.main import main
from kubefort_agent.system import Host

SPEC = NodeSpec(1, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "enrolled")


@pytest.fixture(autouse=True)
def no_log_setup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loggers would keep this test's captured standard error for the tests after it."""
    monkeypatch.setattr("kubefort.system.log.setup", lambda level: None)


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["version"]) == 0
    assert capsys.readouterr().out == f"kubefort-agent {kubefort.__version__}\n"


def test_plan_without_a_spec_and_with_an_empty_spec(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--root", str(host.root), "plan"]) == 0
    assert capsys.readouterr().out.count("desired state") == 1
    files.write(host.path("/var/lib/kubefort/spec.json"), encode(SPEC))
    assert main(["--root", str(host.root), "plan"]) == 0
    assert capsys.readouterr().out == "No changes.\n"


def test_health_works_without_a_coordinator(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--root", str(host.root), "health"]) == 0
    assert capsys.readouterr().out == "[]\n"
    files.write(host.path("/var/lib/kubefort/spec.json"), encode(msgspec.structs.replace(SPEC, stage="node")))
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound, but not listening
        probe = Probe("kubelet", f"http://127.0.0.1:{taken.getsockname()[1]}/healthz")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("kubefort_agent.main.probes", lambda spec: (probe,) if spec.stage == "node" else ())
            assert main(["--root", str(host.root), "health"]) == 1
    condition, runtime = decode(capsys.readouterr().out, tuple[Condition, ...], "the output")
    assert (condition.name, condition.ok) == ("kubelet", False)
    assert "connection refused" in condition.message
    assert (runtime.name, runtime.ok) == ("containerd", False)


def test_run_before_joining_suggests_kfctl_join(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--root", str(tmp_path), "run"]) == 1
    assert "kfctl join" in capsys.readouterr().err


def test_permission_error_suggests_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def closed(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", closed)
    assert main(["--root", str(tmp_path), "plan"]) == 1
    error = capsys.readouterr().err
    assert "spec.json" in error
    assert "`sudo kubefort-agent plan`" in error


def test_service_imports_cryptography_at_its_start_and_nothing_that_few_hosts_need() -> None:
    script = (
        "import sys, kubefort_agent.main, kubefort_agent.desired, kubefort_agent.features.preflight.registry, "
        "kubefort_agent.agent, kubefort.pki.identity\n"
        "kubefort_agent.features.preflight.registry.checkers()\n"
        "print(sorted({'cryptography', 'docker', 'httpx', 'rich.console'} & set(sys.modules)))"
    )
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert ran.stdout.strip() == "['cryptography']"
