import dataclasses
import shlex
from pathlib import Path
from typing import Any

import pytest
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model.hosts.spec import Node
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import ComponentSettings, Taint
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import configuration, flags, kubelet
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system.facts import HostFacts
from msgspec.structs import replace

from tests.support.agent.specs import CP1, W1, make_cluster, make_context, make_spec

CONFIG, FLAGS, INSTANCE = (
    Path("/var/lib/kubelet") / name for name in ("config.yaml", "kubeadm-flags.env", "instance-config.yaml")
)


def files(context: Context) -> dict[Path, str]:
    return {r.path: r.content.decode() for r in kubelet(context) if isinstance(r, File)}


def unit(context: Context) -> Unit:
    (made,) = (r for r in kubelet(context) if isinstance(r, Unit))
    return made


@pytest.mark.parametrize(
    ("version", "runtime"),
    [
        ("v1.33.0", {"container-runtime-endpoint", "pod-infra-container-image"}),
        ("v1.34.0", {"pod-infra-container-image"}),
        ("v1.36.2", set()),
    ],
)
def test_flags_by_version(version: str, runtime: set[str]) -> None:
    made = flags(make_context(version, W1))
    assert set(made) == {"hostname-override", "node-ip"} | runtime
    assert (made["hostname-override"], made["node-ip"]) == ("w1", "10.30.0.21")


@pytest.mark.parametrize("version", ["v1.29.0", "v1.35.6", "v1.36.2", "v1.39.0"])
def test_flags_rejected_by_newer_kubelets_are_not_set(version: str) -> None:
    gone = {"container-runtime", "network-plugin"}
    gone |= {"pod-infra-container-image"} if version > "v1.35" else set()
    assert not set(flags(make_context(version))) & gone


@pytest.mark.parametrize(
    ("node", "version", "taints"),
    [
        (CP1, "v1.36.2", "node-role.kubernetes.io/control-plane=:NoSchedule"),
        (W1, "v1.36.2", None),
        (
            Node("w2", "10.30.0.22", "worker", taints=(Taint("gpu", "NoExecute", "yes"),)),
            "v1.36.2",
            "gpu=yes:NoExecute",
        ),
    ],
)
def test_node_registers_with_its_taints(node: Node, version: str, taints: str | None) -> None:
    assert flags(make_context(version, node)).get("register-with-taints") == taints


def test_node_registers_with_the_labels_of_its_pool_and_those_in_the_operators_flag() -> None:
    node = Node("w2", "10.30.0.22", "worker", labels={"own": "1", "card": "a"}, registration_labels={"card": "a"})
    assert flags(make_context("v1.36.2", node))["node-labels"] == "card=a"
    components = {"kubelet": ComponentSettings(extra_args={"node-labels": "flag=1"})}
    assert flags(make_context("v1.36.2", node, components=components))["node-labels"] == "flag=1,card=a"


@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ("own=1:NoExecute", "gpu=yes:NoSchedule,own=1:NoExecute"),
        ("gpu:NoSchedule,gpu=no:NoExecute", "gpu:NoSchedule,gpu=no:NoExecute"),
        ("", "gpu=yes:NoSchedule"),
        (None, "gpu=yes:NoSchedule"),
    ],
)
def test_operators_flag_adds_to_the_taints_of_a_pool(flag: str | None, expected: str) -> None:
    taint = Taint("gpu", "NoSchedule", value="yes")
    node = Node("w2", "10.30.0.22", "worker", taints=(taint,), registration_labels={POOL_LABEL: "gpu"})
    components = {"kubelet": ComponentSettings(extra_args={"register-with-taints": flag})}
    assert flags(make_context("v1.36.2", node, components=components))["register-with-taints"] == expected


def test_control_plane_that_runs_workloads_registers_without_a_taint() -> None:
    assert "register-with-taints" not in flags(make_context("v1.36.2", CP1, control_plane_workloads=True))


def test_authentication_authorization_and_dns_settings() -> None:
    made: Any = configuration(make_context())
    assert made["authentication"]["anonymous"] == {"enabled": False}
    assert made["authentication"]["x509"] == {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}
    assert made["authorization"]["mode"] == "Webhook"
    assert (made["clusterDNS"], made["clusterDomain"]) == (["10.96.0.10"], "cluster.local")
    assert made["rotateCertificates"] is True
    assert made["staticPodPath"] == "/etc/kubernetes/manifests"


