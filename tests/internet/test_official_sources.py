"""The pod-network examples and Kubernetes' conformance suite, on lab hosts with internet access. NOT YET RUN.

Run `make deb`, then `.venv/bin/pytest -s tests/internet` as root. The conformance suite needs `hydrophone` on the PATH.
"""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.lab import Lab
from tests.support.cluster import online
from tests.support.cluster.operator import ADMIN, CLUSTER_FILE, NO_ENFORCER, Operator
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(2400)
LOGS = REPOSITORY / "build/logs"
PAGE = (REPOSITORY / "docs/tasks/addon-examples.md").read_text()


def blocks(language: str) -> list[str]:
    found = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert found, f"the page of add-on examples has no {language} block"
    return found


POD_NETWORKS = [text for text in blocks("yaml") if "podNetwork" in yaml.safe_load(text)]


@pytest.fixture
def operator(request: pytest.FixtureRequest) -> Iterator[Operator]:
    with Lab("internet") as lab:
        yield online.hosts(lab)
        lab.logs(LOGS / request.node.name)


@pytest.mark.parametrize("example", POD_NETWORKS, ids=lambda text: yaml.safe_load(text)["addons"][-1]["name"])
def test_pod_network_example(operator: Operator, example: str) -> None:
    operator.first.write(CLUSTER_FILE, f"apiVersion: kubefort.dev/v1\nkind: Cluster\n{example}")
    operator.first.write("/root/calico-namespace.json", blocks("json")[0])
    online.create(operator, f"--config={CLUSTER_FILE}")


@pytest.mark.timeout(4 * 3600)
def test_conformance(operator: Operator, tmp_path: Path) -> None:
    online.create(operator, NO_ENFORCER)  # it has no test of NetworkPolicy, and must run on any kernel
    kubeconfig, results = tmp_path / "kubeconfig", LOGS / "conformance"
    kubeconfig.write_text(operator.first.read(ADMIN))
    results.mkdir(parents=True, exist_ok=True)
    subprocess.run(["hydrophone", "--conformance", f"--kubeconfig={kubeconfig}", f"--output-dir={results}"], check=True)
