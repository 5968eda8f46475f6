"""Planned power loss on two hosts: `kfctl shutdown` with storage and from NUT, its deadline, `poweroff` and reboots."""

import json
import re
import textwrap
import time
from pathlib import Path
from typing import Any

import pytest

from tests.lab import Host, Lab, LabError, bundle, debian, each
from tests.lab.artifacts import CURRENT
from tests.lab.shell import until
from tests.support.cluster import blackout
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(900)

PAGE = (REPOSITORY / "docs/tasks/shutdown.md").read_text()
LOG = "/var/lib/stops/log"
COUNTDOWN = "/run/kubefort/shutdown.json"
BOOT_ID = "/proc/sys/kernel/random/boot_id"
LIMITS_UNIT = "kubefort-kernel-limits.service"
LIMIT_STAND_IN = "/etc/aio-max-nr"
NOTE = 'echo "$(date +%s) {}" >>/stops/log'
IDLE = "while :; do sleep 1 & wait; done"
# On the worker, this takes longer than the 20 s that the kubelet's graceful node shutdown allows.
WORK = "[ $NODE = w1 ] && sleep 24; nc -w 3 $KUBERNETES_SERVICE_HOST 443 </dev/null"
STOP = f"{NOTE.format('term')}; {WORK} && {NOTE.format('done')}"
FLUSH = "for n in $(seq 8); do sleep 1; echo $n >>/volume/data; echo $n >>/stops/written; done"
SERVE = "chroot /host socat TCP-LISTEN:2022,fork,reuseaddr EXEC:/usr/lib/openssh/sftp-server"
DRIVER = "/usr/libexec/kubernetes/kubelet-plugins/volume/exec/lab~sshfs/sshfs"
SSHFS = """#!/bin/sh
case $1 in
init) echo '{"status": "Success", "capabilities": {"attach": false}}'; exit ;;
mount)
    sshfs="sshfs -f -o directport=2022,reconnect,allow_other SERVER:/var/lib/stops $2"
    systemd-run --quiet sh -c "$sshfs && touch /var/lib/stops/unmounted" && sleep 2 && mountpoint -q "$2" ;;
unmount) umount "$2" ;;
*) echo '{"status": "Not supported"}'; exit 1 ;;
esac && echo '{"status": "Success"}'
"""
"""A FlexVolume driver, so that the kubelet mounts the file system as it mounts any network volume."""


def container(name: str, on_term: str, **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-c", f"stop() {{ {on_term}; exit 1; }}; trap stop TERM; {IDLE}"],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "volumeMounts": [{"name": "stops", "mountPath": "/stops"}],
        **more,
    }


def workload(kind: str, name: str, pod: dict[str, Any]) -> dict[str, Any]:
    volume = {"name": "stops", "hostPath": {"path": "/var/lib/stops", "type": "DirectoryOrCreate"}}
    labels = {"app": name}
    template = {"metadata": {"name": name, "labels": labels}, "spec": {"volumes": [volume], **pod}}
    if kind == "Pod":
        return {"apiVersion": "v1", "kind": kind, **template}
    spec = {"template": template} | ({} if kind == "Job" else {"selector": {"matchLabels": labels}})
    api_version = "batch/v1" if kind == "Job" else "apps/v1"
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def deploy(operator: Operator, *items: dict[str, Any]) -> None:
    document = {"apiVersion": "v1", "kind": "List", "items": items}
    operator.kubectl("apply", "-f", "-", stdin=json.dumps(document).encode())


def pods(operator: Operator, app: str) -> dict[str, Any]:
    return {pod["metadata"]["name"]: pod for pod in operator.get("pods", "-l", f"app={app}")["items"]}


def wait_ready(operator: Operator, app: str, count: int, restarts: int = 0) -> None:
    def ready() -> bool:
        statuses = [pod["status"].get("containerStatuses", [{}])[0] for pod in pods(operator, app).values()]
        return len([each for each in statuses if each.get("ready") and each["restartCount"] >= restarts]) == count

    operator.retry(f"{count} pods of {app} are ready", ready, 240)


