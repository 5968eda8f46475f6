"""A cluster outlives Kubefort's package: on one member, and on all hosts after `kfctl hand-back`."""

import base64
import time

from kubefort.system.paths import KUBEADM_PATCHES, POD_ROUTES_SCRIPT

from tests.lab import Host, bundle, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import blackout, checks
from tests.support.cluster.arp_witness import ArpWitness
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import ADMIN, BUNDLE, JOIN, Operator
from tests.support.cluster.probe import Probe
from tests.support.kubeadm import adoption, keepalived
from tests.support.kubeadm.preload import preload

SECRET = "before-the-hand-back"
NEW_BINARIES = "/opt/new"
ROUTES_UNIT = "kubefort-pod-routes.service"
LAB_DEVIATIONS = "--ignore-preflight-errors=SystemVerification,CoreDNSUnsupportedPlugins,CoreDNSMigration"
"""Container hosts have this machine's kernel, and the lab has an old CoreDNS."""


def a_member_keeps_its_routes_without_the_package(operator: Operator) -> None:
    worker = operator.workers[0]
    before = _running(operator)
    worker.run("apt-get", "remove", "--yes", "kubefort", timeout=180)
    assert _running(operator) == before

    worker.stop()
    powered_on = time.time()
    worker.start()
    worker.wait_boot()
    blackout.heartbeats(operator, powered_on)
    checks.pod_network_works(operator)

    operator.install_on(worker)
    operator.retry("the agent deletes the saved routes", lambda: not worker.exists(str(POD_ROUTES_SCRIPT)), 120)


def kubeadm_takes_the_cluster_and_gives_it_back(operator: Operator) -> None:
    with ArpWitness(operator.vip) as witness:
        hand_back(operator)
        purge(operator)
        blackout.survive(operator)
        upgrade_with_kubeadm(operator)
        adopt_again(operator)
    print(f"{len(witness.rounds)} ARP requests for the virtual IP were answered by {sorted(witness.holders)}")
    assert len(witness.holders) > 1, "the witness must have seen the address move"
    assert witness.conflicts == []


def hand_back(operator: Operator) -> None:
    """Hand back from a host that loses its coordinator, and kill the remaining one halfway."""
    operator.kubectl("create", "secret", "generic", SECRET, "--from-literal=word=kept")
    assert "k8s:enc:" in checks.etcdctl(operator, "get", f"/registry/secrets/default/{SECRET}", "--write-out=fields")
    operator.lead_coordinators(operator.first)
    checks.nothing_to_change(operator)
    code, refusal = operator.first.run_coded("kfctl", "hand-back", "--yes", check=False, timeout=120)
    assert (code, "apt install keepalived" in refusal) == (1, True), refusal
    each(keepalived.install, operator.control_planes)
    operator.kfctl("hand-back", "--dry-run")

    before = _running(operator)
    with operator.steps.step("kfctl hand-back"), Probe(operator.vip, timeout=1.0) as probe:
        with BackgroundCommand(operator.control_planes[1], "kfctl", "hand-back", "--yes") as command:
            operator.retry("a host runs keepalived", lambda: _keepalived_hosts(operator), 240)
            operator.first.run("systemctl", "kill", "--signal=KILL", "kubefort-coordinator")
            command.succeed()
        probe.wait_answer(time.monotonic(), 10)
    operator.steps.figure("longest API outage at the virtual IP", f"{probe.longest_gap():.1f} s")
    assert probe.longest_gap() < 5
    assert _running(operator) == before
    assert _keepalived_hosts(operator) == operator.control_planes
    assert checks.etcdctl(operator, "get", "/kubefort/", "--prefix", "--keys-only").strip() == ""
    for host in operator.hosts:
        operator.retry(
            f"{host.name} is no member", lambda host=host: not host.exists("/var/lib/kubefort/spec.json"), 60
        )


def _keepalived_hosts(operator: Operator) -> list[Host]:
    is_active = ("systemctl", "is-active", "--quiet", "keepalived")
    return [host for host in operator.control_planes if host.run_coded(*is_active, check=False).code == 0]


def purge(operator: Operator) -> None:
    before = _running(operator)
    with operator.steps.step("apt-get purge on every host"):
        each(lambda host: print(host.run("apt-get", "purge", "--yes", "kubefort", timeout=180)), operator.hosts)
    assert _running(operator) == before
    for host in operator.hosts:
        assert not host.exists("/opt/kubefort/bin")
        leftovers = ("-e", "^# Kubefort manages", "-e", "/usr/sbin/kubefort-", "/etc", "/var/lib/kubelet/config.yaml")
        assert host.run("grep", "-rls", *leftovers, check=False) == ""
        host.run("sync")  # the lab's dpkg syncs nothing
    assert not operator.workers[0].exists("/var/lib/kubefort")
    assert operator.first.exists("/var/lib/kubefort/coordinator/retired-1/cluster/ca.key")


