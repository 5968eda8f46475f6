"""A lab cluster with BMCs and unattended fencing, and a one-replica StatefulSet that writes to a witness outside."""

import itertools
import json
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from tests.lab import Host, Lab, LabError, bundle, until
from tests.lab.artifacts import CURRENT
from tests.lab.container import ContainerHost
from tests.support.cluster import checks
from tests.support.cluster.operator import ADMIN, CLUSTER_FILE, Operator

TAINT = "node.kubernetes.io/out-of-service"
WITNESS_PORT = 6100


def build(lab: Lab, store: str = "sqlite") -> Operator:
    """Build three control-plane hosts and two workers. cp2 and w1 have IPMI, and the others Redfish."""
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
    for number, host in enumerate(operator.hosts):
        lab.add_bmc(host, "ipmi" if number % 2 else "redfish")
    configure(operator, store)
    operator.build_from_file()
    checks.nodes_ready(operator)
    checks.system_pods_ready(operator)
    return operator


def configure(operator: Operator, store: str) -> None:
    """Put the BMCs into the settings, and their files on the first host. A worker's certificate is pinned."""
    entries = []
    for host in operator.hosts:
        bmc = operator.lab.bmc(host)
        entry = {"address": bmc.address, "username": bmc.username, "passwordFile": "bmc.password"}
        operator.first.put(bmc.password_file, "/root/bmc.password")
        if bmc.protocol == "redfish" and host in operator.workers:
            entry["certificateSHA256"] = bmc.certificate_sha256
        elif bmc.protocol == "redfish":
            entry["caFile"] = f"{host.name}-ca.pem"
            operator.first.put(bmc.ca_file, f"/root/{entry['caFile']}")
        entries.append({"name": host.name, "role": operator.role(host), "address": host.address, "bmc": entry})
    operator.settings |= {"hosts": entries, "store": store, "fencing": {"enabled": True}}


def apply(operator: Operator, **settings: Any) -> None:
    """Apply the operator's cluster.yaml, with these settings replaced."""
    operator.first.write(CLUSTER_FILE, json.dumps(json.loads(operator.cluster_file()) | settings))
    operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")


def freeze(host: Host) -> None:
    assert isinstance(host, ContainerHost)
    host.freeze()


def is_frozen(host: Host) -> bool:
    return isinstance(host, ContainerHost) and host.frozen


def boot_id(host: Host) -> str:
    """Return the ID of the host's current boot, or "" if it is off or has only just started."""
    try:
        return host.read("/run/lab-boot-id")
    except LabError:
        return ""


def requests(operator: Operator, since: float) -> dict[str, list[str]]:
    """Return what each BMC has been asked, if anything. A request is repeated until the BMC obeys, and counts once."""
    found = {host.name: operator.lab.bmc(host).requests(since) for host in operator.hosts}
    return {name: [what for what, _ in itertools.groupby(asked)] for name, asked in found.items() if asked}


def nodes(shell: Host) -> dict[str, Any]:
    """Return the nodes by name, from the API server on this control-plane host."""
    command = ("kubectl", f"--kubeconfig={ADMIN}", f"--server=https://{shell.address}:6443", "get", "--raw")
    return {node["metadata"]["name"]: node for node in json.loads(shell.run(*command, "/api/v1/nodes"))["items"]}


def taints(node: Any) -> list[str]:
    return [taint["key"] for taint in node["spec"].get("taints", ())]


def tainted(operator: Operator) -> set[str]:
    """Return the nodes that have the out-of-service taint."""
    shell = next(host for host in operator.control_planes if host.powered and not is_frozen(host))
    return {name for name, node in nodes(shell).items() if TAINT in taints(node)}


def refusals(shell: Host) -> dict[str, str]:
    """Return why the coordinator leaves each missing host as it is."""
    found = {host["name"]: (host.get("power") or {}).get("refusal") for host in view(shell, "nodes")}
    return {name: refusal["reason"] for name, refusal in found.items() if refusal}


def wait_until_whole(operator: Operator, timeout: float = 240.0) -> None:
    """Wait until every host is on and connected, and every node is Ready and has no taint of a failure."""

    def whole() -> bool:
        for name, node in nodes(operator.first).items():
            if not checks.condition(node, "Ready") or any("node.kubernetes.io/" in key for key in taints(node)):
                raise LabError(f"node {name} is not Ready, or has one of the taints {taints(node)}")
        connected = all(host["connected"] for host in view(operator.first, "nodes"))
        return connected and all(host.powered for host in operator.hosts)

    operator.retry("all hosts are back, without taints", whole, timeout)


def view(shell: Host, *command: str) -> Any:
    """Return the JSON output of a kfctl command, also if its exit code reports a problem."""
    output = shell.run("sh", "-c", 'kfctl "$@" -o json || true', "sh", *command, timeout=120)
    if not output or (isinstance(found := json.loads(output), dict) and found.get("type") == "error"):
        raise LabError(f"kfctl {' '.join(command)} failed on {shell.name}: {output}")
    return found


@dataclass(frozen=True)
class Write:
    """One message to the witness. `at` is a Unix time, and `pod` a UID."""

    at: float
    pod: str
    node: str


class Witness:
    """Stands for a volume: it takes the writes of any pod, also from a host that is partitioned from the others."""

    def __init__(self) -> None:
        self.writes: list[Write] = []

    @property
    def last(self) -> Write:
        return self.writes[-1]

    def wait_for_move(self, old: Write, timeout: float) -> Write:
        """Return the first write of a later pod on another node."""

        def moved() -> list[Write]:
            return [each for each in [*self.writes] if each.at > old.at and each.node != old.node]

        until(f"the pod of {old.node} runs elsewhere", moved, timeout, 0.5)
        return moved()[0]

    def two_writers(self) -> int:
        """Return the number of pods that wrote after their replacement had."""
        writes = [*self.writes]
        order = {pod: number for number, pod in enumerate(dict.fromkeys(each.pod for each in writes))}
        newest, late = 0, set()
        for each in writes:
            newest = max(newest, order[each.pod])
            if order[each.pod] < newest:
                late.add(each.pod)
        return len(late)


@contextmanager
def witnessed(operator: Operator) -> Iterator[Witness]:
    """Run the witness on the machine, and the StatefulSet on a worker. Its pod writes five times a second."""
    witness, address = Witness(), operator.lab.bmc(operator.first).ip

    class Handler(socketserver.StreamRequestHandler):
        timeout = 5

        def handle(self) -> None:
            if len(words := self.rfile.readline().decode().split()) == 2:
                witness.writes.append(Write(time.time(), *words))

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True

    with Server((address, WITNESS_PORT), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            operator.kubectl("apply", "-f", "-", stdin=json.dumps(_stateful_set(address)).encode())
            until("the pod writes to the witness", lambda: witness.writes, 120)
            yield witness
        finally:
            server.shutdown()


def _stateful_set(address: str) -> dict[str, Any]:
    fields = {"POD": "metadata.uid", "NODE": "spec.nodeName"}
    write = f'echo "$POD $NODE" | nc -w 1 {address} {WITNESS_PORT}'
    container = {
        "name": "writer",
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-c", f"trap exit TERM; while :; do {write}; sleep 0.2; done"],
        "env": [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()],
    }
    labels = {"app": "writer"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "writer", "namespace": "default"},
        "spec": {"replicas": 1, "serviceName": "writer", "selector": {"matchLabels": labels}, "template": template},
    }
