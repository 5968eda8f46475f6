"""Services of type LoadBalancer in a lab cluster, seen from the machine, which is a client on the hosts' network."""

import http.client
import json
import socket
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests.lab import LabError, bundle
from tests.lab.shell import run
from tests.support.cluster.operator import Operator

NAME = "site"
PAGE = "Hello from Kubefort"
HTTP_PORT, ECHO_PORT = 80, 7
FIRST = 30
"""The last byte of the pool's first address. The lab numbers its hosts from 11."""
EXCLUDED = "node.kubernetes.io/exclude-from-external-load-balancers"

SERVER = f"""\
mkdir -p /tmp/www/cgi-bin && cd /tmp/www
echo {PAGE} >index.html
printf '#!/bin/sh\\nprintf "Content-Type: text/plain\\\\r\\\\n\\\\r\\\\n$REMOTE_ADDR"\\n' >cgi-bin/client
chmod +x cgi-bin/client
nc -ll -p 8007 -e cat &
httpd -p 0.0.0.0:8080 -h /tmp/www
trap exit TERM
sleep 86400 & wait
"""
"""Serves PAGE at /, the client's address at /cgi-bin/client, and echoes what it receives on a second port."""


def pool_address(operator: Operator, index: int) -> str:
    return f"{operator.first.address.rpartition('.')[0]}.{FIRST + index}"


def configure(operator: Operator, size: int) -> None:
    """Give the cluster, before it is built, a pool of `size` unused addresses on the lab's network."""
    operator.service_addresses = f"{pool_address(operator, 0)}-{pool_address(operator, size - 1)}"


def apply(operator: Operator, *items: Any) -> None:
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    operator.kubectl("apply", "--validate=false", "-f", "-", stdin=manifest.encode(), timeout=180)


def deployment(
    name: str = NAME, replicas: int = 1, node: str = "", pre_stop_s: int = 0, *, tolerant: bool = True
) -> dict[str, Any]:
    """Return a Deployment of SERVER, on `node` or spread over all nodes. Pods serve `pre_stop_s` after an eviction.

    `tolerant` pods also run on tainted control-plane nodes.
    """
    labels = {"app": name}
    container: dict[str, Any] = {
        "name": NAME,
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-ec", SERVER],
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 2, "timeoutSeconds": 10},
    }
    if pre_stop_s:
        container["lifecycle"] = {"preStop": {"exec": {"command": ["sleep", str(pre_stop_s)]}}}
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
    pod = {
        "terminationGracePeriodSeconds": pre_stop_s + 5,
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}] if tolerant else [],
        "topologySpreadConstraints": [{**spread, "labelSelector": {"matchLabels": labels}}],
        "nodeSelector": {"kubernetes.io/hostname": node} if node else {},
        "containers": [container],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def budget(min_available: int) -> dict[str, Any]:
    """Return a PodDisruptionBudget for the pods of `deployment`."""
    spec = {"minAvailable": min_available, "selector": {"matchLabels": {"app": NAME}}}
    return {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": NAME}, "spec": spec}


def service(name: str = NAME, **spec: Any) -> dict[str, Any]:
    """Return a Service of type LoadBalancer for the pods of `deployment`. `spec` adds or replaces fields."""
    ports = [{"name": "http", "port": HTTP_PORT, "targetPort": 8080}]
    spec = {"type": "LoadBalancer", "selector": {"app": NAME}, "ports": ports, **spec}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def assigned(operator: Operator) -> dict[str, str]:
    """Return Service name → address for the Services of all namespaces that have one."""
    return {
        item["metadata"]["name"]: ingress["ip"]
        for item in operator.get("services", "--all-namespaces")["items"]
        for ingress in item["status"].get("loadBalancer", {}).get("ingress", ())
    }


def address_of(operator: Operator, name: str = NAME, timeout: float = 60.0) -> str:
    """Wait until the Service has an address, and return it."""
    operator.retry(f"Service {name} has an address", lambda: name in assigned(operator), timeout)
    return assigned(operator)[name]


def fetch(address: str, path: str = "/", port: int = HTTP_PORT, timeout: float = 2.0) -> str:
    """Fetch a page over a new connection. Raises LabError."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != 200:
            raise http.client.HTTPException(f"status {response.status}")
        return response.read().decode().strip()
    except (OSError, http.client.HTTPException) as error:
        raise LabError(f"http://{address}:{port}{path}: {type(error).__name__}: {error}") from None
    finally:
        connection.close()


def wait_for_page(operator: Operator, address: str, timeout: float = 90.0, port: int = HTTP_PORT) -> None:
    operator.retry(f"{address}:{port} serves the page", lambda: fetch(address, port=port) == PAGE, timeout)


def publish(operator: Operator) -> str:
    """Deploy one pod behind a Service, wait until its address serves the page, and return the address."""
    apply(operator, deployment(), service())
    address = address_of(operator)
    wait_for_page(operator, address)
    return address


def holders(operator: Operator, addresses: Iterable[str]) -> dict[str, str]:
    """Return address → the host to which this machine sends its packets, or "". Connect to the addresses first."""
    neighbours = {entry["dst"]: entry.get("lladdr") for entry in json.loads(run("ip", "-j", "-4", "neighbour"))}
    names = {host.read("/sys/class/net/eth0/address").strip(): host.name for host in operator.hosts if host.powered}
    return {address: names.get(neighbours.get(address) or "", "") for address in addresses}


def holder(operator: Operator, address: str) -> str:
    """Wait until the address serves the page, and return the name of the host that it came through."""
    wait_for_page(operator, address)
    return holders(operator, [address])[address]


def echoes(connection: socket.socket) -> bool:
    """Return whether a connection to ECHO_PORT still works. Raises OSError if it was reset."""
    connection.sendall(b"?")
    return connection.recv(1) == b"?"


class Visitors:
    """A context manager that fetches the page at a steady rate, each time over a new connection and without a retry.

    Attributes:
        failed: One line with the time and the error for each failed request.
    """

    def __init__(self, address: str, per_second: float = 10.0, timeout: float = 5.0) -> None:
        self._address, self._period, self._timeout = address, 1 / per_second, timeout
        self.failed: list[str] = []
        self.durations: list[float] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._repeat, daemon=True)

    def __enter__(self) -> Visitors:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def summary(self) -> str:
        counts = f"{len(self.failed)} of {len(self.durations)} requests failed"
        return "\n".join([f"{counts}, slowest {max(self.durations, default=0):.2f} s", *self.failed[:40]])

    def _repeat(self) -> None:
        with ThreadPoolExecutor(1 + int(self._timeout / self._period)) as threads:
            while not self._stop.wait(self._period):
                threads.submit(self._visit)

    def _visit(self) -> None:
        clock, begin = time.strftime("%H:%M:%S"), time.monotonic()
        try:
            if (page := fetch(self._address, timeout=self._timeout)) != PAGE:
                raise LabError(f"got {page!r}")
        except LabError as error:
            self.failed.append(f"{clock} after {time.monotonic() - begin:.2f} s: {error}")
        self.durations.append(time.monotonic() - begin)
