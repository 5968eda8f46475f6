"""A user without root operates two clusters from outside, with only kfctl's wheel and its dependencies. Run in order.

The laptop is the machine that runs the tests. Its user lacks root, and has a new home and virtual environment.
"""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from tests.lab import Lab, bundle, until
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.lab.shell import run
from tests.support.cluster import checks
from tests.support.cluster.laptop import USER, Laptop, get_access, new_laptop
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)

HOSTS = {"prod": "cp1", "staging": "cp2"}
"""Cluster -> its only host."""
Clusters = dict[str, Operator]


def side_by_side(action: Callable[[str], None]) -> None:
    """Call `action` with the name of each cluster, at the same time."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(action, HOSTS))


@pytest.fixture(scope="module")
def laptop() -> Iterator[Laptop]:
    with new_laptop() as machine:
        yield machine


@pytest.fixture(scope="module")
def clusters(lab: Lab) -> Clusters:
    bundle.ensure(PREVIOUS_MINOR)
    hosts = lab.create_all(dict.fromkeys(HOSTS.values(), "trixie"))
    operators = {}
    for name, host in zip(HOSTS, hosts, strict=True):
        operators[name] = Operator(lab, "trixie", PREVIOUS_MINOR, [host], [], settings={"name": name})
    side_by_side(lambda name: operators[name].build_from_file())
    return operators


def cluster_name(status: subprocess.CompletedProcess[str]) -> str:
    return str(json.loads(status.stdout)["overview"]["cluster"]["name"])


def test_the_first_cluster_needs_no_name(laptop: Laptop, clusters: Clusters) -> None:
    assert "operator request" in laptop.kfctl("status", code=4).stderr
    get_access(laptop, "prod", clusters["prod"])
    status = laptop.kfctl("status", "-o", "json")
    assert cluster_name(status) == "prod"
    assert status.stderr == ""  # so the wheel and the package also have the same version


def test_a_second_cluster_is_chosen_by_name(laptop: Laptop, clusters: Clusters) -> None:
    get_access(laptop, "staging", clusters["staging"])
    assert "prod, staging" in laptop.kfctl("status", code=1).stderr
    assert cluster_name(laptop.kfctl("--context", "prod", "status", "-o", "json")) == "prod"
    assert cluster_name(laptop.kfctl("status", "-o", "json", KUBEFORT_CONTEXT="staging")) == "staging"
    modes = {path.name: path.stat().st_mode & 0o777 for path in (laptop.home / ".config/kubefort").iterdir()}
    assert modes == {"prod.json": 0o600, "staging.json": 0o600}


def test_doctor(laptop: Laptop) -> None:
    def examine(name: str) -> None:
        laptop.kfctl("--context", name, "doctor")

    side_by_side(examine)


@pytest.mark.parametrize("name", HOSTS)
def test_kubeconfig(laptop: Laptop, name: str) -> None:
    laptop.kfctl("--context", name, "kubeconfig", f"--output-file={name}.conf")
    (kubectl,) = bundle.ensure(PREVIOUS_MINOR).rglob("kubectl")
    flags = (f"--kubeconfig={laptop.home}/{name}.conf", f"--cache-dir={laptop.home}/kubectl-cache")
    assert run(kubectl, *flags, "get", "nodes", "-o", "name", env={"NO_PROXY": "*"}).split() == [f"node/{HOSTS[name]}"]


def test_apply_changes_the_named_cluster(laptop: Laptop, clusters: Clusters) -> None:
    def apply(name: str) -> None:
        (laptop.home / f"{name}.txt").write_text(name)
        files = [{"path": "/etc/laptop.txt", "source": f"{name}.txt"}]
        document = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "files": files}
        (laptop.home / f"{name}.yaml").write_text(json.dumps(document))
        result = laptop.kfctl("--context", name, "apply", "-f", f"{name}.yaml", "--yes", "-o", "json")
        assert result.stderr.startswith(f"Cluster: {name}\n")
        lines = [json.loads(line) for line in result.stdout.splitlines()]
        assert lines[-1]["changed"]
        assert clusters[name].first.read("/etc/laptop.txt") == name

    side_by_side(apply)


@pytest.mark.parametrize("name", HOSTS)
def test_dashboard(laptop: Laptop, name: str) -> None:
    with laptop.start("--context", name, "dashboard", "-o", "json") as process:
        try:
            assert process.stdout is not None
            origin, _, ticket = json.loads(process.stdout.readline())["url"].partition("#ticket=")
            with httpx.Client(base_url=origin, trust_env=False, timeout=60) as browser:
                for file in ("/", "/app.js", "/vendor/htm.mjs"):
                    browser.get(file).raise_for_status()
                secret = browser.get("/api/session", headers={"Authorization": f"Bearer {ticket}"}).json()["secret"]

                def cluster() -> Any:
                    return browser.get("/api/state", headers={"Authorization": f"Bearer {secret}"}).json()["cluster"]

                until("the dashboard shows a cluster", cluster, 60)
                assert cluster()["name"] == name
        finally:
            process.kill()


def test_upgrade_with_a_bundle_from_the_laptop(laptop: Laptop, clusters: Clusters) -> None:
    shutil.copytree(bundle.ensure(CURRENT), laptop.home / "bundle")
    run("chown", "-R", f"{USER.pw_uid}:{USER.pw_gid}", laptop.home / "bundle")

    def upgrade(name: str) -> None:
        result = laptop.kfctl("--context", name, "upgrade", "apply", CURRENT, "--bundle=bundle", "--yes")
        assert result.stderr.startswith(f"Cluster: {name}\n")
        assert "Uploading" in result.stderr
        assert checks.kubelets(clusters[name]) == {CURRENT}
        assert json.loads(laptop.kfctl("--context", name, "version", "-o", "json").stdout)["kubernetes"] == CURRENT

    side_by_side(upgrade)


def test_a_command_for_a_host_says_where_to_run_it(laptop: Laptop) -> None:
    assert "as root" in laptop.kfctl("--context", "prod", "reset", "--yes", code=1).stderr


def test_doctor_reports_a_coordinator_that_is_down(laptop: Laptop, clusters: Clusters) -> None:
    clusters["staging"].first.run("systemctl", "stop", "kubefort-coordinator")
    findings = json.loads(laptop.kfctl("--context", "staging", "doctor", "-o", "json", code=1).stdout)
    assert [finding["reason"] for finding in findings] == ["CoordinatorUnavailable"]
    laptop.kfctl("--context", "staging", "status", code=4)
    laptop.kfctl("--context", "prod", "nodes")
