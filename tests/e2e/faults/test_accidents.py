"""Ordinary accidents that break applications. Each is repaired within two minutes, or is named by `kfctl doctor`.

The accidents were chosen without reading the checks. They share one cluster, and the full disk must remain the last.
"""

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from ipaddress import IPv4Network
from typing import Any
from uuid import uuid4

import pytest

from tests.lab import Lab, LabError, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, database
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(600)
LIMIT = 120
SYSTEM, IMAGE = "--namespace=kube-system", f"--image={bundle.TEST_IMAGE}"
DNS_PODS = ("pods", SYSTEM, "--selector=k8s-app=kube-dns")
PROXY_PODS = ("pods", SYSTEM, "--selector=k8s-app=kube-proxy")
ON_W1 = "--field-selector=spec.nodeName=w1"
LEASES, FOREIGN_CNI = "/var/lib/cni/networks/kubefort", "/etc/cni/net.d/05-cilium.conflist"
RUNC = "find /usr/bin /usr/sbin /usr/local /opt -name runc -type f"
BINDING, SHOP, WEBHOOK, METRICS = "kubeadm:node-proxier", "shop-front", "policy-engine", "v1beta1.metrics.k8s.io"
GONE = {"namespace": "default", "name": "uninstalled"}
TAINT = {"key": "team", "value": "shop", "effect": "PreferNoSchedule"}

Action = Callable[[Operator], object]


@dataclass(frozen=True)
class Accident:
    """One row of the table.

    Attributes:
        works: Tries once what the accident breaks. A LabError counts as false.
        names: An error finding must contain one of these.
        undo: Safe to repeat, also after a repair.
        must_repair: A finding is not enough. `works` must be false as soon as `harm` returns, until the repair.
        setting: Provides what the row needs besides the cluster.
        fix: Follows the advice of a finding. Without it, the advice is to correct what an error names: `undo`.
    """

    name: str
    harm: Action
    works: Callable[[Operator], bool]
    names: tuple[str, ...]
    undo: Action
    must_repair: bool = False
    setting: Callable[[Operator], AbstractContextManager[object]] = nullcontext
    fix: Callable[[Operator, Any], None] | None = None


def doctor(operator: Operator, severity: str = "error") -> list[Any]:
    output = operator.first.run_coded("kfctl", "doctor", "-o", "json", check=False, timeout=90)[1]
    try:
        found = json.JSONDecoder().raw_decode(output.lstrip())[0]  # stderr follows if the exit code is not 0
    except ValueError:
        raise LabError(f"kfctl doctor printed no JSON: {output}") from None
    return [each for each in found if each["severity"] == severity]


def sh(operator: Operator, script: str) -> str:
    """Run a script on w1."""
    return operator.workers[0].run("sh", "-ec", script)


def patch(operator: Operator, change: Any, *resource: str) -> None:
    operator.kubectl("patch", *resource, "--type=merge", f"--patch={json.dumps(change)}")


def pod_range(operator: Operator, node: str) -> IPv4Network:
    return IPv4Network(operator.get("node", node)["spec"]["podCIDR"])


def save(operator: Operator, kind: str, name: str) -> None:
    found = operator.get(kind, name, SYSTEM)
    found.pop("status", None)
    kept = {key: value for key, value in found["metadata"].items() if key in ("name", "labels", "annotations")}
    operator.first.write(f"/root/saved/{name}", json.dumps(found | {"metadata": kept}))


def restore(operator: Operator, kind: str, name: str) -> None:
    if not operator.kubectl("get", kind, name, SYSTEM, "--ignore-not-found", "--output=name").strip():
        operator.kubectl("create", SYSTEM, f"--filename=/root/saved/{name}")


def delete(operator: Operator, *resource: str) -> None:
    operator.kubectl("delete", *resource, "--ignore-not-found", "--now")


def wait_gone(operator: Operator, *pods: str) -> None:
    operator.retry("the pods are gone", lambda: not operator.get(*pods)["items"], 60)


# What an application does


def echo_pod(operator: Operator, node: str) -> Any:
    running = f"--field-selector=spec.nodeName={node},status.phase=Running"
    for pod in operator.get("pods", "--selector=app=echo", running)["items"]:
        return pod
    raise LabError(f"no echo pod runs on {node}")


def in_pod(operator: Operator, script: str) -> str:
    """Run a script in the echo pod on w1."""
    return operator.kubectl("exec", echo_pod(operator, "w1")["metadata"]["name"], "--", "sh", "-c", script, timeout=5)