@pytest.mark.parametrize(
    ("version", "cgroup", "expected"), [("v1.30.0", 1, None), ("v1.31.0", 1, False), ("v1.36.2", 2, None)]
)
def test_cgroup_v1_is_allowed_on_a_cgroup_v1_host(version: str, cgroup: int, expected: bool | None) -> None:
    facts = HostFacts(cgroup_version=cgroup, cgroup_driver="cgroupfs")
    made = configuration(make_context(version, facts=facts))
    assert made.get("failCgroupV1") is expected
    assert made["cgroupDriver"] == "cgroupfs"


@pytest.mark.parametrize(("version", "where"), [("v1.33.0", FLAGS), ("v1.34.0", CONFIG)])
def test_runtime_endpoint_is_a_flag_or_a_setting_by_version(version: str, where: Path) -> None:
    made = files(make_context(version))
    assert {path for path in (CONFIG, FLAGS) if "unix:///run/containerd/containerd.sock" in made[path]} == {where}
    assert (INSTANCE in made) == (where == CONFIG)


@pytest.mark.parametrize(
    ("node", "endpoint", "server"),
    [
        (CP1, "10.30.0.100:6443", "https://10.30.0.11:6443"),
        (W1, "10.30.0.100:6443", "https://10.30.0.100:6443"),
        (W1, "", "https://10.30.0.11:6443"),
    ],
)
def test_kubeconfig_server_by_role_and_stage(node: Node, endpoint: str, server: str) -> None:
    (made,) = (r for r in kubelet(make_context(node=node, endpoint=endpoint)) if isinstance(r, Kubeconfig))
    assert made.server == server
    assert str(made.path) == "/etc/kubernetes/kubelet.conf"


@pytest.mark.parametrize(
    "changed",
    [
        make_context(facts=HostFacts(cgroup_driver="cgroupfs")),
        make_context(domain="example.org"),
        make_context(components={"kubelet": ComponentSettings(extra_args={"v": "4"})}),
        make_context(facts=HostFacts(memory=2**34)),
        Context(make_spec(artifacts=()), HostFacts()),
    ],
)
def test_kubelet_restarts_if_its_configuration_changes(changed: Context) -> None:
    assert unit(changed).restart_on != unit(make_context()).restart_on
    assert unit(make_context()) == unit(make_context())


def test_worker_kubelet_restarts_if_the_endpoint_changes() -> None:
    before, after = (unit(make_context(node=W1, endpoint=e)) for e in ("10.30.0.100:6443", "10.30.0.101:6443"))
    assert before.restart_on != after.restart_on


def test_unit_does_not_wait_for_network_online() -> None:
    assert "network-online" not in unit(make_context()).content


def test_unit_reads_kubeadm_files_and_runs_the_bundled_kubelet() -> None:
    text = unit(make_context()).content
    assert "EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env\n" in text
    assert "EnvironmentFile=-/etc/default/kubelet\n" in text
    assert "ExecStart=/usr/local/bin/kubelet " in text
    assert "--config=/var/lib/kubelet/config.yaml" in text
    red = unit(make_context(facts=HostFacts(os_family="el"))).content
    assert "EnvironmentFile=-/etc/sysconfig/kubelet\n" in red


def test_operator_settings_are_applied() -> None:
    settings = ComponentSettings(extra_args={"v": "2"})
    context = make_context(
        components={"kubelet": settings}, kubelet={"maxPods": 50, "authentication": {"webhook": None}}
    )
    made: Any = configuration(context)
    assert made["maxPods"] == 50
    assert set(made["authentication"]) == {"anonymous", "x509"}
    assert "--v=2" in files(context)[FLAGS]


def test_quotes_in_extra_args_reach_kubelet() -> None:
    settings = ComponentSettings(extra_args={"node-labels": 'a="b"'})
    text = files(Context(make_spec(make_cluster(components={"kubelet": settings})), HostFacts()))[FLAGS]
    (variable,) = shlex.split(text)
    assert '--node-labels=a="b"' in variable.split()


def test_kubeadm_drop_in_is_masked_by_an_empty_file() -> None:
    made = {r.path: r for r in kubelet(make_context()) if isinstance(r, File)}
    drop_in = made[Path("/etc/systemd/system/kubelet.service.d/10-kubeadm.conf")]
    assert (drop_in.content, drop_in.unit) == (b"", "kubelet.service")


@pytest.mark.parametrize("value", ["x --anonymous-auth=true", "it's", 'say "a b"', "a\\ b\\"])
def test_the_value_of_a_flag_stays_one_word(value: str) -> None:
    context = make_context(components={"kubelet": ComponentSettings(extra_args={"provider-id": value})})
    context = dataclasses.replace(context, spec=replace(context.spec, defaults_version=defaults.CURRENT))
    (assignment,) = shlex.split(files(context)[FLAGS])
    assert f"--provider-id={value}" in shlex.split(assignment.partition("=")[2])
