"""What an operator types on an ordinary day, the same in every run mode: the scheduler runs in another on each host.
In order."""

from __future__ import annotations

import itertools
import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import Typed
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.timeout(2400), pytest.mark.slow]

MODES = {"cp1": "static-pod", "cp2": "systemd", "cp3": "docker"}
HEAD = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
_numbers = itertools.count()
STARTED = "Starting Kubernetes Scheduler"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.whole(operator)
    for name, mode in MODES.items():
        convert = ("kfctl", "convert", "--component=kube-scheduler", f"--to={mode}", f"--host={name}")
        operator.first.run(*convert, timeout=600)
    return operator


@pytest.mark.parametrize("name", MODES)
def test_a_log_is_followed_over_a_restart(operator: Operator, name: str) -> None:
    host = next(host for host in operator.hosts if host.name == name)
    with Typed(operator.first, "kfctl", "logs", "kube-scheduler", f"--host={name}", "--tail=0", "-f") as log:
        host.run("pkill", "-x", "kube-scheduler")
        log.wait_for(STARTED, 120)
    before = operator.first.run("kfctl", "logs", "kube-scheduler", f"--host={name}", "--previous", "--tail=20")
    assert 0 < len(before.splitlines()) <= 20
    assert STARTED in operator.first.run("kfctl", "logs", "kube-scheduler", f"--host={name}", "--since=5m")


def test_all_hosts_logs_are_one(operator: Operator) -> None:
    lines = operator.first.run("kfctl", "logs", "kube-scheduler", "--timestamps").splitlines()
    assert {line.partition("]")[0].lstrip("[") for line in lines} == set(MODES)
    times = [line.split()[1] for line in lines]
    assert times == sorted(times)


@pytest.mark.parametrize("service", ["kubelet", "containerd", "kubefort-agent", "kubefort-vip"])
def test_the_host_s_own_services_have_logs_too(operator: Operator, service: str) -> None:
    lines = operator.first.run("kfctl", "logs", service, "--tail=3").splitlines()
    assert {line.partition("]")[0].lstrip("[") for line in lines} == set(MODES)


def lives(operator: Operator, component: str) -> set[str]:
    """What is another on each host once the component was started anew."""
    if component.startswith("kube-") or component == "etcd":
        return {f"{host.name} {host.run('pgrep', '-x', component).strip()}" for host in operator.hosts}
    show = ("systemctl", "show", "--property=InvocationID", component)
    return {f"{host.name} {host.run(*show).strip()}" for host in operator.hosts}


@pytest.mark.parametrize(
    "component", ["kube-scheduler", "kube-apiserver", "etcd", "kubelet", "containerd", "kubefort-vip"]
)
def test_a_restart_on_all_hosts_is_noticed_by_nobody(operator: Operator, component: str) -> None:
    before = lives(operator, component)
    with Load(operator, timeout=5.0, retry_s=10.0, name=f"restart-{component}") as load:
        with operator.steps.step(f"restart {component} under load"):
            operator.first.run("kfctl", "restart", component, timeout=1500)
        load.settle()
    operator.steps.figure(f"load while restarting {component}", load.summary())
    print(operator.steps.table(), load.reasons(), sep="\n")
    assert not before & lives(operator, component)
    assert (load.failed, load.missed(), load.lost()) == ([], 0, [])
    checks.etcd_whole(operator)
    checks.nothing_to_change(operator)


def test_a_paused_host_is_left_alone_until_the_pause_ends(operator: Operator) -> None:
    host = operator.control_planes[1]
    manifest = "/etc/kubernetes/manifests/kube-controller-manager.yaml"
    operator.first.run("kfctl", "node", "pause", host.name, "--duration=1h")
    host.run("rm", manifest)
    host.run("systemctl", "restart", "kubefort-agent")
    operator.retry("the difference is told", lambda: manifest in _plan(operator), 60)
    host.reboot()
    operator.retry("it is told after a reboot", lambda: manifest in _plan(operator), 180)
    assert not host.exists(manifest)
    code, said = operator.first.run_coded("kfctl", "restart", "etcd", check=False)
    assert (code, f"kfctl node unpause {host.name}" in said) == (1, True)
    assert "paused" in operator.first.run_coded("kfctl", "status", check=False)[1]
    operator.first.run("kfctl", "node", "pause", host.name, "--duration=5s")
    operator.retry("the manifest is put back", lambda: host.exists(manifest), 60)
    checks.whole(operator)
    checks.nothing_to_change(operator)


def _plan(operator: Operator) -> str:
    return operator.first.run_coded("kfctl", "plan", check=False)[1]


def apply(operator: Operator, **settings: object) -> None:
    """`kfctl apply` under load, with a file that names these settings only; then nothing is left to be done."""
    operator.first.write("/root/changed.yaml", json.dumps({**HEAD, **settings}))
    with Load(operator, timeout=5.0, retry_s=10.0, name=f"apply-{next(_numbers)}") as load:
        operator.first.run("kfctl", "apply", "-f", "/root/changed.yaml", timeout=1500)
        load.settle()
    print(load.summary(), load.reasons(), sep="\n")
    assert (load.failed, load.missed(), load.lost()) == ([], 0, [])
    assert "Nothing is to be changed" in operator.first.run("kfctl", "plan", "-f", "/root/changed.yaml")
    checks.nothing_to_change(operator)


def test_a_changed_file_changes_the_cluster_and_nobody_notices(operator: Operator) -> None:
    flags = {"kube-apiserver": "event-ttl=2h0m0s", "kube-scheduler": "v=3", "kubelet": "v=3"}
    arguments = {name: {"extraArgs": dict([flag.split("=")])} for name, flag in flags.items()}
    apply(operator, components=arguments)
    for host in operator.control_planes:
        for name, flag in flags.items():
            assert f"--{flag}" in host.run("sh", "-c", f"tr '\\0' ' ' </proc/$(pgrep -x {name})/cmdline")
    apply(operator, hosts=[{"name": "cp2", "role": "control-plane", "labels": {"disk": "ssd"}}])
    assert operator.get("node", "cp2")["metadata"]["labels"]["disk"] == "ssd"
    apply(operator, components={"kube-scheduler": {"runMode": "static-pod", "extraArgs": {}}})
    assert all(host.exists("/etc/kubernetes/manifests/kube-scheduler.yaml") for host in operator.control_planes)
    checks.whole(operator)


def test_a_setting_that_harms_stops_at_the_first_host_and_the_file_from_before_mends_it(operator: Operator) -> None:
    bad = {"kube-controller-manager": {"extraArgs": {"no-such-flag": "1"}}}
    operator.first.write("/root/bad.yaml", json.dumps({**HEAD, "components": bad}))
    with Typed(operator.first, "kfctl", "apply", "-f", "/root/bad.yaml") as applying:
        applying.wait_for("kube-controller-manager of cp[123] to be healthy", 300)
        applying.signal()
    (running,) = [
        each["id"]
        for each in json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
        if each["status"] == "running"
    ]
    operator.first.run("kfctl", "operation", "abort", running)
    apply(operator, components={"kube-controller-manager": {"extraArgs": {}}})
    checks.whole(operator)


def test_what_cannot_change_is_refused(operator: Operator) -> None:
    operator.first.write("/root/subnets.yaml", json.dumps({**HEAD, "podSubnets": ["10.9.0.0/16"]}))
    code, said = operator.first.run_coded("kfctl", "apply", "-f", "/root/subnets.yaml", check=False)
    assert (code, "podSubnets" in said, "nothing was changed" in said) == (1, True, True)