def fewest_restarts(operator: Operator, app: str) -> int:
    return min(int(pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods(operator, app).values())


def power_on(operator: Operator) -> None:
    operator.lab.heal()
    operator.lab.restore_power(wait=True)


def stops(host: Host) -> dict[str, int]:
    """Return when each step of stopping the pods last happened on a host, and start a new log."""
    lines = host.run("sh", "-c", f"cat {LOG}; rm {LOG}").splitlines()
    print(host.name, lines)
    return {line.split()[1]: int(line.split()[0]) for line in lines}


def is_healthy(operator: Operator) -> bool:
    return operator.first.run_coded("kfctl", "status", check=False)[0] == 0


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    operator.build_from_file()
    everywhere = {"tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 60}
    hook = {"preStop": {"exec": {"command": ["/bin/sh", "-c", NOTE.format("hook")]}}}
    app = {
        "containers": [container("app", STOP, lifecycle=hook)],
        "initContainers": [container("sidecar", NOTE.format("sidecar"), restartPolicy="Always")],
    }
    storage = {
        "containers": [container("storage", NOTE.format("critical"))],
        "priorityClassName": "system-node-critical",
    }
    deploy(
        operator, workload("DaemonSet", "app", app | everywhere), workload("DaemonSet", "storage", storage | everywhere)
    )
    wait_ready(operator, "app", 2)
    wait_ready(operator, "storage", 2)
    return operator


def install(host: Host, *packages: str) -> None:
    host.put(debian.with_dependencies(host.suite, packages, host.read("/var/lib/dpkg/status")), "/root/debs")
    host.run("sh", "-c", "DEBIAN_FRONTEND=noninteractive dpkg --force-unsafe-io -i /root/debs/*.deb", timeout=180)
    host.run("rm", "-r", "/root/debs")


def deploy_network_volume(operator: Operator) -> None:
    """Serve a file system from a pod on the control-plane host, and mount it in a pod on the worker."""
    cp, worker = operator.hosts
    install(cp, "openssh-sftp-server")
    install(worker, "sshfs")
    worker.write(DRIVER, SSHFS.replace("SERVER", cp.address), 0o755)

    def pod(name: str, host: Host, on_term: str, path: str, volume: dict[str, Any], **more: Any) -> dict[str, Any]:
        main = container(name, on_term)
        main["volumeMounts"].append({"name": "volume", "mountPath": path})
        found = workload("Pod", name, {"containers": [main], "nodeName": host.name, **more})
        found["spec"]["volumes"].append({"name": "volume", **volume})
        return found

    storage = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "storage"}}
    server = pod("server", cp, "touch /stops/stopped", "/host", {"hostPath": {"path": "/"}}, hostNetwork=True)
    server["spec"]["priorityClassName"] = "storage"
    server["spec"]["containers"][0]["command"][-1] = f"{SERVE} & {server['spec']['containers'][0]['command'][-1]}"
    deploy(operator, storage | {"value": 1_000_000_000}, server)
    wait_ready(operator, "server", 1)
    deploy(operator, pod("writer", worker, FLUSH, "/volume", {"flexVolume": {"driver": "lab/sshfs"}}))
    wait_ready(operator, "writer", 1)


def test_what_a_pod_writes_while_it_stops_reaches_the_pod_that_serves_its_volume(operator: Operator) -> None:
    """The two pods stay, so that the later tests shut down with a network volume too, once without its server."""
    cp, worker = operator.hosts
    deploy_network_volume(operator)
    operator.kubectl("exec", "writer", "--", "sh", "-c", "echo 0 >/volume/data; echo 0 >/stops/written")
    output = operator.kfctl("shutdown", "--deadline=4m", "--yes")
    each(lambda host: host.wait_off(240), operator.hosts)

    power_on(operator)
    each(stops, operator.hosts)
    written, stored = worker.read("/var/lib/stops/written").split(), cp.read("/var/lib/stops/data").split()
    assert stored == written == [*"012345678"]
    unmounted = float(worker.run("date", "+%s.%N", "--reference=/var/lib/stops/unmounted"))
    assert unmounted < float(cp.run("date", "+%s.%N", "--reference=/var/lib/stops/stopped"))
    assert "warning" not in output
    for app, count in (("writer", 1), ("app", 2), ("storage", 2)):
        wait_ready(operator, app, count, restarts=1)
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)


def set_up_nut(host: Host) -> None:
    """Follow the page, with a simulated UPS in place of the real one."""
    install(host, "nut-server", "nut-client")
    found = re.findall(r'```ini title="(/etc/nut/\S+)"\n(.*?) *```', PAGE, re.DOTALL)
    assert len(found) == 5
    set_ups(host, "OL", 1800)
    for path, text in found:
        host.write(path, textwrap.dedent(text).replace("usbhid-ups", "dummy-ups").replace("= auto", "= ups.seq"))
    (restart,) = re.findall(r"systemctl restart nut.*", PAGE)
    host.run(*restart.split())


def set_ups(host: Host, status: str, runtime_s: int) -> None:
    host.write("/etc/nut/ups.seq", f"ups.status: {status}\nbattery.runtime: {runtime_s}\nTIMER 1\n")


