"""Parts of kubeadm's ClusterConfiguration that operators use, from tests/data/kubeadm."""

from pathlib import Path
from typing import Any

import yaml

CASES = ("authorization-config", "volume-same-name", "two-issuers", "dotted-name", "metrics-and-variables")
AUTHORIZATION = (
    "/etc/kubernetes/authz/chain.yaml",
    """apiVersion: apiserver.config.k8s.io/v1beta1
kind: AuthorizationConfiguration
authorizers: [{type: Node, name: node}, {type: RBAC, name: rbac}]
""",
)
"""The path and content of the file that the case authorization-config names."""


def fragment(*cases: str) -> dict[str, Any]:
    """Return the cases as one part of a ClusterConfiguration."""
    merged: dict[str, Any] = {}
    for case in cases:
        found = yaml.safe_load((Path(__file__).parents[2] / f"data/kubeadm/{case}.yaml").read_text())
        for field, listed in found.pop("apiServer", {}).items():
            merged.setdefault("apiServer", {}).setdefault(field, []).extend(listed)
        merged |= found
    return merged
