"""Adopt a kubeadm cluster that its owner has changed by hand, and lose none of the changes. The tests run in order."""

import base64
import json
import re
import time
from typing import Any

import pytest
import yaml
from kubefort.pki.ca import SKEW

from tests.lab import Host, Lab, LabError, bundle, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, JOIN, Operator
from tests.support.kubeadm.preload import for_kubeadm

pytestmark = pytest.mark.timeout(1500)

MANIFESTS, PKI = "/etc/kubernetes/manifests", "/etc/kubernetes/pki"
BACKUP = f"{MANIFESTS}/kube-scheduler.yaml.backup"
ADOPT = ("kfctl", "adopt", f"--bundle={BUNDLE}")
HASH = "kubernetes.io/config.hash"
ORIGINAL = "/root/scheduler-uid"
SYSTEM = "--namespace=kube-system"
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
AUDIT = """apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, resources: [{resources: [secrets]}]}]
"""
ENCRYPTION = """apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [{aescbc: {keys: [{name: owner, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}, {identity: {}}]
"""
DROP_IN = "/usr/lib/systemd/system/kubelet.service.d/10-kubeadm.conf"
KUBELET_CONFIG = "/etc/kubelet/own.yaml"
ROOT_DIR, LIMIT = "--root-dir=/data/kubelet ", "LimitMSGQUEUE=400000\n"
KUBELET = f"""[Service]
Environment="KUBELET_EXTRA_ARGS={ROOT_DIR}--fail-swap-on=false --max-pods=250"
Environment="CONFIG=--kubeconfig=/etc/kubernetes/kubelet.conf --config={KUBELET_CONFIG}"
{LIMIT}ExecStart=
ExecStart=/usr/local/bin/kubelet $CONFIG --config-dir=/etc/kubelet/conf.d $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS
"""
CHANGES = {
    "audit log": True,
    "encrypted Secret": True,
    "API server variable": True,
    "API server memory limit": "8Gi",
    "API server startup probe": 60,
    "controller manager flag": True,
    "API server name": True,
    "etcd name": True,
    "hostnames": ["renamed", "W1"],
    "kubelet of cp1": (110, True, -1, 5, "20Mi"),
    "kubelet of w1": (250, False, 4000, 7, "10Mi"),
    "kubelet limit": True,
    "containerd": True,
    "sysctl": "2222",
    "DNS name": True,
    "CoreDNS": (3, "300Mi"),
    "kube-proxy": True,
    "taints": {"cp1": [], "w1": ["owner"]},
    "label": "yes",
    "own static pod": True,
}
"""What `in_force` returns once the owner has made all changes."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1, with_vip=False)
    worker = operator.workers[0]
    worker.run("hostname", "W1")
    for_kubeadm(operator).build()
    # The lab installs CoreDNS after `kubeadm init`, which has therefore recorded it as disabled.
    operator.first.run("kubeadm", "init", "phase", "upload-config", "kubeadm", "--config=/root/kubeadm.yaml")
    checks.nodes_ready(operator)
    mirrors_are_current(operator)
    change_objects(operator)
    change_worker(worker)
    change_control_plane(operator)
    operator.install()
    operator.first.put(bundle.ensure(CURRENT), BUNDLE)
    return operator


def change_objects(operator: Operator) -> None:
    def patch(kind: str, name: str, body: object) -> None:
        operator.kubectl("patch", SYSTEM, kind, name, f"--patch={json.dumps(body)}")

    operator.kubectl("taint", "node", "cp1", "node-role.kubernetes.io/control-plane-")
    operator.kubectl("taint", "node", "w1", "owner=yes:PreferNoSchedule")
    operator.kubectl("label", "node", "w1", "owner=yes")
    corefile = operator.get("configmap", "coredns", SYSTEM)["data"]["Corefile"]
    hosts = "    ready\n    hosts {\n       192.0.2.7 legacy.example.org\n       fallthrough\n    }\n"
    patch("configmap", "coredns", {"data": {"Corefile": corefile.replace("    ready\n", hosts)}})
    pod = {"containers": [{"name": "coredns", "resources": {"limits": {"memory": "300Mi"}}}]}
    patch("deployment", "coredns", {"spec": {"replicas": 3, "template": {"spec": pod}}})
    proxy = yaml.safe_load(operator.get("configmap", "kube-proxy", SYSTEM)["data"]["config.conf"])
    proxy["iptables"]["syncPeriod"] = "47s"
    patch("configmap", "kube-proxy", {"data": {"config.conf": yaml.safe_dump(proxy)}})
    operator.kubectl("delete", "pods", SYSTEM, "--selector=k8s-app=kube-proxy", "--wait=false")
    checks.deploy_echo(operator)


def restart_kubelet(host: Host) -> None:
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "restart", "kubelet")


def change_worker(host: Host) -> None:
    config = yaml.safe_load(host.read("/var/lib/kubelet/config.yaml"))
    host.write(KUBELET_CONFIG, yaml.safe_dump(config | {"registryPullQPS": 7}))
    more = {"apiVersion": config["apiVersion"], "kind": config["kind"], "podPidsLimit": 4000}
    host.write("/etc/kubelet/conf.d/10-pids.conf", yaml.safe_dump(more))
    host.run("sh", "-c", "mkdir /data && ln -s /var/lib/kubelet /data/kubelet")
    host.write(DROP_IN, KUBELET)
    container = {
        "name": "own",
        "image": bundle.TEST_IMAGE,
        "command": ["/bin/sh", "-c", "exec httpd -f -p 8099 -h /tmp"],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "own"}, "spec": {"containers": [container]}}
    host.write(f"{MANIFESTS}/own.json", json.dumps(pod))
    host.run("sed", "-i", "/sandbox_image/a max_concurrent_downloads = 7", "/etc/containerd/config.toml")
    host.run("systemctl", "restart", "containerd")
    host.run("sysctl", "-w", "net.core.somaxconn=2222")
    restart_kubelet(host)


def reissue(host: Host, name: str, ca: str, subject: str, names: str) -> None:
    """Replace a serving certificate without telling kubeadm."""
    host.run(
        *("openssl", "req", "-x509", "-new", "-days", "365", "-key", f"{PKI}/{name}.key", "-subj", f"/CN={subject}"),
        *("-CA", f"{PKI}/{ca}.crt", "-CAkey", f"{PKI}/{ca}.key", "-out", "/root/new.crt"),
        *("-addext", f"subjectAltName=DNS:cp1,IP:{host.address},{names}"),
        *("-addext", "basicConstraints=critical,CA:FALSE", "-addext", "extendedKeyUsage=serverAuth,clientAuth"),
    )
    host.run("sh", "-c", f"cp /root/new.crt {PKI}/.new && mv {PKI}/.new {PKI}/{name}.crt")


def save(host: Host, pod: Any) -> None:
    host.write(f"{MANIFESTS}/.new", yaml.safe_dump(pod), 0o600)
    host.run("mv", f"{MANIFESTS}/.new", f"{MANIFESTS}/{pod['metadata']['name']}.yaml")


def change_control_plane(operator: Operator) -> None:
    host = operator.first
    host.run("sed", "-i", "$a containerLogMaxSize: 20Mi", "/var/lib/kubelet/config.yaml")
    host.run("sed", "-i", 's/ARGS="/&--hostname-override=cp1 /', "/var/lib/kubelet/kubeadm-flags.env")
    host.run("hostname", "renamed")
    restart_kubelet(host)
    service = "DNS:kubernetes,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local,IP:10.96.0.1"
    reissue(host, "apiserver", "ca", "kube-apiserver", f"{service},DNS:api.example.org")
    reissue(host, "etcd/server", "etcd/ca", "cp1", "DNS:localhost,IP:127.0.0.1,DNS:etcd.example.org")
    host.write("/etc/owner/audit.yaml", AUDIT)
    host.write("/etc/owner/encryption.yaml", ENCRYPTION)
    server, manager = (yaml.safe_load(host.read(f"{MANIFESTS}/{name}.yaml")) for name in CONTROL_PLANE[1:3])
    manager["spec"]["containers"][0]["command"].append("--terminated-pod-gc-threshold=77")
    container = server["spec"]["containers"][0]
    container["command"] += (
        *("--audit-policy-file=/etc/owner/audit.yaml", "--audit-log-path=/var/log/owner/audit.log"),
        "--encryption-provider-config=/etc/owner/encryption.yaml",
    )
    for name, path in (("owner", "/etc/owner"), ("owner-log", "/var/log/owner")):
        container["volumeMounts"].append({"name": name, "mountPath": path})
        server["spec"]["volumes"].append({"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}})
    container["env"] = [{"name": "GOGC", "value": "90"}]
    container["resources"]["limits"] = {"memory": "8Gi"}
    container["resources"]["requests"]["memory"] = "256Mi"
    container["startupProbe"]["failureThreshold"] = 60
    operator.retry("the kubelet has restarted", lambda: configz(operator, "cp1"), 60)
    host.write(ORIGINAL, operator.get("pod", "kube-scheduler-cp1", SYSTEM)["metadata"]["annotations"][HASH])
    host.run("cp", f"{MANIFESTS}/kube-scheduler.yaml", BACKUP)
    save(host, manager)
    save(host, server)


def configz(operator: Operator, node: str) -> Any:
    return json.loads(operator.kubectl("get", f"--raw=/api/v1/nodes/{node}/proxy/configz"))["kubeletconfig"]


def of_process(host: Host, name: str, file: str) -> str:
    """Return a file in /proc of the newest process that runs this binary."""
    pid = host.run("pgrep", "--newest", "--full", f"^(/[^ ]*/)?{name}( |$)").strip()
    return host.run("cat", f"/proc/{pid}/{file}")


def served(host: Host, port: int) -> str:
    client = f"-cert {PKI}/etcd/healthcheck-client.crt -key {PKI}/etcd/healthcheck-client.key"
    connect = f"openssl s_client -connect {host.address}:{port} {client} </dev/null 2>/dev/null"
    return host.run("sh", "-c", f"{connect} | openssl x509 -noout -serial -ext subjectAltName")


def in_force(operator: Operator) -> dict[str, object]:
    """Ask the processes, and not their files, for each of the owner's changes."""
    plane, worker = operator.hosts
    secret = f"owner-{plane.run('date', '+%s%N').strip()}"
    operator.kubectl("create", "secret", "generic", secret, "--from-literal=a=b")
    server = operator.get("pod", "kube-apiserver-cp1", SYSTEM)["spec"]["containers"][0]
    nodes = {node["metadata"]["name"]: node for node in operator.get("nodes")["items"]}
    dns = operator.get("deployment", "coredns", SYSTEM)
    dns_limit = dns["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    lookup = (
        "exec",
        checks.echo_pods(operator, 60)["w1"][0],
        "--",
        "/bin/sh",
        "-c",
        "nslookup legacy.example.org; true",
    )
    stored = json.loads(checks.etcdctl(operator, "get", f"/registry/secrets/default/{secret}", "--write-out=json"))
    fields = ("maxPods", "failSwapOn", "podPidsLimit", "registryPullQPS", "containerLogMaxSize")
    kubelets = {name: configz(operator, name) for name in nodes}
    return {
        "audit log": secret in plane.run("tail", "-n", "200", "/var/log/owner/audit.log"),
        "encrypted Secret": base64.b64decode(stored["kvs"][0]["value"]).startswith(b"k8s:enc:aescbc:v1:owner:"),
        "API server variable": "GOGC=90" in of_process(plane, "kube-apiserver", "environ"),
        "API server memory limit": server["resources"].get("limits", {}).get("memory"),
        "API server startup probe": server["startupProbe"]["failureThreshold"],
        "controller manager flag": "gc-threshold=77" in of_process(plane, "kube-controller-manager", "cmdline"),
        "API server name": "api.example.org" in served(plane, 6443),
        "etcd name": "etcd.example.org" in served(plane, 2379),
        "hostnames": [host.run("hostname").strip() for host in operator.hosts],
        **{f"kubelet of {name}": tuple(map(config.get, fields)) for name, config in kubelets.items()},
        "kubelet limit": bool(re.search(r"msgqueue size +400000 ", of_process(worker, "kubelet", "limits"))),
        "containerd": "max_concurrent_downloads = 7" in worker.run("containerd", "config", "dump"),
        "sysctl": worker.run("sysctl", "-n", "net.core.somaxconn").strip(),
        "DNS name": "192.0.2.7" in operator.kubectl(*lookup),
        "CoreDNS": (dns["status"].get("readyReplicas"), dns_limit),
        "kube-proxy": '"47s"' in worker.run("curl", "-sS", "--noproxy", "*", "http://127.0.0.1:10249/configz"),
        "taints": {name: [taint["key"] for taint in node["spec"].get("taints", ())] for name, node in nodes.items()},
        "label": nodes["w1"]["metadata"]["labels"].get("owner"),
        "own static pod": checks.condition(operator.get("pod", "own-w1"), "Ready"),
    }


