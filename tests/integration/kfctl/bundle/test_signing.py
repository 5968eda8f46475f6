"""Sign with the real openssl and cosign, and verify with kfctl."""

import base64
import json
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from kfctl.actions.upgrades import bundles
from kfctl.cli.source_options import Sources
from kfctl.main import cli
from kfctl.output.progress import reporter
from kubefort.config.validation import validate
from kubefort.errors import Refused
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files

from tests.explore.bundles import bundle
from tests.lab import debian
from tests.support.signing import key_pair, release, sign

P256 = "-algorithm EC -pkeyopt ec_paramgen_curve:P-256"


def tool(command: str) -> None:
    subprocess.run(command.split(), check=True, timeout=120)


def kfctl(command: str) -> int:
    return CliRunner().invoke(cli, command.split(), catch_exceptions=False).exit_code


def generate(options: str) -> None:
    tool(f"openssl genpkey -quiet {options} -out key")
    tool("openssl pkey -in key -passin pass:secret -pubout -out pub")


@pytest.fixture(params=["bundle", "package"])
def signed(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the file in ./dir that a signature covers."""
    monkeypatch.chdir(tmp_path)
    if request.param == "bundle":
        return bundle(tmp_path / "dir") / "manifest.json"
    return release(tmp_path / "dir", "2.0") / "SHA256SUMS"


@pytest.mark.parametrize("options", [P256, f"{P256} -aes256 -pass pass:secret", "-algorithm RSA"])
def test_openssl(signed: Path, options: str) -> None:
    file = signed
    generate(options)
    sign_file = f"openssl dgst -sha256 -sign key -passin pass:secret -out {file}.sig {file}"
    assert kfctl("verify dir --key pub") != 0
    tool(sign_file)
    assert kfctl("verify dir --key pub") == 0

    file.write_text(file.read_text() + "\n")
    assert kfctl("verify dir --key pub") != 0
    tool(sign_file)
    signature = Path(f"{file}.sig")
    signature.write_bytes(base64.b64encode(signature.read_bytes()))  # as cosign 2 stores it
    assert kfctl("verify dir --key pub") == 0
    Path("other").write_text(key_pair(Path("other.key")))
    assert kfctl("verify dir --key other") != 0


@pytest.fixture(scope="module")
def cosign() -> Path:
    """Fetch cosign into the lab's cache, before each test gets a home directory of its own."""
    return debian.unpacked("trixie", "cosign") / "usr/bin/cosign"


@pytest.mark.slow
def test_cosign(cosign: Path, signed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = signed
    monkeypatch.setenv("COSIGN_PASSWORD", "secret")
    generate(P256)
    tool(f"{cosign} generate-key-pair")
    for output in ("--output-signature", "--new-bundle-format --bundle"):
        Path(f"{file}.sig").unlink(missing_ok=True)
        tool(f"{cosign} sign-blob --key cosign.key --tlog-upload=false {output} {file}.sig {file}")
        assert kfctl("verify dir --key cosign.pub") == 0
        assert kfctl("verify dir --key pub") != 0
    assert "messageSignature" in json.loads(Path(f"{file}.sig").read_text())


@pytest.mark.parametrize("options", ["-algorithm RSA -pkeyopt rsa_keygen_bits:1024", "-algorithm ED25519"])
def test_unsupported_and_private_keys_are_invalid(
    options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(bundle(tmp_path))
    generate(options)
    good, private = key_pair(Path("good")), Path("good").read_text()
    found = validate(Cluster("v1.36.2", trusted_keys=(good, Path("pub").read_text(), private, good + private, "")))
    assert [each.path for each in found] == [f"trustedKeys[{index}]" for index in range(1, 5)]
    assert private.splitlines()[1] not in str(found)


def test_config_validate_runs_only_signed_binaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    binary, script = Path("dir/kubelet"), f"#!/bin/sh\necho signed >>{tmp_path}/ran\necho '  --brand-new string'\n"
    files.write(binary, script, 0o755)
    line = {"kind": "binary", "name": "kubelet", "file": "kubelet", "sha256": files.sha256(binary), "size": len(script)}
    manifest = {"kubernetesVersion": "v1.36.2", "etcdVersion": "3.6.13", "artifacts": [line]}
    Path("dir/manifest.json").write_text(json.dumps(manifest))
    settings = {"trustedKeys": [key_pair(Path("key"))], "components": {"kubelet": {"extraArgs": {"brand-new": "1"}}}}
    Path("cluster.yaml").write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    command = "config validate cluster.yaml --bundle dir"
    assert kfctl(command) != 0
    sign(Path("dir"), Path("key"))
    binary.write_text(script.replace("echo signed", "echo forged"))
    assert kfctl(command) != 0
    assert not Path("ran").exists()
    binary.write_text(script)
    kfctl(command)
    assert {*Path("ran").read_text().split()} == {"signed"}


def test_cluster_with_keys_downloads_nothing(tmp_path: Path) -> None:
    closed = "http://127.0.0.1:1"
    cluster = Cluster("v1.36.2", trusted_keys=(key_pair(tmp_path / "key"),))
    with pytest.raises(Refused):
        bundles.download(cluster, Sources(closed, closed, closed), reporter("text"))
