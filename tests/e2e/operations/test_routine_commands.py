"""Day-to-day commands work the same in every run mode.

The scheduler uses a different run mode on each host. The tests run in order.
"""

import itertools
import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.run_modes import setting

pytestmark = pytest.mark.timeout(2400)

MODES = {"cp1": "static-pod", "cp2": "systemd", "cp3": "docker"}
HEAD = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
_numbers = itertools.count()
STARTED = "Starting Kubernetes Scheduler"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    for name, mode in MODES.items():
        operator.change(setting(["kube-scheduler"], mode, name))
    return operator


@pytest.mark.parametrize("name", MODES)
def test_logs_follow_continues_across_restart(operator: Operator, name: str) -> None:
    host = next(host for host in operator.hosts if host.name == name)
    with BackgroundCommand(
        operator.first, "kfctl", "logs", "kube-scheduler", f"--host={name}", "--tail=0", "-f"
    ) as log:
        host.run("pkill", "-x", "kube-scheduler")
        log.wait_for(STARTED, 120)
    before = operator.first.run("kfctl", "logs", "kube-scheduler", f"--host={name}", "--previous", "--tail=20")
    assert 0 < len(before.splitlines()) <= 20
    assert STARTED in operator.first.run("kfctl", "logs", "kube-scheduler", f"--host={name}", "--since=5m")


def test_logs_of_all_hosts_are_merged_by_time(operator: Operator) -> None:
    lines = operator.first.run("kfctl", "logs", "kube-scheduler", "--timestamps").splitlines()
    assert {line.partition("]")[0].lstrip("[") for line in lines} == set(MODES)
    times = [line.split()[1] for line in lines]
    assert times == sorted(times)


@pytest.mark.parametrize("service", ["kubelet", "containerd", "kubefort-agent", "kubefort-vip"])
def test_logs_of_host_services_are_available(operator: Operator, service: str) -> None:
    lines = operator.first.run("kfctl", "logs", service, "--tail=3").splitlines()
    assert {line.partition("]")[0].lstrip("[") for line in lines} == set(MODES)


def instances(operator: Operator, component: str) -> set[str]:
    """Return one identifier per host that changes when the component restarts."""
    if component.startswith("kube-") or component == "etcd":
        return {f"{host.name} {host.run('pgrep', '-x', component).strip()}" for host in operator.hosts}
    show = ("systemctl", "show", "--property=InvocationID", component)
    return {f"{host.name} {host.run(*show).strip()}" for host in operator.hosts}


@pytest.mark.parametrize(
    "component", ["kube-scheduler", "kube-apiserver", "etcd", "kubelet", "containerd", "kubefort-vip"]
)
def test_rolling_restart_causes_no_downtime(operator: Operator, component: str) -> None:
    before = instances(operator, component)
    with Load(operator, timeout=5.0, retry_s=10.0, name=f"restart-{component}") as load:
        with operator.steps.step(f"restart {component} under load"):
            operator.first.run("kfctl", "restart", component, timeout=1500)
        load.settle()
    operator.steps.figure(f"load while restarting {component}", load.summary())
    print(operator.steps.table(), load.reasons(), sep="\n")
    assert not before & instances(operator, component)
    assert (load.failed, load.missed(), load.lost()) == ([], 0, [])
    checks.etcd_healthy(operator)
    checks.nothing_to_change(operator)


def test_paused_host_is_not_reconciled_until_pause_expires(operator: Operator) -> None:
    host = operator.control_planes[1]
    manifest = "/etc/kubernetes/manifests/kube-controller-manager.yaml"
    operator.first.run("kfctl", "node", "pause", host.name, "--duration=1h")
    host.run("rm", manifest)
    host.run("systemctl", "restart", "kubefort-agent")
    operator.retry("the plan shows the drift", lambda: manifest in _plan(operator), 60)
    host.reboot()
    operator.retry("the plan shows the drift after a reboot", lambda: manifest in _plan(operator), 180)
    assert not host.exists(manifest)
    code, output = operator.first.run_coded("kfctl", "restart", "etcd", check=False)
    assert (code, f"kfctl node unpause {host.name}" in output) == (1, True)
    assert "paused" in operator.first.run_coded("kfctl", "status", check=False)[1]
    operator.first.run("kfctl", "node", "pause", host.name, "--duration=5s")
    operator.retry("the manifest is restored", lambda: host.exists(manifest), 60)
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)


def _plan(operator: Operator) -> str:
    return operator.first.run_coded("kfctl", "plan", check=False)[1]


def apply(operator: Operator, **settings: object) -> None:
    """Run `kfctl apply` under load with only these settings, and check that no changes remain."""
    operator.first.write("/root/changed.yaml", json.dumps({**HEAD, **settings}))
    with Load(operator, timeout=5.0, retry_s=10.0, name=f"apply-{next(_numbers)}") as load:
        operator.first.run("kfctl", "apply", "-f", "/root/changed.yaml", "--yes", timeout=1500)
        load.settle()
    print(load.summary(), load.reasons(), sep="\n")
    assert (load.failed, load.missed(), load.lost()) == ([], 0, [])
    assert "No changes" in operator.first.run("kfctl", "plan", "-f", "/root/changed.yaml")
    checks.nothing_to_change(operator)


def test_apply_changes_cluster_without_downtime(operator: Operator) -> None:
    flags = {"kube-apiserver": "event-ttl=2h0m0s", "kube-scheduler": "v=3", "kubelet": "v=3"}
    arguments = {name: {"extraArgs": dict([flag.split("=")])} for name, flag in flags.items()}
    apply(operator, components=arguments)
    for host in operator.control_planes:
        for name, flag in flags.items():
            assert f"--{flag}" in host.run("sh", "-c", f"tr '\\0' ' ' </proc/$(pgrep -x {name})/cmdline")
    apply(operator, hosts=[{"name": "cp2", "role": "control-plane", "labels": {"disk": "ssd"}}])
    assert operator.get("node", "cp2")["metadata"]["labels"]["disk"] == "ssd"
    apply(operator, components={"kube-scheduler": {"runMode": "static-pod", "extraArgs": {"v": "2"}}})
    assert all(host.exists("/etc/kubernetes/manifests/kube-scheduler.yaml") for host in operator.control_planes)
    checks.cluster_works(operator)


def test_bad_setting_stops_at_first_host_and_previous_file_reverts_it(operator: Operator) -> None:
    bad = {"kube-controller-manager": {"extraArgs": {"controllers": "no-such-controller"}}}
    operator.first.write("/root/bad.yaml", json.dumps({**HEAD, "components": bad}))
    with BackgroundCommand(operator.first, "kfctl", "apply", "-f", "/root/bad.yaml") as applying:
        applying.wait_for("kube-controller-manager on cp[123] to be healthy", 300)
        applying.signal()
    (running,) = [
        each["id"]
        for each in json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
        if each["status"] == "running"
    ]
    operator.first.run("kfctl", "operation", "abort", running)
    apply(operator, components={"kube-controller-manager": {"extraArgs": {"controllers": None}}})
    checks.cluster_works(operator)


def test_immutable_setting_is_refused(operator: Operator) -> None:
    operator.first.write("/root/subnets.yaml", json.dumps({**HEAD, "podSubnets": ["10.9.0.0/16"]}))
    code, output = operator.first.run_coded("kfctl", "apply", "-f", "/root/subnets.yaml", check=False)
    assert (code, "podSubnets" in output, "nothing was changed" in output) == (1, True, True)