def reaches_pod(operator: Operator, size: int = 1) -> bool:
    address = echo_pod(operator, "w2")["status"]["podIP"]
    return in_pod(operator, f"wget -qO- -T 2 --header 'Cookie: {'x' * size}' http://{address}:8080/").strip() == "w2"


def resolves(operator: Operator) -> bool:
    operator.get("service", "kube-dns", SYSTEM)  # kube-proxy's rules outlive the Service for a moment
    address: str = operator.get("service", checks.ECHO)["spec"]["clusterIP"]
    return address in in_pod(operator, f"nslookup {checks.ECHO}.default.svc.cluster.local")


def start_pod(operator: Operator, name: str, **more: Any) -> None:
    container = {"name": name, "image": bundle.TEST_IMAGE, "command": ["httpd", "-f", "-p", "8080"], **more}
    spec = {"nodeName": "w1", "containers": [container]}
    database.apply(operator, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})


def pod_starts(operator: Operator) -> bool:
    name = f"new-{uuid4().hex[:8]}"
    start_pod(operator, name)
    try:
        return bool(operator.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=5s"))
    finally:
        delete(operator, "pod", name, "--wait=false")


def new_service_answers(operator: Operator) -> bool:
    name = f"new-{uuid4().hex[:8]}"
    expose = ("expose", "service", checks.ECHO, f"--name={name}", "--port=80", "--target-port=8080")
    address = operator.kubectl(*expose, "--output=jsonpath={.spec.clusterIP}").strip()
    request = rf"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 1 {address} 80 | grep '200 OK'"
    try:
        return "200 OK" in in_pod(operator, f"for i in 1 2 3; do sleep 0.4; {request} && break; done")
    finally:
        delete(operator, "service", name)


def namespace_can_be_deleted(operator: Operator) -> bool:
    name = f"new-{uuid4().hex[:8]}"
    operator.kubectl("create", "namespace", name)
    return bool(operator.kubectl("delete", "namespace", name, "--timeout=15s"))


def host_port_answers(operator: Operator) -> bool:
    url = f"http://{operator.workers[0].address}:18080/"
    return operator.first.run_coded("curl", "--silent", "--max-time", "2", url, check=False)[0] == 0


def node_is_whole(operator: Operator) -> bool:
    node, before = operator.get("node", "w2"), json.loads(operator.first.read("/root/saved/w2"))
    return (
        before["metadata"]["labels"].items() <= node["metadata"].get("labels", {}).items()
        and TAINT in node["spec"].get("taints", ())
        and all(node["spec"].get(key) == before["spec"][key] for key in ("unschedulable", "podCIDR"))
        and checks.condition(node, "Ready")
        and reaches_pod(operator)
    )


# How to cause and undo the accidents


def restore_bridge_address(operator: Operator) -> None:
    pods = pod_range(operator, "w1")
    sh(operator, f"ip address replace {pods[1]}/{pods.prefixlen} dev cni0")


def start_shop(operator: Operator) -> None:
    if not host_port_answers(operator):
        delete(operator, "pod", SHOP)
        start_pod(operator, SHOP, ports=[{"containerPort": 8080, "hostPort": 18080}])


@contextmanager
def shop(operator: Operator) -> Iterator[None]:
    start_shop(operator)
    try:
        yield
    finally:
        delete(operator, "pod", SHOP)


def scale_dns_to_zero(operator: Operator) -> None:
    save(operator, "deployment", "coredns")
    patch(operator, {"spec": {"replicas": 0}}, "deployment", "coredns", SYSTEM)
    wait_gone(operator, *DNS_PODS)


def scale_dns_back(operator: Operator) -> None:
    replicas = json.loads(operator.first.read("/root/saved/coredns"))["spec"]["replicas"]
    patch(operator, {"spec": {"replicas": replicas}}, "deployment", "coredns", SYSTEM)


@contextmanager
def marked_node(operator: Operator) -> Iterator[None]:
    marks = {"metadata": {"labels": {"team": "shop"}}, "spec": {"taints": [TAINT], "unschedulable": True}}
    patch(operator, marks, "node", "w2")
    try:
        save(operator, "node", "w2")
        assert not doctor(operator), "a cordon is not an error"
        yield
    finally:
        patch(operator, {"spec": {"taints": None, "unschedulable": None}}, "node", "w2")


def restore_node(operator: Operator) -> None:
    restore(operator, "node", "w2")
    before = json.loads(operator.first.read("/root/saved/w2"))
    patch(operator, {"metadata": {"labels": before["metadata"]["labels"]}, "spec": before["spec"]}, "node", "w2")


def connect_vpn(operator: Operator) -> None:
    routes = "; ".join(f"ip route add {half} dev vpn0" for half in pod_range(operator, "w2").subnets())
    sh(operator, f"ip link add vpn0 type bridge; ip link set vpn0 up; {routes}")


def filter_forwarding(operator: Operator, rule: str) -> None:
    chain = f"chain transit {{ type filter hook forward priority 0; {rule}; }}"
    sh(operator, f"nft 'table inet site {{ {chain}; }}'")


def remove_filter(operator: Operator) -> None:
    sh(operator, "nft add table inet site; nft delete table inet site")


def leave_cni_config(operator: Operator) -> None:
    config = {"cniVersion": "0.3.1", "name": "cilium", "plugins": [{"type": "cilium-cni"}]}
    sh(operator, f"echo '{json.dumps(config)}' >{FOREIGN_CNI}")


def leak_addresses(operator: Operator) -> None:
    def settled() -> bool:
        pods = operator.get("pods", "--all-namespaces", ON_W1)["items"]
        return not any("deletionTimestamp" in pod["metadata"] for pod in pods)

    operator.retry("no pod is about to release an address", settled, 60)
    addresses = " ".join(map(str, list(pod_range(operator, "w1").hosts())[1:]))
    lease = r"n=$((n+1)); [ -e $a ] || printf 'dead%060d\r\neth0' $n >$a"
    sh(operator, f"cd {LEASES}; n=0; for a in {addresses}; do {lease}; done")


def with_resolv_conf(operator: Operator, script: str) -> None:
    config = json.loads(operator.kubectl("get", "--raw=/api/v1/nodes/w1/proxy/configz"))["kubeletconfig"]
    sh(operator, f"file={config['resolvConf']}; {script}")


def edit_corefile(operator: Operator, old: str, new: str) -> None:
    text = operator.get("configmap", "coredns", SYSTEM)["data"]["Corefile"]
    assert old in text or new in text, text
    if old in text:
        patch(operator, {"data": {"Corefile": text.replace(old, new)}}, "configmap", "coredns", SYSTEM)
        delete(operator, *DNS_PODS)


def select_proxy_nodes(operator: Operator, label: str | None) -> None:
    selector = {"nodeSelector": {"kube-proxy": label}}
    patch(operator, {"spec": {"template": {"spec": selector}}}, "daemonset", "kube-proxy", SYSTEM)
    if label:
        wait_gone(operator, *PROXY_PODS)


def delete_binding(operator: Operator) -> None:
    delete(operator, "clusterrolebinding", BINDING)
    delete(operator, *PROXY_PODS, ON_W1)  # open watches are not authorized again


def restore_binding(operator: Operator) -> None:
    restore(operator, "clusterrolebinding", BINDING)
    delete(operator, *PROXY_PODS, ON_W1)


def leave_webhook(operator: Operator) -> None:
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
    hook = {"name": f"{WEBHOOK}.example.com", "clientConfig": {"service": GONE}, "rules": [rule]}
    policy = {"failurePolicy": "Fail", "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration"}
    database.apply(operator, {**kind, "metadata": {"name": WEBHOOK}, "webhooks": [{**hook, **policy}]})


def leave_api_service(operator: Operator) -> None:
    api = {"group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100}
    spec = {**api, "service": GONE, "insecureSkipTLSVerify": True}
    kind = {"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService"}
    database.apply(operator, {**kind, "metadata": {"name": METRICS}, "spec": spec})


def fill_disk(operator: Operator) -> None:
    """Fill the disk to 82 % and expect a warning. Then fill it to 87 %, where the kubelet evicts."""
    host = operator.workers[0]
    blocks, block_size = map(int, host.run("stat", "--file-system", "--format=%b %S", "/var").split())

    def fill(percent: int) -> None:
        host.free_disk("/var")
        host.fill_disk("/var", leave_mib=blocks * block_size * (100 - percent) // 100 // 2**20)

    def warned() -> bool:
        warnings = map(json.dumps, doctor(operator, "warning"))
        return any("w1" in each and re.search("disk|file system", each, re.IGNORECASE) for each in warnings)

    fill(82)
    operator.retry("a warning about the disk of w1", warned, 90)
    assert not checks.condition(operator.get("node", "w1"), "DiskPressure"), "the warning came too late"
    fill(87)
    operator.retry("DiskPressure", lambda: checks.condition(operator.get("node", "w1"), "DiskPressure"), 90)


def free_disk(operator: Operator) -> None:
    """The kubelet keeps DiskPressure for five minutes unless it is restarted."""
    operator.workers[0].free_disk("/var")
    if checks.condition(operator.get("node", "w1"), "DiskPressure"):
        sh(operator, "systemctl restart kubelet")
        import_test_image(operator)


def import_test_image(operator: Operator) -> None:
    """Under pressure, the kubelet deletes unused images."""
    operator.workers[0].put(bundle.ensure(CURRENT) / "images/busybox.tar", "/root/busybox.tar")
    sh(operator, "ctr -n k8s.io images import /root/busybox.tar")


# How to follow the advice


def run_fix(*beginnings: str) -> Callable[[Operator, Any], None]:
    """Return a fix that runs those commands of the finding that begin like this."""

    def fix(operator: Operator, finding: Any) -> None:
        for beginning in beginnings:
            (line,) = (each for each in commands(finding) if each.startswith(beginning))
            operator.first.run("sh", "-c", line, env={"KUBECONFIG": ADMIN}, timeout=120)

    return fix


def run_suggestion(operator: Operator, finding: Any) -> None:
    (command,) = re.findall(r'on w1, .*the host suggests: "(.*)";', finding["detail"])
    sh(operator, command)


def free_disk_and_restart(operator: Operator, finding: Any) -> None:
    operator.workers[0].free_disk("/var")
    run_fix("kfctl restart kubelet")(operator, finding)
    import_test_image(operator)


KUBECTL = "kubectl -n kube-system"
ACCIDENTS = (
    Accident(
        "cni0 flushed",
        lambda o: sh(o, "ip address flush dev cni0"),
        reaches_pod,
        ("w1",),
        restore_bridge_address,
        must_repair=True,
    ),
    Accident(
        "kube-dns deleted",
        lambda o: delete(o, "service", "kube-dns", SYSTEM),
        resolves,
        ("kube-dns",),
        lambda o: restore(o, "service", "kube-dns"),
        must_repair=True,
    ),
    Accident(
        "CoreDNS scaled to 0",
        scale_dns_to_zero,
        resolves,
        ("replica",),
        scale_dns_back,
        fix=run_fix(f"{KUBECTL} scale"),
    ),
    # A policy engine was uninstalled, and its webhook still fails closed.
    Accident(
        "webhook left behind",
        leave_webhook,
        lambda o: bool(o.kubectl("run", "admitted", IMAGE, "--dry-run=server", timeout=5)),
        (WEBHOOK,),
        lambda o: delete(o, "validatingwebhookconfiguration", WEBHOOK),
        fix=run_fix("kubectl delete"),
    ),
    # metrics-server is gone and its APIService is not: discovery fails, and namespaces stay Terminating.
    Accident(
        "APIService left behind",
        leave_api_service,
        namespace_can_be_deleted,
        ("metrics.k8s.io",),
        lambda o: delete(o, "apiservice", METRICS),
        fix=run_fix("kubectl delete"),
    ),
    # A VPN client pushes routes that overlap the pod network and are more specific.
    Accident(
        "VPN routes",
        connect_vpn,
        reaches_pod,
        ("w1",),
        lambda o: sh(o, "ip link delete vpn0 || true"),
        fix=run_suggestion,
    ),
    # A hardening role loads a firewall that is meant for a host that does not route.
    Accident(
        "forwarding dropped",
        lambda o: filter_forwarding(o, "policy drop"),
        reaches_pod,
        ("w1",),
        remove_filter,
        fix=run_suggestion,
    ),
    # The path's MTU is lower than the pods' and no ICMP says so: connections open, and large requests hang.
    Accident(
        "MTU black hole",
        lambda o: filter_forwarding(o, "meta length gt 1400 drop"),
        lambda o: reaches_pod(o, size=3000),
        ("w1",),
        remove_filter,
        fix=run_suggestion,
    ),
    # Another pod network was tried and removed, and its configuration sorts first.
    Accident("CNI config left behind", leave_cni_config, pod_starts, ("w1",), lambda o: sh(o, f"rm -f {FOREIGN_CNI}")),
    # host-local keeps the leases of sandboxes that are gone: "no IP addresses available in range set".
    Accident(
        "pod addresses leaked",
        leak_addresses,
        pod_starts,
        ("w1",),
        lambda o: sh(o, f"grep -rl ^dead00000000 {LEASES} | xargs -r rm -f"),
    ),
    # systemd-resolved was disabled, and the kubelet's resolv.conf is a link to a file that it used to write.
    Accident(
        "resolv.conf dangles",
        lambda o: with_resolv_conf(o, "cp $file /root/resolv.conf; ln -sf /run/systemd/resolve/resolv.conf $file"),
        pod_starts,
        ("w1",),
        lambda o: with_resolv_conf(o, "[ -e $file ] || cp --remove-destination /root/resolv.conf $file"),
        must_repair=True,
    ),
    # runc was replaced by hand after a CVE, without chmod +x. containerd still answers.
    Accident(
        "runc not executable",
        lambda o: sh(o, f"{RUNC} | xargs chmod a-x"),
        pod_starts,
        ("w1",),
        lambda o: sh(o, f"{RUNC} | xargs chmod a+x"),
    ),
    # A Corefile was copied from a cluster with another domain. CoreDNS is Ready.
    Accident(
        "Corefile with another domain",
        lambda o: edit_corefile(o, "cluster.local", "cluster.example"),
        resolves,
        ("coredns", "Corefile"),
        lambda o: edit_corefile(o, "cluster.example", "cluster.local"),
        fix=run_fix(f"{KUBECTL} delete configmap coredns"),
    ),
    # kube-proxy was turned off for a replacement that never came. Old Services keep their rules.
    Accident(
        "kube-proxy selects no node",
        lambda o: select_proxy_nodes(o, "enabled"),
        new_service_answers,
        ("kube-proxy",),
        lambda o: select_proxy_nodes(o, None),
        fix=run_fix(f"{KUBECTL} delete daemonset"),
    ),
    # An RBAC cleanup removes kube-proxy's binding, which shows at its next restart.
    Accident(
        "kube-proxy unauthorized",
        delete_binding,
        new_service_answers,
        (BINDING,),
        restore_binding,
        fix=run_fix("kfctl config view"),
    ),
    Accident(
        "ruleset flushed under a hostPort",
        lambda o: sh(o, "nft flush ruleset"),
        host_port_answers,
        (SHOP,),
        start_shop,
        setting=shop,
    ),
    Accident(
        "Node deleted",
        lambda o: delete(o, "node", "w2"),
        node_is_whole,
        ("w2",),
        restore_node,
        must_repair=True,
        setting=marked_node,
    ),
    Accident("disk nearly full", fill_disk, pod_starts, ("w1",), free_disk, fix=free_disk_and_restart),
)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 2)
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
    save(operator, "service", "kube-dns")
    save(operator, "clusterrolebinding", BINDING)
    wait_healthy(operator, resolves)
    return operator


def holds(operator: Operator, works: Callable[[Operator], bool]) -> bool:
    try:
        return works(operator)
    except LabError:
        return False


def wait_healthy(operator: Operator, works: Callable[[Operator], bool]) -> None:
    def healthy() -> bool:
        if not works(operator):
            return False
        if errors := doctor(operator):
            raise LabError(json.dumps(errors, indent=1))
        return True

    operator.retry("applications work and doctor finds no error", healthy, LIMIT)


def observe(operator: Operator, row: Accident) -> Any:
    """Wait for the outcome of the harm. Return the finding that names it, or None if it was repaired."""
    start, outcome = time.monotonic(), "MISSED"
    errors: list[Any] = []
    try:
        if row.must_repair:
            # Without doctor, because any new pod would give cni0 its address back.
            operator.retry("the repair", lambda: row.works(operator), LIMIT)
        else:
            outcome = "HARMLESS"
            operator.retry("the accident breaks something", lambda: not holds(operator, row.works), 20)
            outcome = "MISSED"
        while True:
            errors = doctor(operator)
            named = [each for each in errors if any(name in json.dumps(each) for name in row.names)]
            if named and not row.must_repair:
                outcome = "named"
                return named[0]
            if not errors and holds(operator, row.works):
                outcome = "repaired"
                return None
            assert time.monotonic() - start < LIMIT, f"neither repaired nor named by one of {row.names}"
    finally:
        print(f"\n{row.name}: {outcome} after {time.monotonic() - start:.0f} s\n{json.dumps(errors, indent=1)}")


@pytest.mark.parametrize("row", ACCIDENTS, ids=lambda row: row.name)
def test_accident_is_repaired_or_named(operator: Operator, row: Accident) -> None:
    checks.pod_network_works(operator, LIMIT)
    with row.setting(operator):
        operator.retry("applications work before the accident", lambda: row.works(operator), 60)
        try:
            row.harm(operator)
            finding = observe(operator, row)
            if finding and row.fix:
                row.fix(operator, finding)
                wait_healthy(operator, row.works)
        finally:
            row.undo(operator)
            wait_healthy(operator, row.works)
