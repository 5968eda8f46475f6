"""A cluster that people live in: Traefik, a web application, PostgreSQL under Patroni, and Prometheus.

It is what docs/tasks/first-application.md installs, and a shop with a database from tests/data/stack. The two
workers run all of it, and pull the images from a registry.
"""

import base64
import contextlib
import json
import secrets
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from string import Template
from typing import Any

from tests.lab import Host, Lab, LabError, applications
from tests.lab.shell import run
from tests.support.cluster import first_application, other_team, registry, services, workloads
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

MANIFESTS = REPOSITORY / "tests/data/stack"
SITE = "shop.example.org"
SCHEMA = "CREATE TABLE ledger (id uuid PRIMARY KEY)"


@contextlib.contextmanager
def cluster(lab: Lab, version: str) -> Iterator[Operator]:
    """Build three control-plane hosts and two workers, deploy the stack, and wait until it is healthy."""
    archives = {name: applications.ensure(name) for name in applications.APPLICATIONS}
    operator = Operator.with_hosts(lab, "trixie", version, 3, 2)
    operator.checks_status = True
    services.configure(operator, 2)
    first_application.configure(operator)
    with registry.running(operator) as server:
        images = {name: server.push(archive, name, "1") for name, archive in archives.items()}
        operator.build_from_file()
        with operator.steps.step("deploy the stack"):
            _deploy(operator, images)
            wait_until_healthy(operator)
            primary = next(name for name, role in members(operator).items() if role == "leader")
            psql = ("/usr/lib/postgresql/17/bin/psql", "--host=/tmp", "--username=postgres")
            operator.kubectl("exec", "--namespace=shop", primary, "--", *psql, f"--command={SCHEMA}")
        yield operator


def _deploy(operator: Operator, images: dict[str, str]) -> None:
    operator.kubectl("create", "namespace", "shop")
    _create_secrets(operator)
    first, second = operator.workers
    _add_volume(operator, first, "shop", "data-database-0")
    _add_volume(operator, second, "shop", "data-database-1")
    _add_volume(operator, second, "monitoring", "data-prometheus-0")
    _apply(operator, "patroni", IMAGE=images["patroni"])
    _apply(operator, "web", IMAGE=images["gunicorn"])
    first_application.follow(operator, images)


def _apply(operator: Operator, name: str, **values: str) -> None:
    text = Template((MANIFESTS / f"{name}.yaml").read_text()).safe_substitute(values)
    operator.kubectl("apply", "-f", "-", stdin=text.encode())


def _add_volume(operator: Operator, host: Host, namespace: str, claim: str) -> None:
    directory = f"/var/volumes/{claim}"
    host.run("install", "-d", "--mode=777", directory)
    host.run("sync", directory)
    _apply(operator, "volume", NAMESPACE=namespace, CLAIM=claim, NODE=host.name, DIRECTORY=directory)


def _create_secrets(operator: Operator) -> None:
    def create(*arguments: str) -> None:
        operator.first.run("kubectl", "create", "secret", "--namespace=shop", *arguments)

    create("generic", "database", f"--from-literal=password={secrets.token_hex()}")
    with tempfile.TemporaryDirectory() as directory:
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "tls.key")
        names = ("-subj", f"/CN={SITE}", "-addext", f"subjectAltName=DNS:{SITE}")
        run("openssl", "req", "-x509", *key, *names, "-out", "tls.crt", cwd=Path(directory))
        operator.first.put(Path(directory), "/root/site")
    create("tls", "web-tls", "--cert=/root/site/tls.crt", "--key=/root/site/tls.key")


def certificates(operator: Operator) -> str:
    """Return the certificates of the shop and of the first application as PEM."""
    found = (operator.get("secret", name, "-n", space) for space, name in (("shop", "web-tls"), ("hello", "hello-tls")))
    return "".join(base64.b64decode(each["data"]["tls.crt"]).decode() for each in found)


def _ask(operator: Operator, namespace: str, pod: str, port: int, path: str, *options: str) -> Any:
    """Return the JSON that a pod answers to a request from the first host."""
    address = operator.get("pod", pod, f"--namespace={namespace}")["status"].get("podIP")
    return json.loads(
        operator.first.run("curl", "-fsS", "--max-time", "10", *options, f"http://{address}:{port}{path}")
    )


def members(operator: Operator) -> dict[str, str]:
    """Return pod name → Patroni's role, such as "leader", for each member that runs or streams."""
    found = _ask(operator, "shop", "database-0", 8008, "/cluster")["members"]
    return {each["name"]: each["role"] for each in found if each["state"] in ("running", "streaming")}


def set_failsafe_mode(operator: Operator, *, on: bool) -> None:
    """Change Patroni's setting, and wait until both members have read it."""
    _ask(operator, "shop", "database-0", 8008, "/config", "-XPATCH", "--data", json.dumps({"failsafe_mode": on}))

    def is_read() -> bool:
        answers = (_ask(operator, "shop", pod, 8008, "/config") for pod in ("database-0", "database-1"))
        return all(each["failsafe_mode"] == on for each in answers)

    operator.retry(f"failsafe_mode is {on}", is_read, 60)


def wait_until_healthy(operator: Operator, timeout: float = 400.0, powered_on: float = 0.0) -> None:
    """Wait until every pod runs, the database has a synchronous standby, and Prometheus reaches all its targets.

    `powered_on` is the time, in seconds since the epoch, at which the workers returned from a power loss.
    """
    jobs = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "etcd", "kubefort")
    expected = dict.fromkeys(jobs, len(operator.control_planes)) | {"kubelet": len(operator.hosts)}

    def is_healthy() -> bool:
        since = {host.name: powered_on for host in operator.workers}
        if missing := workloads.missing(operator, since, ignored=other_team.NAMESPACE):
            raise LabError("\n".join(missing))
        if sorted((roles := members(operator)).values()) != ["leader", "sync_standby"]:
            raise LabError(f"Patroni's members are {roles}")
        targets = _ask(operator, "monitoring", "prometheus-0", 9090, "/api/v1/targets?state=active")["data"][
            "activeTargets"
        ]
        if (up := Counter(each["labels"]["job"] for each in targets if each["health"] == "up")) != expected:
            raise LabError(f"Prometheus scrapes {dict(up)}; its errors: { ({each['lastError'] for each in targets}) }")
        return True

    operator.retry("the stack is healthy", is_healthy, timeout, interval=3)
