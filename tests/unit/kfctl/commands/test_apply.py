"""What a changed cluster.yaml does to a living cluster."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kfctl.actions.changes import Changes, changes
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.cluster import Cluster, ComponentSettings, Taint, VirtualIP
from kubefort.model.operation import ConfigureArguments, ConvertArguments, LoadBalancerArguments, NodeChange
from kubefort.model.overview import HostOverview, Overview
from kubefort.model.status import Facts, NodeStatus

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

PODS: dict[str, Any] = dict.fromkeys(CONTROL_PLANE_COMPONENTS, "static-pod")
AUDIT = ComponentSettings(extra_args={"audit-log-maxage": "30"})
CLUSTER = Cluster(
    "v1.36.2",
    endpoint="10.0.0.100:6443",
    vip=VirtualIP("10.0.0.100"),
    cert_sans=("old.example",),
    components={"kube-apiserver": AUDIT, "etcd": ComponentSettings("static-pod", {"quota-backend-bytes": "1"})},
)


def host(name: str, number: int, **changes: Any) -> HostOverview:
    role = "worker" if name.startswith("w") else "control-plane"
    status = NodeStatus(3, True, Facts(name, "m", f"10.0.0.{number}"), vip={"holder": name == "cp1"})
    made = HostOverview(name, role, f"10.0.0.{number}", "node", 3, True, 99.0, status)
    return msgspec.structs.replace(made, **({"run_modes": PODS if role == "control-plane" else {}} | changes))


W1 = host("w1", 4, labels={"disk": "ssd"}, taints=(Taint("dedicated", "NoSchedule"),))
HOSTS = (host("cp1", 1), host("cp2", 2), host("cp3", 3), W1)
OVERVIEW = Overview("9", 100.0, CLUSTER, HOSTS)
PLANES, TURNS = ("cp1", "cp2", "cp3"), ("cp2", "cp3", "cp1", "w1")


def written(folder: Path, settings: dict[str, Any]) -> Path:
    path = folder / "cluster.yaml"
    path.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    return path


def found(folder: Path, overview: Overview = OVERVIEW, **settings: Any) -> Changes:
    path = written(folder, settings)
    return changes(overview, loader.load(path, overview.cluster)[0], loader.named(path))


def entry(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "role": "worker" if name.startswith("w") else "control-plane", **more}


def components(**settings: Any) -> dict[str, Any]:
    return {"components": {name.replace("_", "-"): each for name, each in settings.items()}}


def configured(**arguments: Any) -> tuple[str, ConfigureArguments]:
    return "configure", ConfigureArguments(**arguments)


EVERYTHING = msgspec.to_builtins(CLUSTER) | {"hosts": [entry("cp1", address="10.0.0.1"), entry("w1")]}


@pytest.mark.parametrize(
    "settings", [{}, EVERYTHING, {"kubernetesVersion": "", "endpoint": ""}, {"certSans": []}, {"hosts": [entry("cp2")]}]
)
def test_what_is_so_already_or_not_named_changes_nothing(tmp_path: Path, settings: dict[str, Any]) -> None:
    assert found(tmp_path, **settings) == Changes()


@pytest.mark.parametrize(
    ("settings", "operations"),
    [
        (
            components(kube_apiserver={"extraArgs": {"v": "4"}}),
            [configured(components={"kube-apiserver": ComponentSettings(extra_args={"v": "4"})})],
        ),
        (
            components(kube_apiserver={"patch": {"spec": {}}}),  # its flags are not named, and stay
            [configured(components={"kube-apiserver": msgspec.structs.replace(AUDIT, patch={"spec": {}})})],
        ),
        (
            components(kube_apiserver={"extraArgs": {}}),
            [configured(components={"kube-apiserver": ComponentSettings()})],
        ),
        (
            components(etcd={"runMode": "systemd"}, kube_scheduler={"runMode": "systemd"}),
            [("convert", ConvertArguments(("etcd", "kube-scheduler"), "systemd", PLANES, whole=True))],
        ),
        (
            components(kube_proxy={"runMode": "docker"}),
            [("convert", ConvertArguments(("kube-proxy",), "docker", (*PLANES, "w1"), whole=True))],
        ),
        (
            components(etcd={"runMode": "systemd"}) | {"hosts": [entry("cp2", runModes={"etcd": "docker"})]},
            [
                ("convert", ConvertArguments(("etcd",), "systemd", ("cp1", "cp3"))),
                ("convert", ConvertArguments(("etcd",), "docker", ("cp2",))),
                configured(run_modes={"etcd": "systemd"}),
            ],
        ),
        (
            {"hosts": [entry("cp3", runModes={"etcd": "docker"})]},
            [("convert", ConvertArguments(("etcd",), "docker", ("cp3",)))],
        ),
        (
            {"hosts": [entry("cp1"), entry("w1", labels={"disk": "hdd"})]},
            [configured(nodes={"w1": NodeChange({"disk": "hdd"})})],
        ),
        (
            {"hosts": [entry("cp1"), entry("w1", taints=[])]},
            [configured(nodes={"w1": NodeChange(untaint=("dedicated:NoSchedule",))})],
        ),
        ({"hosts": [entry("w1", labels={})]}, [configured(nodes={"w1": NodeChange({"disk": None})})]),
        ({"certSans": ["api.example"]}, [configured(cert_sans=("api.example",))]),
        ({"loadBalancer": "haproxy"}, [("load-balancer", LoadBalancerArguments("haproxy", "none"))]),
        (
            {"loadBalancer": "external", "endpoint": "lb.example:443"},
            [("load-balancer", LoadBalancerArguments("external", "none", "lb.example:443"))],
        ),
        (
            {"loadBalancer": "local", **components(haproxy={"runMode": "systemd"})},
            [("load-balancer", LoadBalancerArguments("local", "none", "", "systemd"))],
        ),
    ],
)
def test_each_difference_is_an_operation(tmp_path: Path, settings: dict[str, Any], operations: list[object]) -> None:
    changed = found(tmp_path, **settings)
    assert changed.operations == operations
    assert changed.differences


def test_what_the_file_does_not_name_is_the_living_cluster_s_also_when_it_is_checked(tmp_path: Path) -> None:
    elsewhere = msgspec.structs.replace(CLUSTER, pod_subnets=("172.16.0.0/16",))
    plane = msgspec.structs.replace(HOSTS[0], address="10.244.0.1")  # inside the default podSubnets
    overview = msgspec.structs.replace(OVERVIEW, cluster=elsewhere, hosts=(plane,))
    assert found(tmp_path, overview, hosts=[entry("cp1", address="10.244.0.1")]) == Changes()
    with pytest.raises(InvalidInput, match=r"10\.244\.0\.1 lies inside podSubnets"):
        loader.load(tmp_path / "cluster.yaml")


def test_a_change_that_stopped_half_way_is_ended_also_by_the_file_from_before(tmp_path: Path) -> None:
    left = msgspec.structs.replace(HOSTS[0], unfinished=("kube-apiserver",))
    overview = msgspec.structs.replace(OVERVIEW, hosts=(left, *HOSTS[1:]))
    changed = found(tmp_path, overview, **components(kube_apiserver={"extraArgs": AUDIT.extra_args}))
    assert changed.operations == [("configure", ConfigureArguments({"kube-apiserver": AUDIT}))]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (
            {"podSubnets": ["10.9.0.0/16"]},
            'podSubnets is ["10.244.0.0/16"] and cannot become ["10.9.0.0/16"]: it holds',
        ),
        ({"kubernetesVersion": "v1.37.0"}, "`kfctl upgrade apply v1.37.0` changes it"),
        ({"endpoint": "api.example:6443"}, "`kfctl load-balancer set external --endpoint api.example:6443`"),
        ({"vip": None}, "vip is "),
        ({"keyAlgorithm": "RSA-2048"}, "keyAlgorithm is ECDSA-P256 and cannot become RSA-2048"),
        (
            {"hosts": [entry("cp1"), entry("w9")]},
            "w9 is no member of the cluster yet: `kfctl token create --role worker`",
        ),
        ({"hosts": [entry("cp1"), {"name": "w1", "role": "control-plane"}]}, "w1 is a worker: `kfctl reset w1`"),
        ({"hosts": [entry("cp1", address="10.0.0.9")]}, "cp1 has the address 10.0.0.1"),
    ],
)
def test_what_cannot_change_is_refused_with_what_to_do(tmp_path: Path, settings: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        found(tmp_path, **settings, **components(kube_apiserver={"extraArgs": {}}))
    assert words in caught.value.message
    assert "nothing was changed" in caught.value.hint


def test_plan_and_apply_show_the_same_and_apply_does_it(kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path) -> None:
    fake.overview, fake.states = OVERVIEW, [operation("succeeded", title="Change settings of etcd")]
    path = written(tmp_path, components(etcd={"extraArgs": {"quota-backend-bytes": "2"}}))
    planned, rehearsed = kfctl("plan", "-f", str(path)), kfctl("apply", "-f", str(path), "--dry-run")
    assert planned.stdout == rehearsed.stdout
    assert planned.stdout.splitlines()[:3] == [
        'components.etcd.extraArgs: {"quota-backend-bytes": "1"} becomes {"quota-backend-bytes": "2"}',
        "",
        "Change settings of etcd:",
    ]
    assert (planned.exit_code, rehearsed.exit_code) == (3, 0)
    assert all(request.dry_run for request in fake.requests("StartOperation"))
    done = kfctl("apply", "-f", str(path))
    assert (done.exit_code, fake.requests("StartOperation")[-1].dry_run) == (0, False)
    assert done.stdout.endswith(f"The cluster is as {path} says.\n")


def test_a_file_that_says_nothing_new_begins_nothing(kfctl: Kfctl, fake: FakeCoordinator, tmp_path: Path) -> None:
    fake.overview, path = OVERVIEW, written(tmp_path, {})
    assert kfctl("plan", "-f", str(path)).stdout == "Nothing is to be changed.\n"
    assert "already: nothing was changed" in kfctl("apply", "-f", str(path)).stdout
    assert fake.requests("StartOperation") == []
