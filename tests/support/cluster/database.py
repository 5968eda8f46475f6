"""PostgreSQL on a local volume, and a client outside the cluster that remembers every committed row."""

import json
import subprocess
import threading
from typing import Any

from tests.lab import Host, machine, postgres
from tests.lab.shell import run
from tests.support.cluster.operator import Operator
from tests.support.pdeathsig import MORTAL

NAME = "postgres"
DIRECTORY = "/var/volumes/postgres"
NODE_PORT = 30432
TABLE = "ledger"
ANY_ROLE = [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}]
"""Tolerations that let a pod run on every host."""


def apply(operator: Operator, *items: dict[str, Any]) -> None:
    """Apply Kubernetes objects."""
    operator.kubectl(
        "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}).encode()
    )


def deploy(operator: Operator, host: Host, image: str) -> None:
    """Run the pod postgres-0 on `host` behind the Service `postgres`, and wait until TABLE exists, with one row."""
    machine.install({"psql": "postgresql-client"})
    host.run("install", "-d", f"--owner={postgres.USER}", DIRECTORY)
    host.run("sync", DIRECTORY)  # only this directory
    apply(operator, *_objects(host.name, image))
    create = (
        f"CREATE TABLE IF NOT EXISTS {TABLE} (id uuid DEFAULT gen_random_uuid());"
        f"INSERT INTO {TABLE} DEFAULT VALUES RETURNING id"
    )
    operator.retry("PostgreSQL accepts a row", lambda: query(host, create), 180)


def _objects(node: str, image: str) -> list[dict[str, Any]]:
    labels, metadata = {"app": NAME}, {"name": NAME}
    storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    volume = {
        **storage,
        "capacity": {"storage": "1Gi"},
        "local": {"path": DIRECTORY},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
    }
    claim = {**storage, "volumeName": NAME, "resources": {"requests": {"storage": "1Gi"}}}
    container = {
        "name": NAME,
        "image": image,
        "readinessProbe": {"tcpSocket": {"port": 5432}, "periodSeconds": 1},
        "volumeMounts": [{"name": "data", "mountPath": postgres.VOLUME}],
    }
    pod = {
        "tolerations": ANY_ROLE,
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": NAME}}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    stateful = {"serviceName": NAME, "selector": {"matchLabels": labels}, "template": template}
    service = {"type": "NodePort", "selector": labels, "ports": [{"port": 5432, "nodePort": NODE_PORT}]}
    bound = {"claimRef": {"name": NAME, "namespace": "default"}}
    return [
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": volume | bound},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim},
        {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": stateful},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]


def _psql(host: Host) -> list[str]:
    """Return a command that connects to the node port of `host`, and gives up soon after the host goes silent."""
    limits = "connect_timeout=2 tcp_user_timeout=5000 keepalives_idle=2 keepalives_interval=1"
    server = f"host={host.address} port={NODE_PORT} user=postgres sslmode=disable gssencmode=disable {limits}"
    return ["psql", "--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--set=ON_ERROR_STOP=1", server]


def query(host: Host, sql: str) -> list[str]:
    """Run SQL from this machine through the node port of `host`, and return the rows. Raises CommandError."""
    return run(*_psql(host), f"--command={sql}", timeout=30).splitlines()


class Ledger:
    """A context manager that commits ten rows a second through the node port of `host`, and reconnects as needed.

    `committed` has the ID of each row whose commit the server has acknowledged.
    """

    def __init__(self, host: Host) -> None:
        self.committed: list[str] = []
        self._host, self._stop = host, threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)

    def __enter__(self) -> Ledger:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(30)

    def lost(self) -> list[str]:
        """Return the committed rows that no longer exist. Raises CommandError if the database does not answer."""
        expected = set(self.committed)  # before the query, which cannot see later rows
        if query(self._host, f"SELECT to_regclass('{TABLE}') IS NULL") == ["t"]:
            return sorted(expected)
        return sorted(expected - set(query(self._host, f"SELECT id FROM {TABLE}")))

    def _write(self) -> None:
        command, pipe = [*MORTAL, *_psql(self._host)], subprocess.PIPE
        while not self._stop.wait(1.0):
            with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True) as psql:
                assert psql.stdin is not None
                assert psql.stdout is not None
                # psql prints a result only when its transaction has ended, and exits at the first error.
                psql.stdin.write(f"INSERT INTO {TABLE} DEFAULT VALUES RETURNING id \\watch 0.1\n")
                psql.stdin.close()
                for line in psql.stdout:
                    self.committed += line.split()
                    if self._stop.is_set():
                        break
                psql.kill()
