"""Compare the objects that Kubefort reads from a manifest with those that the real kubectl reads."""

import json
import subprocess

import pytest
from kubefort.config.manifests import objects

from tests.lab import artifacts
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("name", ["bare-equals.yaml", "scalars.yaml", "stream.json"])
def test_manifest_is_read_as_kubectl_reads_it(name: str) -> None:
    path = REPOSITORY / "tests/data/manifests" / name
    kubectl = artifacts.fetch_binaries(artifacts.CURRENT) / "kubectl"
    command = [str(kubectl), "label", "--local", f"--filename={path}", "a=b", r'--output=jsonpath={@}{"\n"}']
    expected = [json.loads(line) for line in subprocess.check_output(command, text=True).splitlines()]
    for each in expected:
        del each["metadata"]["labels"]
    found = objects(path.read_text(), name)
    assert json.dumps(found, sort_keys=True, indent=1) == json.dumps(expected, sort_keys=True, indent=1)
