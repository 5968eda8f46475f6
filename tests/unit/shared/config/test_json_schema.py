"""The published JSON Schema accepts and rejects the same documents as `kfctl config validate`."""

import json
import re

import pytest
from jsonschema import Draft202012Validator
from kubefort.config import loader, schema_check, strict_yaml
from kubefort.config.loader import ClusterFile
from kubefort.config.template import defaults

from tests.support.cluster_file import HEAD, SHAPES
from tests.support.paths import REPOSITORY

DOCS = REPOSITORY / "docs/reference"
SCHEMA = Draft202012Validator(json.loads((DOCS / "cluster.schema.json").read_text()))

EVERYTHING = """
kubernetesVersion: v1.36.2
name: prod
domain: k.example
endpoint: api.example:6443
vip: {address: 10.0.0.100, interface: eth0, vrid: 7, intervalMs: 200, transport: multicast}
podSubnets: [10.244.0.0/16, "fd00:1::/56"]
serviceSubnets: [10.96.0.0/16, "fd00:2::/112"]
podNetwork: manifest
addons: [{name: flannel, manifests: [flannel.yaml, more.yaml]}]
keyAlgorithm: RSA-2048
encryptionAtRest: true
certSans: [api.example, 10.0.0.9]
components:
  etcd: {runMode: systemd, extraArgs: {quota-backend-bytes: "8589934592"}}
  kube-apiserver:
    extraArgs: {audit-log-maxage: "30"}
    extraVolumes: [{name: audit, hostPath: /var/log/a, mountPath: /var/log/a, readOnly: false}]
    patch: {spec: {priority: 1, containers: [{name: kube-apiserver, resources: null}]}}
kubelet: {maxPods: 200}
hosts:
- {name: cp1, role: control-plane, address: 10.0.0.1, labels: {example.org/zone: a}, runModes: {etcd: docker}}
- name: w1.rack2
  role: worker
  taints: [{key: dedicated, value: db, effect: NoSchedule}, {key: x, effect: NoExecute}]
"""


def example() -> str:
    """Return the example in docs/reference/cluster-yaml.md."""
    found = re.search(r"^```yaml\n(.*?)^```", (DOCS / "cluster-yaml.md").read_text(), re.DOTALL | re.MULTILINE)
    assert found is not None
    return found[1]


@pytest.mark.parametrize("text", [defaults(), example(), HEAD + EVERYTHING, HEAD])
def test_schema_accepts_valid_files(text: str) -> None:
    assert loader.problems(text, "c.yaml")[1] == []
    assert list(SCHEMA.iter_errors(strict_yaml.parse(text, "c.yaml").data)) == []


@pytest.mark.parametrize(
    "text",
    [HEAD + text for text, _ in SHAPES]
    + [
        "kind: Cluster\n",
        "apiVersion: kubefort.dev/v2\nkind: Cluster\n",
        "[]",
        "7",
        HEAD + "hosts: {}",
        HEAD + "vip: 1",
    ],
)
def test_schema_rejects_files_with_type_errors(text: str) -> None:
    data = strict_yaml.parse(text, "c.yaml").data
    assert schema_check.problems(data, ClusterFile) != []
    assert list(SCHEMA.iter_errors(data)) != []
