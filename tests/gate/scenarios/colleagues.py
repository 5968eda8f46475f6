"""What a colleague who knows only kubeadm and kubectl does to a cluster, and what tells them about Kubefort."""

import json
from typing import Any

from tests.lab import Host, bundle
from tests.support.cluster import checks, self_upgrade
from tests.support.cluster.operator import ADMIN, JOIN, Operator
from tests.support.kubeadm import cluster as kubeadm
from tests.support.kubeadm.preload import preload

MANIFEST = "/etc/kubernetes/manifests/kube-scheduler.yaml"
KUBELET_CONFIG = "/var/lib/kubelet/config.yaml"
FILES_WITH_HEADER = (
    MANIFEST,
    KUBELET_CONFIG,
    "/etc/kubernetes/manifests/etcd.yaml",
    "/etc/kubernetes/scheduler.conf",
    "/etc/systemd/system/kubelet.service",
)


def files_say_that_they_are_managed(operator: Operator) -> None:
    """Take the headers away, as on a host of the last release. They return, and nothing restarts."""
    host = operator.control_planes[1]

    def have_headers() -> bool:
        return all(host.read(path).startswith(f"# Kubefort manages {path},") for path in FILES_WITH_HEADER)

    assert have_headers()
    assert host.read("/var/lib/kubelet/kubeadm-flags.env").startswith("KUBELET_KUBEADM_ARGS=")
    processes_before = _component_processes(operator)
    # The kubelet would start a pod for sed's temporary file in its manifest directory, so use a hidden one.
    strip = (
        'for file; do copy="$(dirname "$file")/.plain"; cp -p "$file" "$copy"; tail -n +3 "$file" >"$copy";'
        ' touch -r "$file" "$copy"; mv "$copy" "$file"; done'
    )
    host.run("sh", "-ec", strip, "sh", *FILES_WITH_HEADER)
    operator.retry("the headers are back", have_headers, 120, interval=2)
    checks.nothing_to_change(operator)
    assert _component_processes(operator) == processes_before


def _component_processes(operator: Operator) -> set[str]:
    """Leave out the pods, because those of a connectivity check come and go."""
    return {line for line in self_upgrade.running(operator) if not line.startswith("pod ")}


def a_repair_is_a_kubernetes_event(operator: Operator) -> None:
    worker = operator.workers[0]
    worker.run("sh", "-c", f"echo '# an-edit-by-hand' >>{KUBELET_CONFIG}")

    def node_shows_it() -> bool:
        return f"{KUBELET_CONFIG}: restored" in operator.kubectl("describe", "node", worker.name)

    def object_shows_it() -> bool:
        return "ObjectRestored" in operator.kubectl("describe", "configmap", "kube-proxy", "--namespace=kube-system")

    operator.retry("kubectl describe node shows the repair", node_shows_it, 90, interval=2)
    operator.kubectl("delete", "configmap", "kube-proxy", "--namespace=kube-system")
    operator.retry("kubectl describe configmap shows the repair", object_shows_it, 150, interval=2)
    events = operator.kubectl("get", "events", "--field-selector=source=kubefort")
    assert "DriftRepaired" in events
    assert "an-edit-by-hand" not in events
    checks.healthy(operator)


def nodes_shows_the_versions_of_runc_and_etcd(operator: Operator) -> None:
    rows = {line.split()[0]: line.split() for line in operator.kfctl("nodes").splitlines()}
    reported = {host["name"]: host for host in json.loads(operator.first.run("kfctl", "nodes", "-o", "json"))}
    for host in operator.hosts:
        runc_version = host.run("runc", "--version").split()[2]  # such as "runc version 1.1.15+ds1"
        runtime = reported[host.name]["status"]["runtime"]
        reported_runc = runtime.get("bundledRunc") or runtime["ownRunc"]
        assert reported_runc
        assert runc_version.startswith(reported_runc)
        assert reported_runc in rows[host.name]
    members = json.loads(checks.etcdctl(operator, "endpoint", "status", "--cluster", "--write-out=json"))
    (etcd_version,) = {member["Status"]["version"] for member in members}
    for host in operator.control_planes:
        assert reported[host.name]["etcdVersion"] == etcd_version
        assert etcd_version in rows[host.name]
    assert not reported[operator.workers[0].name].get("etcdVersion")


