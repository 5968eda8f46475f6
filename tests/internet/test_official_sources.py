"""Clusters from the official downloads, images and charts, on lab hosts with internet access. NOT YET RUN.

Run `make deb`, then `.venv/bin/pytest -s tests/internet` as root. The conformance suite needs `hydrophone` on the PATH.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from kubefort.model.versions import DEFAULT

from tests.lab import Lab, network
from tests.support.cluster import checks
from tests.support.cluster.bare_host import PURGE
from tests.support.cluster.operator import ADMIN, CLUSTER_FILE, Operator
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(2400)
LOGS = REPOSITORY / "build/logs"
PAGE = (REPOSITORY / "docs/tasks/addon-examples.md").read_text()
BUSYBOX = "registry.k8s.io/e2e-test-images/busybox:1.36.1-1"


def blocks(language: str) -> list[str]:
    found = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert found, f"the page of add-on examples has no {language} block"
    return found


@pytest.fixture
def operator(request: pytest.FixtureRequest) -> Iterator[Operator]:
    """Provide a control-plane host and two workers that have only the package, and this machine's DNS servers."""
    resolvers = next(filter(Path.exists, (Path("/run/systemd/resolve/resolv.conf"), Path("/etc/resolv.conf"))))
    with Lab("internet") as lab:
        first, *workers = lab.create_all(dict.fromkeys(("cp1", "w1", "w2"), "trixie"))
        operator = Operator(lab, "trixie", DEFAULT, [first], workers, f"{first.address.rpartition('.')[0]}.250")
        network.set_isolated(lab.name, False)
        for host in operator.hosts:
            host.run("sh", "-ec", PURGE, timeout=120)
            host.write("/etc/resolv.conf", resolvers.read_text())
        operator.install()
        yield operator
        lab.logs(LOGS / request.node.name)


def create(operator: Operator, *arguments: str) -> None:
    """Create the cluster without a bundle, and check that its pods start and reach each other."""
    operator.kfctl("init", f"--vip={operator.vip}", *arguments, timeout=1500)
    for host in operator.workers:
        operator.join(host)
    checks.nodes_ready(operator, 600)
    operator.kubectl("apply", "-f", "-", stdin=checks.echo_manifest(BUSYBOX).replace(b'"Never"', b'"IfNotPresent"'))
    checks.pod_network_works(operator)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 300)


def test_default_download(operator: Operator) -> None:
    create(operator)
    (version,) = checks.kubelets(operator)
    assert version.split(".")[:2] == DEFAULT.split(".")[:2]


@pytest.mark.parametrize("example", blocks("yaml"), ids=lambda text: yaml.safe_load(text)["addons"][-1]["name"])
def test_addon_example(operator: Operator, example: str) -> None:
    operator.first.write(CLUSTER_FILE, f"apiVersion: kubefort.dev/v1\nkind: Cluster\n{example}")
    operator.first.write("/root/calico-namespace.json", blocks("json")[0])
    operator.first.run("sh", "-ec", f"cd /root\n{blocks('shell')[0]}")
    create(operator, f"--config={CLUSTER_FILE}")


@pytest.mark.timeout(4 * 3600)
def test_conformance(operator: Operator, tmp_path: Path) -> None:
    create(operator)
    kubeconfig, results = tmp_path / "kubeconfig", LOGS / "conformance"
    kubeconfig.write_text(operator.first.read(ADMIN))
    results.mkdir(parents=True, exist_ok=True)
    subprocess.run(["hydrophone", "--conformance", f"--kubeconfig={kubeconfig}", f"--output-dir={results}"], check=True)
