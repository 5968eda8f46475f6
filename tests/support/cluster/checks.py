"""Health checks for a lab cluster. A check that fails raises LabError and says what it was waiting for."""

import json
import re
from typing import Any

from tests.lab import Host, bundle, each
from tests.lab.shell import LabError
from tests.support.cluster.operator import Operator

ECHO = "echo"


def condition(resource: Any, kind: str) -> bool:
    """Return whether the object's status condition of this type is True."""
    return any(c["type"] == kind and c["status"] == "True" for c in resource["status"].get("conditions", []))


def nodes_ready(operator: Operator, timeout: float = 180.0) -> None:
    """Wait until the nodes are exactly the lab's hosts and all are Ready."""
    expected = {host.name for host in operator.hosts}

    def ready() -> bool:
        found = {n["metadata"]["name"]: condition(n, "Ready") for n in operator.get("nodes")["items"]}
        return set(found) == expected and all(found.values())

    operator.retry(f"nodes {', '.join(sorted(expected))} Ready", ready, timeout)


def etcdctl(operator: Operator, *arguments: str) -> str:
    """Run etcdctl with the health check certificate on the first control-plane host that is powered on."""
    pki = "/etc/kubernetes/pki/etcd"
    host = next(host for host in operator.control_planes if host.powered)
    return host.run(
        "etcdctl",
        f"--endpoints=https://{'[::1]' if ':' in host.address else '127.0.0.1'}:2379",
        f"--cacert={pki}/ca.crt",
        f"--cert={pki}/healthcheck-client.crt",
        f"--key={pki}/healthcheck-client.key",
        *arguments,
        env={"ETCDCTL_API": "3"},
    )


def lead_etcd(operator: Operator, host: Host) -> None:
    """Make this host's member the leader of etcd."""
    members = json.loads(etcdctl(operator, "member", "list", "-w", "json"))["members"]
    (wanted,) = (member["ID"] for member in members if member["name"] == host.name)
    endpoints = ",".join(member["clientURLs"][0] for member in members)
    etcdctl(operator, f"--endpoints={endpoints}", "move-leader", f"{wanted:x}")


def kubelets(operator: Operator) -> set[str]:
    """Return the kubelet versions, and assert that no node is cordoned."""
    nodes = operator.get("nodes")["items"]
    assert not any(node["spec"].get("unschedulable") for node in nodes)
    return {node["status"]["nodeInfo"]["kubeletVersion"] for node in nodes}


def etcd_minors(operator: Operator) -> set[str]:
    """Return the minor versions that the etcd members report, such as "3.6"."""
    output = (host.run("curl", "-s", "http://127.0.0.1:2381/metrics") for host in operator.control_planes)
    return {re.findall(r'etcd_server_version{server_version="(\d+\.\d+)', each)[0] for each in output}


def etcd_healthy(operator: Operator, timeout: float = 90.0) -> None:
    """Wait until each control-plane host has one healthy voting etcd member."""
    expected = {host.name for host in operator.control_planes}

    def all_healthy() -> bool:
        members = json.loads(etcdctl(operator, "member", "list", "-w", "json"))["members"]
        voting = {member["name"] for member in members if not member.get("isLearner")}
        health = json.loads(etcdctl(operator, "endpoint", "health", "--cluster", "-w", "json"))
        return voting == expected and len(health) == len(expected) and all(one["health"] for one in health)

    operator.retry(f"etcd members {', '.join(sorted(expected))} healthy", all_healthy, timeout)


def api_servers_ready(operator: Operator, timeout: float = 90.0) -> None:
    """Wait until the API server of each control-plane host answers /readyz."""
    for host in operator.control_planes:
        address = f"[{host.address}]" if ":" in host.address else host.address
        arguments = ("--kubeconfig=/etc/kubernetes/admin.conf", f"--server=https://{address}:6443")

        def ready(host: Any = host, arguments: tuple[str, ...] = arguments) -> bool:
            output: str = host.run("kubectl", *arguments, "get", "--raw=/readyz")
            return output.strip() == "ok"

        operator.retry(f"API server of {host.name} ready", ready, timeout)


def was_replaced(pod: Any) -> bool:
    """A ReplicaSet replaces the pods that a graceful node shutdown has stopped, and does not delete them."""
    owners = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", ())}
    return "ReplicaSet" in owners and pod["status"].get("phase") in ("Succeeded", "Failed")


def system_pods_ready(operator: Operator, timeout: float = 400.0) -> None:
    """Wait until all kube-system pods are Ready and each host runs kube-proxy. Kubelet backs off for up to 5 min."""

    def ready() -> bool:
        pods = [pod for pod in operator.get("pods", "--namespace=kube-system")["items"] if not was_replaced(pod)]
        proxies = {pod["spec"].get("nodeName") for pod in pods if pod["metadata"]["name"].startswith("kube-proxy-")}
        if not_ready := [pod["metadata"]["name"] for pod in pods if not condition(pod, "Ready")]:
            raise LabError(f"not Ready: {', '.join(not_ready)}")
        # Hosts without a kube-proxy pod run it as a systemd unit or in Docker.
        return all(host.name in proxies or host.run("pgrep", "-x", "kube-proxy") for host in operator.hosts)

    operator.retry("all pods of kube-system Ready", ready, timeout)


