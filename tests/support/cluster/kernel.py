"""Checks for a node with its own kernel: cgroup v2, AppArmor, swap, modules, and a pod that depends on them."""

import json
from typing import Any

from tests.lab import Host, LabError, bundle
from tests.support.cluster import blackout, checks
from tests.support.cluster.operator import Operator

NAME = "on-vm"
MODULES = {"overlay", "br_netfilter"}
SWAP_AREAS = {"/dev/vda", "/var/swapfile"}
"""The image's swap disk, which is in fstab, and the swap file of `prepare`, which has a systemd unit."""

STOPPED = "/var/tmp/stopped"
"""The directory in which the pod's preStop hook records the boot ID. Only kubelet runs the hook, systemd does not."""
MEMORY_LIMIT = 64 * 2**20
DEFAULT_PROFILE = "cri-containerd.apparmor.d"
PROFILE = "kubefort-test"
DENIED_FILE = "/tmp/denied"
PROFILE_TEXT = f"""\
profile {PROFILE} flags=(attach_disconnected) {{
  file,
  signal,
  unix,
  network,
  deny {DENIED_FILE} w,
}}
"""
SWAP_UNIT = "[Swap]\nWhat=/var/swapfile\n\n[Install]\nWantedBy=swap.target\n"


def prepare(host: Host) -> None:
    """Give the host what its owner might have: a swap file with a systemd unit, and an AppArmor profile."""
    host.write("/etc/systemd/system/var-swapfile.swap", SWAP_UNIT)
    host.write(f"/etc/apparmor.d/{PROFILE}", PROFILE_TEXT)
    script = (
        "umask 077; fallocate --length=32M /var/swapfile; mkswap /var/swapfile;"
        f"systemctl enable --now var-swapfile.swap; apparmor_parser --replace /etc/apparmor.d/{PROFILE}; sync"
    )
    host.run("sh", "-ec", script)


def swap_areas(host: Host) -> set[str]:
    """Return the devices and files that the host swaps to."""
    return {line.split()[0] for line in host.read("/proc/swaps").splitlines()[1:]}


def modules(host: Host) -> set[str]:
    """Return the loaded kernel modules, which excludes built-in ones."""
    return {line.split()[0] for line in host.read("/proc/modules").splitlines()}


