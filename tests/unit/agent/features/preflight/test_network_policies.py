"""Which kernels can run the enforcer of network policies."""

import gzip
import platform
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network.policies import PolicyMode
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files
from kubefort_agent.features.preflight import network_policies
from kubefort_agent.features.preflight.registry import EARLY_CHECKS, preflight
from kubefort_agent.system import Host

DEBIAN = """CONFIG_NETFILTER_NETLINK_QUEUE=m
CONFIG_NF_CONNTRACK_LABELS=y
CONFIG_NETFILTER_NETLINK_GLUE_CT=y
CONFIG_NFT_QUEUE=m
"""
RASPBERRY_PI = DEBIAN.replace("CONFIG_NETFILTER_NETLINK_GLUE_CT=y", "# CONFIG_NETFILTER_NETLINK_GLUE_CT is not set")
MODULES = ("nft_queue", "nfnetlink_queue")


@pytest.mark.parametrize("place", ["proc/config.gz", f"boot/config-{platform.release()}"], ids=["proc", "boot"])
@pytest.mark.parametrize(
    ("mode", "config", "modules", "missing"),
    [
        ("enforced", DEBIAN, MODULES, None),
        ("enforced", DEBIAN.replace("=m", "=y"), (), None),
        ("enforced", None, MODULES, None),
        ("enforced", RASPBERRY_PI, MODULES, "CONFIG_NETFILTER_NETLINK_GLUE_CT"),
        ("enforced", DEBIAN, ("nfnetlink_queue",), "nft_queue"),
        ("enforced", None, ("nfnetlink_queue",), "nft_queue"),
        ("ignored", RASPBERRY_PI, (), None),
    ],
    ids=["modules", "built-in", "no-config", "no-glue", "not-installed", "no-config-or-module", "off"],
)
async def test_kernels(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    place: str,
    mode: PolicyMode,
    config: str | None,
    modules: tuple[str, ...],
    missing: str | None,
) -> None:
    async def is_available(_: Host, name: str) -> bool:
        return name in modules

    monkeypatch.setattr(network_policies, "is_module_available", is_available)
    if config is not None:
        files.write(tmp_path / place, gzip.compress(config.encode()) if place.endswith(".gz") else config)
    spec = NodeSpec(0, Cluster("v1.36.2", network_policies=mode), Node("w1", "10.0.0.2", "worker"), "enrolled")
    assert "NetworkPolicies" in EARLY_CHECKS
    checks = await preflight(Host(tmp_path), spec, ("NetworkPolicies",))
    if missing is None:
        assert checks == ()
    else:
        (check,) = checks
        assert (check.severity, missing in check.message) == ("error", True)
        assert "networkPolicies: ignored" in check.hint
