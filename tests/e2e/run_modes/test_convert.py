"""Convert the control plane of a running cluster to systemd units, Docker containers and static pods again.

The load is 20 writes per second and 50 watches through the virtual IP. The tests run in order.
"""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.run_modes import COMPONENTS, active_modes, setting

pytestmark = [pytest.mark.timeout(3000), pytest.mark.slow]


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    kept = [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"kept-{number}"}} for number in range(100)]
    operator.kubectl(
        "create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": kept}).encode()
    )
    return operator


def members(operator: Operator) -> dict[str, int]:
    """Return etcd member IDs by name."""
    listed = json.loads(checks.etcdctl(operator, "member", "list", "-w", "json"))["members"]
    return {member["name"]: member["ID"] for member in listed}


def assert_run_mode(operator: Operator, components: tuple[str, ...], mode: str) -> None:
    found = {(host.name, each): active_modes(host, each) for host in operator.control_planes for each in components}
    assert found == {each: [mode] for each in found}


def by_command(operator: Operator, mode: str) -> str:
    """Replace the settings in `kfctl config edit`."""
    file = operator.change_command(setting((*COMPONENTS, "kube-proxy"), mode))[-1]
    return operator.first.run("kfctl", "config", "edit", env={"KUBE_EDITOR": f"cp {file}"}, timeout=1500)


def by_file(operator: Operator, mode: str) -> str:
    components = {name: {"runMode": mode} for name in (*COMPONENTS, "kube-proxy")}
    settings = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "components": components}
    operator.first.write("/root/changed.yaml", json.dumps(settings))
    (before,) = active_modes(operator.first, "etcd")
    code, output = operator.first.run_coded("kfctl", "plan", "-f", "/root/changed.yaml", check=False)
    assert (code, f"etcd on cp1: {before} -> {mode}" in output) == (3, True), output
    return operator.first.run("kfctl", "apply", "-f", "/root/changed.yaml", timeout=1500)


@pytest.mark.parametrize(
    ("mode", "convert"), [("systemd", by_command), ("docker", by_file), ("static-pod", by_command)]
)
def test_all_components_are_converted_under_load(
    operator: Operator, mode: str, convert: Callable[[Operator, str], str]
) -> None:
    before = members(operator)
    with Load(operator, watches=50, name=f"load-{mode}") as load:
        with operator.steps.step(f"convert everything to {mode} under load"):
            print(convert(operator, mode))
        load.settle()
    operator.steps.figure(f"load while converting to {mode}", load.summary())
    print(operator.steps.table(), load.reasons(), sep="\n")
    assert_run_mode(operator, COMPONENTS, mode)
    pods = operator.get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-proxy")["items"]
    own = [] if mode == "static-pod" else [mode]
    assert [active_modes(host, "kube-proxy") for host in operator.hosts] == [own] * len(operator.hosts)
    assert len(pods) == (0 if own else len(operator.hosts))
    assert members(operator) == before
    assert (load.failed, load.missed(), load.lost()) == ([], 0, [])
    kept = {item["metadata"]["name"] for item in operator.get("configmaps")["items"]}
    assert {f"kept-{number}" for number in range(100)} <= kept
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)


def test_a_second_conversion_changes_nothing(operator: Operator) -> None:
    output = operator.change(setting(COMPONENTS, "static-pod"), timeout=60)
    assert "already matches" in output


def test_mixed_modes_survive_a_power_cut_of_all_hosts(operator: Operator) -> None:
    mixed = {"etcd": "docker", "kube-apiserver": "systemd", "kube-scheduler": "docker"}
    for component, mode in mixed.items():
        operator.change(setting([component], mode), timeout=900)
    operator.change(setting(["etcd"], "systemd", "cp2"))
    blackout.survive(operator)
    print(operator.steps.table())
    assert active_modes(operator.control_planes[1], "etcd") == ["systemd"]
    for component, mode in mixed.items():
        assert active_modes(operator.first, component) == [mode], component
    assert active_modes(operator.first, "kube-controller-manager") == ["static-pod"]
    checks.nothing_to_change(operator, 120)
