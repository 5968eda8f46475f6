"""Adopt a cluster that real kubeadm built behind keepalived, under load."""

from dataclasses import replace

import yaml

from tests.lab import Host, bundle, each
from tests.support.cluster import checks, web
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, JOIN, Operator
from tests.support.kubeadm.cases import AUTHORIZATION, CASES, fragment
from tests.support.kubeadm.preload import for_kubeadm

AS_IF_PULLED = "ctr -n k8s.io images ls -q | xargs -I{} ctr -n k8s.io images label {} kubefort.io/import="
DROP_EDITS = "--ignore-preflight-errors=ManifestEdits"
SCHEDULER = "/etc/kubernetes/manifests/kube-scheduler.yaml"


def build_with_kubeadm(operator: Operator) -> None:
    """Build the kubeadm cluster with an operator's settings, and with one scheduler manifest edited by hand."""
    each(lambda host: host.write(*AUTHORIZATION), operator.control_planes)
    settings = {key: value for key, value in fragment(*CASES).items() if key != "etcd"}  # the lab sets etcd's image
    kubeadm = replace(for_kubeadm(operator), settings=yaml.safe_dump(settings))
    kubeadm.build()
    each(kubeadm.keep_network, operator.hosts)
    # The lab installs CoreDNS after `kubeadm init`, which has therefore recorded it as disabled.
    operator.first.run("kubeadm", "init", "phase", "upload-config", "kubeadm", "--config=/root/kubeadm.yaml")
    edited = operator.control_planes[1]
    edited.run("sed", "-i", r"s/^\( *- \)kube-scheduler$/&\n\1--v=1/", SCHEDULER)
    each(lambda host: host.run("sh", "-c", AS_IF_PULLED), operator.hosts)
    operator.install()
    operator.first.put(bundle.ensure(operator.version), BUNDLE)
    web.deploy(operator)
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
    operator.retry("the edited scheduler", lambda: "--v=1" in edited.run("pgrep", "-a", "kube-scheduler"), 120)


def processes(operator: Operator) -> set[tuple[str, ...]]:
    """Return (host, process name, PID) of the cluster's processes."""
    # Only the oldest containerd, because the agent runs `containerd config dump` to read the settings.
    listing = ("sh", "-ec", "pgrep -l '^(etcd|kube-.*|kubelet|coredns|pause)$'; pgrep -l --oldest --exact containerd")
    return {(host.name, *line.split()[::-1]) for host in operator.hosts for line in host.run(*listing).splitlines()}


def files(host: Host) -> str:
    return host.run("find", "/etc/kubernetes", "/etc/containerd", "/usr/local/bin", "-printf", "%p %C@\n")


def plan_without_a_change(operator: Operator) -> None:
    before = processes(operator), each(files, operator.hosts)
    settings = operator.kfctl("adopt", "--dry-run")
    assert (f"endpoint: {operator.vip}:6443" in settings, "dns: none" in settings) == (True, False)
    assert operator.first.run_coded("kfctl", "adopt", f"--bundle={BUNDLE}", check=False)[0] != 0
    assert "kubefort-coordinator" not in operator.first.run("systemctl", "list-units", "--state=active")
    with BackgroundCommand(operator.first, "kfctl", "adopt", f"--bundle={BUNDLE}", DROP_EDITS) as adopt:

        def join(host: Host) -> None:
            host.run(*adopt.wait_for(rf"{host.name}: ({JOIN.pattern})", 120)[1].split(), timeout=200)

        each(join, operator.hosts[1:])
        adopt.succeed()
    code, plan = operator.first.run_coded("kfctl", "plan", check=False)
    print(plan)
    assert (code, plan.count("will be kept"), plan.count("will be restarted")) == (3, 11, 1)
    assert "--v=1" in plan
    assert (processes(operator), each(files, operator.hosts)) == before


def adopt_without_needless_restarts(operator: Operator) -> None:
    before = processes(operator)
    dns = {each for each in before if each[1] == "coredns"}
    with web.no_downtime(operator, "adopt"):
        operator.kfctl("adopt", "--yes", DROP_EDITS)
        operator.wait_for_coordinators()
        operator.retry("CoreDNS is replaced", lambda: not dns & processes(operator), 180)
    ended = sorted(each[:2] for each in before - processes(operator) if each[1] not in ("kubelet", "containerd"))
    pods = [("cp2", "kube-scheduler"), *(each[:2] for each in dns)]
    assert ended == sorted([*pods, *((host, "pause") for host, _ in pods)])
    checks.nothing_to_change(operator)
    checks.view_changes_nothing(operator)