def ups_status(host: Host) -> set[str]:
    return {*host.run("sh", "-c", "upsc ups@127.0.0.1 ups.status 2>/dev/null").split()}


def test_a_low_battery_stops_the_cluster_in_order_and_everything_returns(operator: Operator) -> None:
    cp, worker = operator.hosts
    set_up_nut(cp)
    operator.retry("NUT reads the UPS", lambda: ups_status(cp) == {"OL"}, 60)
    operator.kfctl("shutdown", "--deadline", "4m", "--dry-run")
    before, restarts = {*pods(operator, "app")}, fewest_restarts(operator, "app")
    operator.kfctl("node", "pause", worker.name)

    set_ups(cp, "OB", 1800)
    operator.retry("the UPS is on battery", lambda: ups_status(cp) == {"OB"}, 60)
    assert not cp.exists(COUNTDOWN)
    set_ups(cp, "OB", 400)
    operator.retry("the shutdown begins", lambda: worker.exists(COUNTDOWN), 90)
    set_ups(cp, "OL", 1800)  # the mains return, which changes nothing
    each(lambda host: host.wait_off(240), operator.hosts)

    power_on(operator)
    print(cp.run("journalctl", "--no-pager", "--unit=nut-monitor", "--lines=60"))
    on_cp, on_worker = stops(cp), stops(worker)
    assert [*on_cp] == [*on_worker] == ["hook", "term", "done", "sidecar", "critical"]  # "done" needs the API server
    assert on_cp["critical"] >= on_worker["done"]
    wait_ready(operator, "app", 2, restarts=restarts + 1)
    assert {*pods(operator, "app")} == before
    operator.kfctl("node", "unpause", worker.name)
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)
    assert "before-shutdown-" in operator.kfctl("etcd", "snapshot", "list")
    assert not any(node["spec"].get("unschedulable") for node in operator.get("nodes")["items"])
    assert not any(host.exists(COUNTDOWN) for host in operator.hosts)


def test_hosts_keep_the_deadline_without_the_coordinator_and_without_their_agent(operator: Operator) -> None:
    cp, worker = operator.hosts
    restarts = fewest_restarts(operator, "app")
    with BackgroundCommand(cp, "kfctl", "shutdown", "--deadline=40s", "--yes") as command:
        command.wait_for("Save and verify")
        operator.lab.partition([worker], [cp])
        worker.run("systemctl", "restart", "kubefort-agent")
        cp.run("systemctl", "stop", "kubefort-agent")
        output = command.succeed(60)
    print(output)
    assert "will power off by the deadline: cp1, w1" in output
    each(lambda host: host.wait_off(30), operator.hosts)

    power_on(operator)
    on_worker = stops(worker)
    assert "done" not in on_worker  # the deadline cut the application short
    assert on_worker["critical"] > on_worker["term"]
    wait_ready(operator, "app", 2, restarts=restarts + 1)
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)


def test_pods_that_a_poweroff_ended_leave_the_cluster_healthy(operator: Operator) -> None:
    pod = {"containers": [container("main", "true")], "nodeSelector": {"kubernetes.io/hostname": "w1"}}
    deploy(operator, workload("Deployment", "web", pod))
    wait_ready(operator, "web", 1)
    for host in reversed(operator.hosts):
        host.run("systemd-run", "--on-active=1", "--timer-property=AccuracySec=1s", "systemctl", "poweroff")
        host.wait_off(120)
    power_on(operator)
    blackout.heartbeats(operator)
    wait_ready(operator, "web", 1)
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)


def proxy_runs_after(operator: Operator, host: Host, booted: float) -> float:
    """Wait until a kube-proxy of this boot has synced its rules, and return the seconds since `booted` (monotonic)."""
    health = ("curl", "--fail", "--silent", "--max-time", "2", "http://127.0.0.1:10256/healthz")

    def has_synced() -> bool:
        # kube-proxy also calls itself healthy before its first sync, and then reports the year 1.
        return not json.loads(host.run(*health))["lastUpdated"].startswith("0001")

    operator.retry(f"kube-proxy runs on {host.name}", has_synced, 150)
    return time.monotonic() - booted


def reboot_gracefully(host: Host) -> float:
    """Reboot through logind, assert that the kubelet stopped the pods, and return when the new boot was first seen."""
    old_boot = host.read(BOOT_ID)
    host.run("sh", "-c", f": >{LOG}")
    host.run("systemd-run", "--on-active=1", "--timer-property=AccuracySec=1s", "systemctl", "reboot")

    def has_booted() -> bool:
        try:
            # Until the lab has given the host a boot ID of its own, the file has the machine's.
            return host.read(BOOT_ID) not in (old_boot, Path(BOOT_ID).read_text())
        except LabError:
            return False

    until(f"{host.name} boots", has_booted, 150, 0.2)
    booted = time.monotonic()
    # Only the kubelet runs preStop hooks, and it does so only if it has delayed the shutdown.
    assert "hook" in stops(host)
    return booted


