"""Pods of three tenants on one host, and which connections between them work.

shop/server         serves PAGE on two ports. Its Service has the first, and kubelet probes the second
shop/on-host        is in the host's network
friends/client      both clients can try each of TARGETS, and log one connection that they try all the time
visitors/client
"""

from dataclasses import dataclass
from typing import Any

from tests.lab import Host, LabError, bundle
from tests.support.cluster import checks, services
from tests.support.cluster.operator import Operator

SHOP, FRIENDS, VISITORS = "shop", "friends", "visitors"
SERVICE_PORT, PROBED_PORT = 8080, 8081
KUBELET_PORT = 10250
TARGETS = frozenset({"pod", "other-port", "service", "balancer", "neighbour", "host", "dns"})
"""The server's two ports, its Service's two addresses, the echo pod, the kubelet's port, and a name lookup."""

SHARED = "/var/tmp/tenant-pods"
"""The host's directory that the pods mount at /shared. It has a directory for each boot."""
THIS_BOOT = "boot=/shared/$(cat /proc/sys/kernel/random/boot_id); mkdir -p $boot; trap exit TERM\n"
IDLE = "trap exit TERM; sleep 86400 & wait"
# The server's address changes at a boot. The Service would learn it late, and hide the first unprotected seconds.
SERVER = f"""{THIS_BOOT}
echo {services.PAGE} >/www/index.html
httpd -p {SERVICE_PORT} -h /www && httpd -p {PROBED_PORT} -h /www || exit
echo $POD_IP >$boot/server
echo serving
{IDLE}"""
TRY_FOREVER = """
while :; do
    read -r now _ </proc/uptime
    if nc -w 1 $address $port -e true 2>/dev/null; then result=open; else result=closed; fi
    echo $now $result >>$boot/$NAMESPACE
    read -r later _ </proc/uptime
    [ ${later%.*} != ${now%.*} ] || sleep 0.5
done"""
CLIENTS = {
    FRIENDS: f"{THIS_BOOT}address=$HOST_IP port={KUBELET_PORT}{TRY_FOREVER}",
    VISITORS: f"""{THIS_BOOT}until read -r address <$boot/server; do sleep 0.2; done 2>/dev/null
port={SERVICE_PORT}{TRY_FOREVER}""",
}
"""From its first instant, the friend tries to leave its pod, and the visitor to enter the server's."""


def _object(api_version: str, kind: str, namespace: str, name: str, spec: dict[str, Any]) -> dict[str, Any]:
    metadata = {"name": name, "namespace": namespace, "labels": {"app": name}}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def policy(namespace: str, name: str, **spec: Any) -> dict[str, Any]:
    """Return a NetworkPolicy for all pods of a namespace."""
    return _object("networking.k8s.io/v1", "NetworkPolicy", namespace, name, {"podSelector": {}, **spec})


def peer(namespace: str) -> dict[str, Any]:
    """Return a policy's peer for all pods of a namespace."""
    return {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}}


def _pod(namespace: str, name: str, script: str, *, host_network: bool = False, **more: Any) -> dict[str, Any]:
    fields = {"NAMESPACE": "metadata.namespace", "POD_IP": "status.podIP", "HOST_IP": "status.hostIP"}
    container = {
        "name": name,
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-c", script],
        "env": [{"name": key, "valueFrom": {"fieldRef": {"fieldPath": path}}} for key, path in fields.items()],
        "volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
        **more,
    }
    spec = {
        "containers": [container],
        "hostNetwork": host_network,
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "shared", "hostPath": {"path": SHARED, "type": "DirectoryOrCreate"}}],
    }
    return _object("v1", "Pod", namespace, name, spec)