def all_in_force(operator: Operator, timeout: float) -> None:
    def same() -> bool:
        found = in_force(operator)
        if other := {name: found.get(name) for name in CHANGES if found.get(name) != CHANGES[name]}:
            raise LabError(f"not as the owner set it: {other}")
        return True

    operator.retry("all of the owner's changes are in force", same, timeout)


def pids(host: Host, names: str) -> set[str]:
    return {*host.run("pgrep", "-l", f"^({names})$").splitlines()}


def state(host: Host) -> tuple[object, ...]:
    """Return what a refusal must not change. The scheduler and the controller manager exit if they lose their lease."""
    directories = ("/etc/kubernetes", "/etc/containerd", "/usr/local/bin", "/var/lib/kubelet/config.yaml")
    files = host.run("find", *directories, "-printf", "%p %C@\n")
    names = ("etcd", "kube-apiserver", "kube-proxy", "kubelet", "containerd")
    # The oldest, because the agent runs `containerd config dump` to read the settings.
    running = [host.run("pgrep", "--oldest", "--exact", name, check=False) for name in names]
    return running, files, host.run("systemctl", "cat", "kubelet")


def refusal(operator: Operator) -> str:
    """Try to adopt the cluster, and return the output. That must fail and change nothing."""
    before = each(state, operator.hosts)
    code, output = operator.first.run_coded(*ADOPT, "--yes", check=False, timeout=200)
    print(output)
    assert (code != 0, each(state, operator.hosts)) == (True, before)
    return output