def unit_time(host: Host, unit: str, event: str) -> int:
    """Return the monotonic time of an event of a unit in microseconds, or 0 if it has not happened."""
    return int(host.run("systemctl", "show", "--value", f"--property={event}TimestampMonotonic", unit))


def lower_limit(host: Host) -> None:
    """Give the unit an ordinary file with a low value in place of a limit. Container hosts share the real ones."""
    bind = f"[Service]\nBindPaths={LIMIT_STAND_IN}:/proc/sys/fs/aio-max-nr\n"
    host.write(f"/etc/systemd/system/{LIMITS_UNIT}.d/stand-in.conf", bind)
    host.write(LIMIT_STAND_IN, "65536\n")
    host.run("sync")


def assert_limits_came_first(host: Host) -> None:
    """Assert that this boot raised the stand-in for a limit, and did so before the services that run pods started."""
    raised = unit_time(host, LIMITS_UNIT, "ActiveEnter")
    assert raised > 0, host.run("systemctl", "status", LIMITS_UNIT, check=False)
    assert unit_time(host, "systemd-sysctl.service", "InactiveExit") < raised
    for unit in ("containerd.service", "kubelet.service", "kubefort-agent.service"):
        assert raised <= unit_time(host, unit, "InactiveExit"), unit
    assert host.read(LIMIT_STAND_IN) == "1048576\n"


def deploy_on_worker(operator: Operator) -> None:
    """Deploy a Job, and a DaemonSet that the kubelet rejects during a shutdown, because its pod stops first."""
    on_worker = {"nodeSelector": {"kubernetes.io/hostname": "w1"}, "tolerations": [{"operator": "Exists"}]}
    pod = {"containers": [container("main", "true")], **on_worker}
    job = workload("Job", "job", pod | {"restartPolicy": "Never"})
    job["spec"]["backoffLimit"] = 0
    job["spec"]["template"]["metadata"]["labels"]["controller-revision-hash"] = "like-a-daemon-set"
    deploy(operator, job, workload("DaemonSet", "quick", pod))
    wait_ready(operator, "job", 1)
    wait_ready(operator, "quick", 1)


def test_five_reboots_in_a_row_are_like_the_first(operator: Operator) -> None:
    """The sixth reboot is that of the only control-plane host, which also runs the coordinator."""
    cp, worker = operator.hosts
    deploy_on_worker(operator)
    seconds = []
    for host in [worker] * 5 + [cp]:
        lower_limit(host)
        booted = reboot_gracefully(host)
        seconds.append(round(proxy_runs_after(operator, host, booted), 1))
        assert_limits_came_first(host)
        blackout.heartbeats(operator)
        for app, count in (("quick", 1), ("app", 2), ("storage", 2)):
            wait_ready(operator, app, count)
        all_ready_s = time.monotonic() - booted
        print(f"{host.name}: kube-proxy after {seconds[-1]} s, all DaemonSets after {all_ready_s:.1f} s")
        assert all_ready_s < 90

    events = operator.kfctl("events")
    print(operator.kubectl("get", "events", "--all-namespaces", "--field-selector=reason=FailedDaemonPod"))
    assert max(seconds[:5]) <= 30, seconds
    # The control plane starts first, and a new pod needs the leases of the controller manager and the scheduler.
    assert seconds[5] <= 60, seconds
    assert "DaemonPodsDeleted" in events
    (job_pod,) = pods(operator, "job").values()
    assert (job_pod["status"]["phase"], job_pod["status"]["reason"]) == ("Failed", "Terminated")
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)


def test_a_boot_after_a_power_cut_with_a_broken_agent_is_like_the_first(operator: Operator) -> None:
    worker = operator.hosts[1]
    worker.run("chmod", "a-x", "/usr/sbin/kubefort-agent")
    lower_limit(worker)
    worker.cut_power()
    operator.lab.heal()
    operator.lab.restore_power(wait=False)
    seconds = proxy_runs_after(operator, worker, booted=time.monotonic())
    print(f"{worker.name}: kube-proxy after {seconds:.1f} s")
    assert_limits_came_first(worker)
    assert seconds <= 30
    worker.run("chmod", "a+x", "/usr/sbin/kubefort-agent")
    operator.retry("the cluster is healthy", lambda: is_healthy(operator), 180)