def deploy(operator: Operator) -> None:
    """Start the pods, and wait until they are Ready."""
    names = (SHOP, FRIENDS, VISITORS)
    services.apply(operator, *({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in names))
    probe = {"httpGet": {"port": PROBED_PORT}, "periodSeconds": 3, "timeoutSeconds": 3, "failureThreshold": 3}
    ports = [{"port": services.HTTP_PORT, "targetPort": SERVICE_PORT}]
    items = (
        _object("v1", "Service", SHOP, SHOP, {"type": "LoadBalancer", "selector": {"app": "server"}, "ports": ports}),
        _pod(SHOP, "server", SERVER, readinessProbe=probe),
        _pod(SHOP, "on-host", IDLE, host_network=True),
        *(_pod(namespace, "client", script) for namespace, script in CLIENTS.items()),
    )

    def apply() -> bool:
        services.apply(operator, *items)
        return True

    # A pod is refused until its namespace has a service account.
    operator.retry("the pods are accepted", apply, 60 * operator.first.time_factor)
    services.address_of(operator, SHOP, 60 * operator.first.time_factor)
    wait_until_ready(operator)


def wait_until_ready(operator: Operator) -> None:
    def ready() -> bool:
        pods = operator.get("pods", "--all-namespaces", "--selector=app in (server, on-host, client, echo)")["items"]
        return len(pods) == 5 and all(checks.condition(pod, "Ready") for pod in pods)

    operator.retry("the tenants' pods are Ready", ready, 180 * operator.first.time_factor, 5)


@dataclass(frozen=True)
class Addresses:
    server: str
    neighbour: str
    service: str
    balancer: str

    @classmethod
    def of(cls, operator: Operator) -> Addresses:
        """Read them again after a boot, at which pods get new ones."""
        items = operator.get("pods,services", "--all-namespaces")["items"]
        pods = {
            item["metadata"].get("labels", {}).get("app"): item["status"].get("podIP", "")
            for item in items
            if item["kind"] == "Pod"
        }
        (service,) = (item for item in items if item["kind"] == "Service" and item["metadata"]["name"] == SHOP)
        (ingress,) = service["status"]["loadBalancer"]["ingress"]
        return cls(pods["server"], pods[checks.ECHO], service["spec"]["clusterIP"], ingress["ip"])


def reached_from(operator: Operator, namespace: str, addresses: Addresses) -> set[str]:
    """Return the TARGETS that answer a namespace's client. A failed `kubectl exec` raises LabError: it is no denial."""

    def page(address: str, port: int, text: str = services.PAGE) -> str:
        return f"{checks.get(address, port)} | grep -qx '{text}'"

    attempts = {
        "pod": page(addresses.server, SERVICE_PORT),
        "other-port": page(addresses.server, PROBED_PORT),
        "service": page(addresses.service, services.HTTP_PORT),
        "balancer": page(addresses.balancer, services.HTTP_PORT),
        "neighbour": page(addresses.neighbour, 8080, operator.first.name),
        "host": f"nc -w 3 $HOST_IP {KUBELET_PORT} -e true",
        "dns": f"nslookup -type=a -timeout=3 {SHOP}.{SHOP}.svc.cluster.local | grep -qwF {addresses.service}",
    }
    script = "".join(f"({attempt} && echo {name}) 2>/dev/null &\n" for name, attempt in attempts.items()) + "wait"
    return set(operator.kubectl("exec", f"--namespace={namespace}", "client", "--", "/bin/sh", "-c", script).split())


def is_reached_from_outside(operator: Operator, addresses: Addresses) -> bool:
    """Return whether the LoadBalancer address answers this machine."""
    try:
        return services.fetch(addresses.balancer, timeout=2 * operator.first.time_factor) == services.PAGE
    except LabError:
        return False


@dataclass(frozen=True)
class Attempt:
    """One try of a client's permanent connection. `uptime` is in seconds of the host's clock."""

    uptime: float
    is_open: bool


def attempts(host: Host, namespace: str) -> list[Attempt]:
    """Return what a namespace's client has tried since the host booted."""
    script = f"cat {SHARED}/$(cat /proc/sys/kernel/random/boot_id)/{namespace}"
    lines = (line.split() for line in host.run("sh", "-c", script).splitlines())
    return [Attempt(float(uptime), result == "open") for uptime, result in lines]
