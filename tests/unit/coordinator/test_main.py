"""Test that `kubefort-coordinator setup` creates the CA once and signs operator certificates."""

import subprocess
import sys
from pathlib import Path

import pytest
from kubefort.pki import identity
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.main import main, setup
from kubefort_coordinator.registry import with_features


def test_second_setup_keeps_the_ca_and_updates_the_address(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    first = setup(directory, "192.0.2.1", None, None)
    assert setup(directory, "192.0.2.2", None, None) == first
    coordinator = with_features(Coordinator(directory))
    assert coordinator.fleet_address == "192.0.2.2:7444"
    assert coordinator.pki.ca_cert_hash == first


def test_operator_keeps_access_when_a_second_key_is_added(tmp_path: Path) -> None:
    directory, out = tmp_path / "state", tmp_path / "out"
    hashes = []
    for name in ("one", "two"):
        request = tmp_path / name
        request.write_text(identity.new_csr(identity.new_key(), "root@cp-1"))
        setup(directory, "192.0.2.1", request, out)
        leaf = out.read_text().split("-----END CERTIFICATE-----\n")[0] + "-----END CERTIFICATE-----\n"
        hashes.append(identity.certificate_hash(leaf))
    record = with_features(Coordinator(directory)).records.operator("root@cp-1")
    assert record is not None
    assert set(record.key_hashes) == set(hashes)
    assert out.stat().st_mode & 0o777 == 0o600


def test_run_before_setup_suggests_kfctl_init(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ports = ["--enrolment-port", "0", "--fleet-port", "0"]
    monkeypatch.setattr("sys.argv", ["kubefort-coordinator", "--state-dir", str(tmp_path), "run", *ports])
    with pytest.raises(SystemExit, match="not set up\nrun `kfctl init`"):
        main()


def test_grpc_is_silenced_before_it_is_imported() -> None:
    script = """
import os, sys
os.environ.pop("GRPC_VERBOSITY", None)
sys.addaudithook(lambda event, about: event == "import" and about[0] == "grpc" and print(os.getenv("GRPC_VERBOSITY")))
import kubefort_coordinator.main
kubefort_coordinator.main.FEATURES
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "NONE\n"