def mirrors_are_current(operator: Operator) -> None:
    """Wait until each mirror pod shows the running pod. A pod's cgroup is named after its UID."""

    def current() -> bool:
        pods = operator.get("pods", SYSTEM, "--selector=tier=control-plane")["items"]
        uids = {pod["metadata"]["labels"]["component"]: pod["metadata"]["annotations"][HASH] for pod in pods}
        return all(uids.get(name, "none") in of_process(operator.first, name, "cgroup") for name in CONTROL_PLANE)

    operator.retry("the mirror pods show the running pods", current, 180)


def test_changes_are_in_force_with_kubeadm(operator: Operator) -> None:
    all_in_force(operator, 300)
    mirrors_are_current(operator)


def test_other_root_directory_is_refused(operator: Operator) -> None:
    worker, before = operator.workers[0], each(state, operator.hosts)
    with BackgroundCommand(operator.first, *ADOPT, "--yes") as adopt:
        worker.run(*adopt.wait_for(rf"w1: ({JOIN.pattern})", 120)[1].split(), check=False, timeout=120)
        code, output = adopt.wait(120)
    assert (code != 0, ROOT_DIR.strip() in output) == (True, True), output
    assert each(state, operator.hosts) == before
    worker.write(DROP_IN, KUBELET.replace(ROOT_DIR, ""))
    restart_kubelet(worker)


