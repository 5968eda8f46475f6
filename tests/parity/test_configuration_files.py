"""The real kube-scheduler and kube-proxy judge a configuration file without starting."""

import json

import pytest
from kubefort.config import flag_probe
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostFile, Volume

from tests.lab.artifacts import CURRENT, OLDEST, fetch_binaries

SCHEDULER, SOURCE = "kube-scheduler", f"stored:{'0' * 32}"
ON_HOST = {
    "clientConnection": {"kubeconfig": "/missing/scheduler.conf"},
    "extenders": [{"urlPrefix": "https://192.0.2.1", "enableHTTPS": True, "tlsConfig": {"caFile": "/missing/ca"}}],
}


def judged(cluster: Cluster, content: str = "") -> flag_probe.FlagProbeResult:
    probes = flag_probe.probes(cluster, {SOURCE: content.encode()}.__getitem__)
    return flag_probe.judge(probes, lambda name: fetch_binaries(cluster.kubernetes_version) / name)


@pytest.mark.parametrize(
    ("version", "api", "fields", "patch", "is_rejected"),
    [
        (OLDEST, "v1", ON_HOST, {}, False),
        (CURRENT, "v1", ON_HOST, {}, False),
        (CURRENT, "v1beta3", {}, {}, True),
        (CURRENT, "v1", {"healthzBindAddress": "0.0.0.0:10251"}, {}, True),
        (CURRENT, "v1", {"profiles": [{"plugins": {"score": {"enabled": [{"name": "SelectorSpread"}]}}}]}, {}, True),
        (CURRENT, "v1beta3", {}, {"spec": {"containers": [{"name": SCHEDULER, "image": "own"}]}}, False),
    ],
)
def test_scheduler(
    version: str, api: str, fields: dict[str, object], patch: dict[str, object], is_rejected: bool
) -> None:
    kind = {"apiVersion": f"kubescheduler.config.k8s.io/{api}", "kind": "KubeSchedulerConfiguration"}
    volumes = (Volume("own", "/etc/own", "/mnt"),)
    settings = ComponentSettings(extra_args={"config": "/mnt/s.yaml"}, extra_volumes=volumes, patch=patch)
    cluster = Cluster(version, components={SCHEDULER: settings}, files=(HostFile("/etc/own/s.yaml", SOURCE),))
    assert [*judged(cluster, json.dumps(kind | fields)).rejected] == [SCHEDULER] * is_rejected


@pytest.mark.parametrize("version", [OLDEST, CURRENT])
def test_kube_proxy(version: str) -> None:
    valid = Cluster(version, kube_proxy={"mode": "ipvs", "featureGates": {"Gone": True}})
    assert judged(valid) == flag_probe.FlagProbeResult({"Gone"})
    assert [*judged(Cluster(version, kube_proxy={"iptables": {"masqueradeBit": 99}})).rejected] == ["kube-proxy"]