def deploy(operator: Operator, node: str, *, plain: bool = False) -> None:
    """Keep one pod on `node`, behind a Service.

    Its container "web" serves the host's boot id under the runtime's default AppArmor profile; "confined" has PROFILE.
    A `plain` pod needs neither AppArmor nor access to the host's files: it has only "web", without the preStop hook.
    """
    serve = "cat /proc/sys/kernel/random/boot_id >/www/index.html && httpd -p 8080 -h /www"
    # Process 1 ignores SIGTERM unless it has a handler, and a shutdown would wait 90 s for it.
    idle = "trap exit TERM; sleep 86400 & wait"
    common = {"image": bundle.TEST_IMAGE, "imagePullPolicy": "Never"}
    web = {
        "name": "web",
        "command": ["/bin/sh", "-c", f"{serve} || exit; {idle}"],
        "resources": {"limits": {"memory": MEMORY_LIMIT}},
    }
    hook = {
        "lifecycle": {"preStop": {"exec": {"command": ["cp", "/www/index.html", "/stopped/boot-id"]}}},
        "volumeMounts": [{"name": "stopped", "mountPath": "/stopped"}],
    }
    confined = {
        "name": "confined",
        "command": ["/bin/sh", "-c", idle],
        "securityContext": {"appArmorProfile": {"type": "Localhost", "localhostProfile": PROFILE}},
    }
    pod = {
        "nodeSelector": {"kubernetes.io/hostname": node},
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
        "volumes": [] if plain else [{"name": "stopped", "hostPath": {"path": STOPPED, "type": "DirectoryOrCreate"}}],
        "containers": [web | common] if plain else [web | hook | common, confined | common],
    }
    labels = {"app": NAME}
    daemon_set = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    service = {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}
    items = [
        {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": NAME}, "spec": daemon_set},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME}, "spec": service},
    ]
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    operator.kubectl("apply", "--validate=false", "-f", "-", stdin=manifest.encode())


def wait_for_service(operator: Operator, host: Host) -> None:
    """Wait until a container that started in this boot of `host` answers the first host through the Service."""
    boot_id = host.read("/proc/sys/kernel/random/boot_id")
    timeout = 180 * host.time_factor
    address: list[str] = []

    def answers() -> bool:
        if not address:
            address.append(operator.get("service", NAME)["spec"]["clusterIP"])
        # Paced by curl: on an emulated host each new process takes CPU time from the cluster.
        retries = ("--retry", "5", "--retry-delay", "2", "--retry-all-errors", "--max-time", "3")
        return operator.first.run("curl", "-sS", *retries, f"http://{address[0]}/") == boot_id

    operator.retry(f"the pod on {host.name} answers through its Service", answers, timeout)


def check_node(operator: Operator, host: Host, containerd: str) -> None:
    """Assert everything that this module is about. `containerd` is the start of its expected version, like "2."."""
    timeout = 120 * host.time_factor
    blackout.heartbeats(operator)
    checks.nodes_ready(operator, timeout)
    runtime = operator.get("node", host.name)["status"]["nodeInfo"]["containerRuntimeVersion"]
    assert runtime.startswith(f"containerd://{containerd}")
    assert swap_areas(host) == set()
    assert modules(host) >= MODULES
    assert host.run("sysctl", "-n", "net.bridge.bridge-nf-call-iptables", "net.ipv4.ip_forward").split() == ["1", "1"]
    assert host.run("sysctl", "-n", "fs.inotify.max_user_instances").strip() == "8192"
    pod = _ready_pod(operator, timeout)
    _check_cgroups(operator, host, pod)
    _check_apparmor(operator, pod["metadata"]["name"])
    check_dns(operator, pod["metadata"]["name"], timeout)
    checks.nothing_to_change(operator, timeout)
    assert host.run("systemctl", "--failed", "--no-legend") == ""


def _ready_pod(operator: Operator, timeout: float) -> Any:
    pods: list[Any] = []

    def ready() -> bool:
        pods[:] = operator.get("pods", f"--selector=app={NAME}")["items"]
        return len(pods) == 1 and checks.condition(pods[0], "Ready")

    operator.retry(f"one Ready pod of {NAME}", ready, timeout)
    return pods[0]


def _check_cgroups(operator: Operator, host: Host, pod: Any) -> None:
    assert host.run("stat", "--file-system", "--format=%T", "/sys/fs/cgroup").strip() == "cgroup2fs"
    kubelet = json.loads(operator.kubectl("get", f"--raw=/api/v1/nodes/{host.name}/proxy/configz"))["kubeletconfig"]
    assert kubelet["cgroupDriver"] == "systemd"
    # With the systemd driver the runtime makes each container a scope unit.
    (web,) = (status for status in pod["status"]["containerStatuses"] if status["name"] == "web")
    scope = f"cri-containerd-{web['containerID'].removeprefix('containerd://')}.scope"
    group = host.run("systemctl", "show", "--property=ControlGroup", "--value", scope).strip()
    assert group.startswith("/kubepods.slice/kubepods-burstable.slice/")
    assert int(host.read(f"/sys/fs/cgroup{group}/memory.max")) == MEMORY_LIMIT


def _check_apparmor(operator: Operator, pod: str) -> None:
    script = (
        "cat /proc/1/attr/current;"
        f"for file in /tmp/allowed {DENIED_FILE}; do touch $file 2>/dev/null && echo written || echo denied; done"
    )
    for container, profile, outcome in (("web", DEFAULT_PROFILE, "written"), ("confined", PROFILE, "denied")):
        output = operator.kubectl("exec", pod, "-c", container, "--", "/bin/sh", "-c", script)
        assert output.splitlines() == [f"{profile} (enforce)", "written", outcome]


def check_dns(operator: Operator, pod: str, timeout: float) -> None:
    """Wait until `pod`, a name for `kubectl exec`, resolves the Service through the cluster's DNS."""
    address = operator.get("service", NAME)["spec"]["clusterIP"]

    def resolves() -> bool:
        output = operator.kubectl("exec", pod, "-c", "web", "--", "nslookup", f"{NAME}.default.svc.cluster.local")
        if address not in output:
            raise LabError(f"expected {address}, nslookup printed: {output}")
        return True

    operator.retry(f"pod {pod} resolves its Service", resolves, timeout)