def upgrade_with_kubeadm(operator: Operator) -> None:
    """Upgrade as the Kubernetes documentation says. Every second host forgets its patches, which must do no harm."""
    with operator.steps.step("preload the new binaries and images"):
        each(lambda host: preload(host, NEW_BINARIES, CURRENT), operator.hosts)
    # kubeadm replaces a default Corefile by its own, which the lab's CoreDNS cannot read. It keeps an edited one.
    config_map = operator.kubectl("get", "configmap", "coredns", "--namespace=kube-system", "--output=yaml")
    edited = config_map.replace("        errors\n", "        errors\n        bufsize 1232\n", 1)
    operator.kubectl("replace", "-f", "-", stdin=edited.encode())

    for index, host in enumerate(operator.hosts):
        with operator.steps.step(f"kubeadm upgrade on {host.name}"):
            _upgrade_host(operator, host, with_patches=index % 2 == 0)
        if index == 0:  # the other API servers still verify the kubelet's certificate
            operator.retry("kubectl logs works", lambda: _logs_work(operator), 120)
    operator.version = CURRENT
    checks.cluster_works(operator)
    assert checks.kubelets(operator) == {CURRENT}
    assert _logs_work(operator)
    for host in operator.control_planes:
        assert f":{CURRENT}" in host.read("/etc/kubernetes/manifests/kube-apiserver.yaml")
    _assert_secret_is_readable(operator)


def _upgrade_host(operator: Operator, host: Host, *, with_patches: bool) -> None:
    _replace_binaries(host, "kubeadm")
    arguments = ["apply", CURRENT, "--yes"] if host == operator.first else ["node"]
    if with_patches:
        arguments.append(f"--patches={KUBEADM_PATCHES}")
    print(host.run("kubeadm", "upgrade", *arguments, LAB_DEVIATIONS, timeout=900))
    assert ("systemReserved" in host.read("/var/lib/kubelet/config.yaml")) == with_patches
    _replace_binaries(host, "kubelet", "kubectl")
    host.run("systemctl", "restart", "kubelet")

    def runs_new_kubelet() -> bool:
        node = operator.get("node", host.name)
        return checks.condition(node, "Ready") and node["status"]["nodeInfo"]["kubeletVersion"] == CURRENT

    operator.retry(f"{host.name} is Ready with {CURRENT}", runs_new_kubelet, 180)


def _replace_binaries(host: Host, *names: str) -> None:
    host.run("cp", "--remove-destination", *(f"{NEW_BINARIES}/{name}" for name in names), "/usr/local/bin/")


def _ask_own_api_server(host: Host, *arguments: str) -> str:
    return host.run("kubectl", f"--kubeconfig={ADMIN}", f"--server=https://{host.address}:6443", *arguments)


def _logs_work(operator: Operator) -> bool:
    """Read a log from every kubelet through every API server. Raises LabError if that fails."""
    logs = ("logs", "--namespace=kube-system", "--selector=k8s-app=kube-proxy", "--tail=1", "--prefix")
    outputs = [_ask_own_api_server(host, *logs) for host in operator.control_planes]
    return all(output.count("[pod/kube-proxy-") == len(operator.hosts) for output in outputs)


def _assert_secret_is_readable(operator: Operator) -> None:
    for host in operator.control_planes:
        encoded = _ask_own_api_server(host, "get", "secret", SECRET, "--output=jsonpath={.data.word}")
        assert base64.b64decode(encoded) == b"kept"


def adopt_again(operator: Operator) -> None:
    operator.install()
    operator.first.run("rm", "-r", BUNDLE)
    operator.first.put(bundle.ensure(operator.version), BUNDLE)
    with (
        operator.steps.step("kfctl adopt"),
        BackgroundCommand(operator.first, "kfctl", "adopt", f"--bundle={BUNDLE}", "--yes") as adopt,
    ):

        def join(host: Host) -> None:
            host.run(*adopt.wait_for(rf"{host.name}: ({JOIN.pattern})", 180)[1].split(), timeout=600)

        each(join, operator.hosts[1:])
        adopt.succeed()
    operator.wait_for_coordinators()
    _assert_secret_is_readable(operator)
    assert _logs_work(operator)
    for host in operator.hosts:
        assert host.run("systemctl", "is-enabled", ROUTES_UNIT).strip() == "enabled"


def _running(operator: Operator) -> set[tuple[str, ...]]:
    """Return the components' processes and the workloads' containers.

    Leave out what the coordinator starts and moves by itself: CoreDNS, and the pods of its connectivity check.
    """
    running = {process for process in adoption.processes(operator) if process[1] not in ("pause", "coredns")}
    for host in operator.hosts:
        running.add((host.name, checks.ECHO, host.run("pgrep", "--oldest", "--full", "^httpd -f -p 8080")))
    return running