def echo_manifest(image: str) -> bytes:
    """Return a DaemonSet that serves the node name on every node, including control planes, and its Service."""
    serve = 'mkdir -p /tmp/www && echo "$NODE" > /tmp/www/index.html && exec httpd -f -p 8080 -h /tmp/www'
    container = {
        "name": ECHO,
        "image": image,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-c", serve],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1},
    }
    labels = {"app": ECHO}
    pod = {"terminationGracePeriodSeconds": 1, "tolerations": [{"operator": "Exists"}], "containers": [container]}
    items = [
        {
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": {"name": ECHO, "namespace": "default"},
            "spec": {
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        },
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": ECHO, "namespace": "default"},
            "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]},
        },
    ]
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items}).encode()


def deploy_echo(operator: Operator) -> None:
    """Deploy the pods that `pod_network_works` connects to."""
    operator.kubectl("apply", "-f", "-", stdin=echo_manifest(bundle.TEST_IMAGE))


def _echo_pods(operator: Operator) -> dict[str, tuple[str, str]]:
    """Return the Ready echo pods. The API reports a dead host's pods unchanged until its kubelet is back."""
    return {
        pod["spec"]["nodeName"]: (pod["metadata"]["name"], pod["status"]["podIP"])
        for pod in operator.get("pods", "--selector=app=echo")["items"]
        if condition(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]
    }


def echo_pods(operator: Operator, timeout: float = 180.0) -> dict[str, tuple[str, str]]:
    """Wait for a Ready echo pod on each node, and return node name → (pod name, pod IP)."""
    nodes, found = {host.name for host in operator.hosts}, dict[str, tuple[str, str]]()

    def all_ready() -> bool:
        found.clear()
        found.update(_echo_pods(operator))
        return set(found) == nodes

    operator.retry("an echo pod Ready on every node", all_ready, timeout)
    return found


def get(address: str, port: int) -> str:
    """Return a shell command that prints http://address:port/. Statically linked wget crashes on bookworm."""
    return f"printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 3 {address} {port} | tail -n 1"


def pod_network_works(operator: Operator, timeout: float = 180.0) -> None:
    """Check that a pod on each node reaches every pod IP and the Service IP, and resolves the Service name."""
    nodes = echo_pods(operator)
    service = operator.get("service", ECHO)["spec"]["clusterIP"]

    def connects(node: str) -> bool:
        """Use a single exec, because each one starts a kubectl and a runc process."""
        pod = nodes[node][0]
        requests = [*(get(address, 8080) for _, address in nodes.values()), get(service, 80)]
        lookup = f"nslookup {ECHO}.default.svc.cluster.local"
        script = "; ".join([*(f'echo "$({one})"' for one in requests), lookup])
        output = operator.kubectl("exec", pod, "--", "/bin/sh", "-c", script).splitlines()
        pods, (served, *resolved) = output[: len(nodes)], output[len(nodes) :] or [""]
        if pods != [*nodes] or served not in nodes or service not in "".join(resolved):
            raise LabError(f"the pod on {node} got {pods} from pods, {served!r} from the Service, {resolved} from DNS")
        return True

    def all_connect() -> bool:
        nodes.update(_echo_pods(operator))  # a pod has a new IP after a power cut
        return all(each(lambda host: connects(host.name), operator.hosts))

    operator.retry("a pod on each node reaches every pod, the Service and DNS", all_connect, timeout)


def vip_holders(operator: Operator, address: str = "") -> list[str]:
    """Return the hosts that hold the virtual IP, or `address`. A former holder that drains has it on lo."""
    holders = []
    for host in operator.control_planes:
        if host.powered:
            shown = json.loads(host.run("ip", "-j", "address", "show") or "[]")
            found = [a.get("local") for link in shown if link["ifname"] != "lo" for a in link.get("addr_info", [])]
            if (address or operator.vip) in found:
                holders.append(host.name)
    return holders


def one_holder(operator: Operator, timeout: float = 60.0, address: str = "") -> str:
    """Wait until exactly one host holds the virtual IP, or `address`, and return its name."""
    holders: list[str] = []

    def one() -> bool:
        holders[:] = vip_holders(operator, address)
        return len(holders) == 1

    operator.retry(f"one holder of {address or operator.vip}", one, timeout)
    return holders[0]


def nothing_to_change(operator: Operator, timeout: float = 60.0) -> None:
    """Wait until `kfctl plan` exits with 0 (no changes) rather than 3 (changes pending)."""

    def nothing() -> bool:
        code, output = operator.first.run_coded("kfctl", "plan", check=False)
        if code != 0:
            raise LabError(f"kfctl plan: exit code {code}: {output}")
        return True

    operator.retry("kfctl plan has nothing to change", nothing, timeout)


def view_changes_nothing(operator: Operator) -> str:
    """Check that the output of `kfctl config view` is valid and matches the cluster, and return it."""
    path, text = "/root/view/cluster.yaml", operator.first.run("kfctl", "config", "view")
    operator.first.write(path, text)
    operator.kfctl("config", "validate", path)
    operator.kfctl("plan", "-f", path)  # exits with 3 if there are changes
    return text


def cluster_works(operator: Operator, timeout: float = 400.0) -> None:
    """Check nodes, etcd, API servers, system pods, the pod network and the virtual IP. Requires `deploy_echo`."""
    nodes_ready(operator, timeout)
    etcd_healthy(operator, timeout)
    api_servers_ready(operator)
    system_pods_ready(operator, timeout)
    pod_network_works(operator)
    if operator.vip and not operator.first.rack:  # in racks, all control-plane hosts announce it
        one_holder(operator)


def healthy(operator: Operator) -> None:
    """Check nodes, etcd, API servers and system pods, and that `kfctl plan` shows no changes."""
    nodes_ready(operator)
    etcd_healthy(operator)
    api_servers_ready(operator)
    system_pods_ready(operator)
    nothing_to_change(operator)