def test_unit_setting_and_second_manifest_are_refused(operator: Operator) -> None:
    plane, worker = operator.hosts
    output = refusal(operator)
    assert all(word in output for word in ("[KubeletUnit]", "LimitMSGQUEUE", "[DuplicateManifest]", BACKUP))
    worker.write("/etc/systemd/system/kubelet.service.d/20-local.conf", f"[Service]\n{LIMIT}")
    plane.run("rm", BACKUP)
    uid = plane.read(ORIGINAL)
    operator.retry("the original scheduler runs", lambda: uid in of_process(plane, "kube-scheduler", "cgroup"), 120)
    mirrors_are_current(operator)


def test_edit_after_the_plan_is_refused_until_it_is_in_force(operator: Operator) -> None:
    worker = operator.workers[0]
    operator.kfctl(*ADOPT[1:], timeout=200)
    worker.run("sed", "-i", "$a containerLogMaxFiles: 9", KUBELET_CONFIG)
    output = refusal(operator)
    assert ("[NotInForce]" in output, KUBELET_CONFIG in output) == (True, True)
    restart_kubelet(worker)


def test_adoption_keeps_every_change(operator: Operator) -> None:
    own = operator.workers[0].run("pgrep", "-f", "^httpd -f -p 8099")
    operator.kfctl("adopt", "--yes", timeout=400)
    all_in_force(operator, 120)
    assert "--config=/var/lib/kubelet/config.yaml" in of_process(operator.workers[0], "kubelet", "cmdline")
    assert configz(operator, "w1")["containerLogMaxFiles"] == 9
    assert operator.workers[0].run("pgrep", "-f", "^httpd -f -p 8099") == own
    checks.nothing_to_change(operator)


def test_changes_survive_when_kubefort_rewrites_everything(operator: Operator) -> None:
    plane, names = operator.first, "etcd|kube-.*"
    before, certificates = pids(plane, names), {served(plane, port) for port in (6443, 2379)}
    time.sleep(SKEW.total_seconds() + 1)  # the adoption has issued these, and a renewal keeps what is newer than this
    operator.kfctl("certs", "renew", timeout=300)
    for name in CONTROL_PLANE:
        operator.kfctl("restart", name, timeout=300)
    proxy = yaml.safe_load(operator.kfctl("config", "view"))["kubeProxy"]
    operator.change({"kubeProxy": proxy | {"configSyncPeriod": "14m"}}, timeout=300)  # also applies CoreDNS
    mirrors_are_current(operator)
    all_in_force(operator, 120)
    assert not before & pids(plane, names)
    assert not certificates & {served(plane, port) for port in (6443, 2379)}
    assert [name for name in CONTROL_PLANE if "kubefort.io/" not in plane.read(f"{MANIFESTS}/{name}.yaml")] == []
    checks.pod_network_works(operator)


def test_doctor_names_a_second_manifest(operator: Operator) -> None:
    operator.first.run("cp", f"{MANIFESTS}/kube-scheduler.yaml", BACKUP)
    operator.retry("doctor names the file", lambda: BACKUP in operator.first.run("kfctl", "doctor", check=False), 60)