def doctor_leads_from_kubeadm_join_to_a_working_node(operator: Operator) -> None:
    """Follow the advice, but forget `kubeadm reset` at first. Each refusal of `kfctl join` must name it."""
    host = operator.lab.create("joined-by-hand", operator.suite)
    _join_with_kubeadm(operator, host)

    advice: list[Any] = []

    def is_advised() -> bool:
        for finding in json.loads(operator.first.run("kfctl", "doctor", "-o", "json", timeout=120)):
            advice.extend(fix for fix in finding["fixes"] if "kfctl join" in fix.get("description", ""))
        return bool(advice)

    operator.retry("doctor names kfctl join", is_advised, 120, interval=2)
    assert "`kubeadm reset`" in advice[0]["description"]
    join = _join_command_in(operator.first.run(*advice[0]["arguments"]))
    operator.install_on(host)

    for command in (operator.token(), join):  # a token for any host, and then the advised one
        code, output = host.run_coded(*command, check=False, timeout=180)
        assert code != 0, output
        assert "kubeadm reset" in output, output
        assert "[Port-" not in output, output
    host.run("kubeadm", "reset", stdin=b"y\n", timeout=120)
    host.run(*join, timeout=600)

    operator.workers.append(host)
    checks.pod_network_works(operator)
    pod, _ = checks.echo_pods(operator)[host.name]
    operator.kubectl("logs", pod)
    operator.kfctl("node", "remove", host.name, "--no-drain", "--yes", timeout=300)
    operator.workers.remove(host)
    operator.lab.remove(host)
    _delete_pods_of(operator, host)
    checks.healthy(operator)


def _join_with_kubeadm(operator: Operator, host: Host) -> None:
    """Set a host up as the packages of pkgs.k8s.io do, and join it with the command that kubeadm prints."""
    preload(host, "/usr/bin", operator.version)
    host.write(
        "/etc/containerd/config.toml", kubeadm.CONTAINERD.format(pause=bundle.references(operator.version)["pause"])
    )
    host.write("/usr/lib/systemd/system/kubelet.service", kubeadm.KUBELET.replace("/usr/local/bin", "/usr/bin"))
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "restart", "containerd")
    host.run("systemctl", "enable", "kubelet")
    host.run("sysctl", "-w", "net.ipv4.ip_forward=1")
    join = operator.first.run("kubeadm", "token", "create", "--print-join-command", f"--kubeconfig={ADMIN}").split()
    host.run(*join, f"--cri-socket={kubeadm.SOCKET}", "--ignore-preflight-errors=SystemVerification", timeout=300)


def _delete_pods_of(operator: Operator, host: Host) -> None:
    """Delete the pods of a deleted Node, which Kubernetes would do only after a minute."""
    on_host = f"--field-selector=spec.nodeName={host.name}"
    operator.kubectl("delete", "pods", "--all-namespaces", on_host, "--force", "--grace-period=0", "--ignore-not-found")


def a_dead_worker_is_replaced_under_its_own_name(operator: Operator) -> None:
    """The new machine has another address than the one in the cluster.yaml of `kfctl init`."""
    dead = operator.workers[0]
    name = dead.name
    operator.kfctl("node", "label", name, "rack=7")
    operator.lab.cut_power(dead)
    replace = ("kfctl", "node", "remove", name, "--replace-with", name, "--yes")
    # The command is refused until the coordinator has lost the connection.
    operator.retry("the replacement would be accepted", lambda: operator.first.run(*replace, "--dry-run"), 120, 2)
    join = _join_command_in(operator.first.run(*replace, timeout=300))

    old_address = dead.address
    operator.lab.remove(dead)
    # A new host gets the first free address, so the first of these two takes the old one.
    placeholder, new = operator.lab.create_all({"placeholder": operator.suite, name: operator.suite})
    operator.lab.remove(placeholder)
    assert new.address != old_address
    operator.workers[0] = new
    operator.install_on(new)
    new.run(*join, timeout=600)

    node = operator.get("node", name)
    assert node["metadata"]["labels"]["rack"] == "7"
    assert {"type": "InternalIP", "address": new.address} in node["status"]["addresses"]
    checks.cluster_works(operator)
    checks.nothing_to_change(operator)


def _join_command_in(output: str) -> list[str]:
    match = JOIN.search(output)
    assert match is not None, output
    return match[0].split()
