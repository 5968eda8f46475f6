"""The wheel in a new virtual environment, run by a user without root, on Linux and on a pretended macOS."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import urllib.request
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from kfctl.api import credentials
from kfctl.bundle.kubeadm_source import CONSTANTS
from kfctl.cli.contexts import ON_THIS_HOST, WHERE_TO_RUN
from kubefort.model import document

from pages import EXAMPLES, blocks
from tests.lab import proxy
from tests.lab.shell import run
from tests.support.kfctl import calls, download_site, gateway, laptop
from tests.support.kfctl.bundles import run_added_bundles
from tests.support.kfctl.cli import COMMANDS
from tests.support.kfctl.download_site import Site
from tests.support.kfctl.wheel import build_wheel, install_wheel
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.e2e, pytest.mark.xdist_group("kfctl_alone")]

UNPRIVILEGED_ID = 65534
REQUIRED_ARGUMENTS = {"join": "10.0.0.1 --token t --ca-cert-hash h"}
LONG_RUNNING = r"dashboard|events -f|--follow|--watch|shutdown(?!.*--dry-run)|address reconnect"
"""The examples that wait for Ctrl-C, for hosts to power off, or for an address outside this machine."""
KUBEADM_CONSTANTS = b"""
    CoreDNSVersion = "v1.13.1"
    PauseVersion = "3.10.1"
    SupportedEtcdVersion = map[uint8]string{
        36: "3.6.13-0",
    }
"""


class Outcome(NamedTuple):
    code: int
    output: str
    crash: str | None


@dataclass(frozen=True)
class Laptop:
    """A user without root, and without any binary in PATH. `installation` has the environment and laptop.py."""

    installation: Path
    home: Path
    system: str

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        command = (self.installation / "venv/bin/python", "-I", self.installation / "laptop.py", self.system)
        return subprocess.Popen(
            [*command, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=self.home,
            env={"HOME": str(self.home), "PATH": str(self.home), "KUBEFORT_CONFIG": str(self.home / "kfctl.json")},
            user=UNPRIVILEGED_ID,
            group=UNPRIVILEGED_ID,
            extra_groups=[],
        )

    def ask(self, action: str, request: object = None) -> Any:
        with self.start(action) as process:
            try:
                answer, _ = process.communicate(json.dumps(request), timeout=100)
            finally:
                process.kill()
        assert process.returncode == 0
        return json.loads(answer)

    def kfctl(self, lines: Sequence[str]) -> dict[str, Outcome]:
        """Run the command lines in one process, and return the outcome of each. None may crash."""
        answers = self.ask("commands", [shlex.split(line) for line in lines])
        outcomes = {line: Outcome(**answer) for line, answer in zip(lines, answers, strict=True)}
        assert {line: outcome.crash for line, outcome in outcomes.items() if outcome.crash} == {}
        return outcomes

    def succeed(self, *lines: str) -> None:
        outcomes = self.kfctl(lines)
        assert {line: outcome.output for line, outcome in outcomes.items() if outcome.code != 0} == {}


@pytest.fixture(scope="module")
def installation() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="kfctl-alone-") as name:  # only root can enter pytest's directories
        directory = Path(name)
        install_wheel(build_wheel(directory), directory / "venv")
        shutil.copy(laptop.__file__, directory)
        run("chmod", "-R", "a+rX", directory)
        run("chown", "-R", str(UNPRIVILEGED_ID), directory / "venv/lib")  # so that Python can keep its bytecode
        yield directory


@pytest.fixture
def cluster(simulate):
    return simulate(1, 2, releases={"v1.35.6": "3.6.13"})


@pytest.fixture(params=["linux", "darwin"])
def user(request: pytest.FixtureRequest, installation: Path, cluster) -> Iterator[Laptop]:
    home = Path(tempfile.mkdtemp(dir=installation))
    with gateway.serving(cluster) as operator:
        credentials.save(home / "kfctl.json", operator)
        for path in (home, home / "kfctl.json"):
            os.chown(path, UNPRIVILEGED_ID, UNPRIVILEGED_ID)
        yield Laptop(installation, home, request.param)


@pytest.fixture
def site() -> Iterator[Site]:
    with download_site.serving_site() as served:
        download_site.publish_release(served)
        served.files[f"/kubernetes/kubernetes/raw/v1.36.2/{CONSTANTS}"] = KUBEADM_CONSTANTS
        tags = dict.fromkeys(("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"), "v1.36.2")
        kubeadm = download_site.KUBEADM
        for name, tag in {**tags, "pause": "3.10.1"}.items():
            served.image(name, tag, name.encode())
            kubeadm += f"echo registry.k8s.io/{name}:{tag}\n".encode()
        served.publish("/release/v1.36.2/bin/linux/amd64/kubeadm", kubeadm)
        download_site.publish_runtime(served)
        yield served


def source_flags(site: Site) -> str:
    return " ".join(f"--{name}={site.base}" for name in ("registry", "binaries-url", "github-url", "helm-url"))


def test_the_script_runs_and_the_daemons_are_absent(installation: Path) -> None:
    subprocess.run(
        [installation / "venv/bin/kfctl", "version", "--client"], check=True, user=UNPRIVILEGED_ID, env={}, cwd="/"
    )
    (packages,) = installation.glob("venv/lib/*/site-packages")
    assert [path.name for path in packages.glob("kubefort*")] == ["kubefort"]
    installed = {path.name for path in packages.iterdir()}
    assert not installed & {"apprise", "minio", "prometheus_client", "psutil", "pyghmi", "pyrage", "pyroute2", "sushy"}


def test_every_module_imports(user: Laptop) -> None:
    (wheel,) = user.installation.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        sources = [name.removesuffix(".py") for name in archive.namelist() if name.endswith(".py")]
    assert set(user.ask("modules")) == {name.removesuffix("/__init__").replace("/", ".") for name in sources}


def test_every_command_has_help(user: Laptop) -> None:
    user.succeed(*(f"{name} --help" for name in COMMANDS))


def test_commands_for_the_local_host_say_where_to_run_them(user: Laptop, cluster) -> None:
    assert WHERE_TO_RUN.keys() >= ON_THIS_HOST
    requests = calls.record(cluster)
    lines = [f"{command} {REQUIRED_ARGUMENTS.get(command, '')}" for command in WHERE_TO_RUN]
    for place, outcome in zip(WHERE_TO_RUN.values(), user.kfctl(lines).values(), strict=True):
        assert outcome.code == 1
        assert outcome.output.startswith("error: "), "it has asked or printed something first"
        assert place in outcome.output
    assert requests == []
    assert [path.name for path in user.home.iterdir()] == ["kfctl.json"]


def examples() -> list[str]:
    """Return the examples in the help of all commands, without those that are LONG_RUNNING."""
    lines = []
    for command, _ in COMMANDS.values():
        *_, (block, _) = blocks(command.help or "")
        for line in block.removeprefix(EXAMPLES).splitlines():
            example = line.strip().partition(" > ")[0]
            if example.startswith("kfctl ") and not re.search(LONG_RUNNING, example):
                lines.append(example.removeprefix("kfctl "))
    return lines


def test_no_example_crashes_or_asks_for_root(user: Laptop, cluster) -> None:
    """Many examples fail, because they name files or hosts that do not exist here."""
    calls.run_a_label_instead(cluster)
    cluster.host("cp1").edit_status = lambda _, status: msgspec.structs.replace(status, etcd_free_mib=100_000)
    cluster.wait(15)  # `etcd defrag --quota` waits until it knows the free space
    calls.refuse(cluster, "PauseHost", "cp1 must stay unpaused, because every operation here labels it")
    outcomes = user.kfctl(examples())
    assert {line: outcome.output for line, outcome in outcomes.items() if "must run as root" in outcome.output} == {}
    assert sum(outcome.code == 0 for outcome in outcomes.values()) > len(outcomes) / 2


def test_commands_that_read_and_write_local_files(user: Laptop, cluster) -> None:
    calls.run_a_label_instead(cluster)
    (user.home / "cluster.yaml").write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\n")
    (user.home / "cluster.yaml").chmod(0o644)
    user.succeed(
        "status",
        "doctor",
        "config validate cluster.yaml",
        "apply -f cluster.yaml",
        "kubeconfig --output-file .kube/config",
        "support-bundle --output-file support.tar.gz",
        "etcd snapshot add cluster.yaml",
        "node remove cp1 --force --yes",
        "address reconnect 127.0.0.1",
    )
    assert (user.home / ".kube/config").stat().st_mode & 0o777 == 0o600


def test_without_a_coordinator_nothing_else_is_reported(user: Laptop) -> None:
    config = user.home / "kfctl.json"
    config.write_bytes(document.encode(msgspec.structs.replace(credentials.read(config), address="127.0.0.1:9")))
    doctor, status = user.kfctl(["doctor -o json", "status"]).values()
    (finding,) = json.loads(doctor.output)
    assert finding["reason"] == "CoordinatorUnavailable"
    assert status.code == 4


def test_an_upgrade_downloads_for_the_hosts_and_uploads(user: Laptop, cluster, site: Site) -> None:
    run_added_bundles(cluster)
    requests = calls.record(cluster, "AddBundle")
    user.succeed(f"upgrade apply v1.36.2 {source_flags(site)}")
    manifest = cluster.coordinator.bundles.get("v1.36.2")
    assert manifest.architecture == "amd64"  # the Mac is arm64
    assert manifest.etcd_version == "3.6.18"
    assert cluster.coordinator.bundles.damage("v1.36.2") is None
    (added,) = requests
    assert added.directory.startswith(str(cluster.coordinator.directory))
    assert added.keep_addons
    assert {host.running["kubelet"].release for host in cluster.hosts} == {"v1.36.2"}
    assert list((user.home / ".cache/kubefort").rglob("v*")) == []


def test_a_bundle_needs_the_architecture_of_the_hosts(user: Laptop, site: Site) -> None:
    create = f"bundle create v1.36.2 --output-dir bundle {source_flags(site)}"
    outcomes = user.kfctl([create, f"{create} --architecture amd64", "verify bundle", "bundle add bundle"])
    assert [outcome.code for outcome in outcomes.values()] == [2, 0, 0, 0]


def test_the_dashboard_serves_its_files(user: Laptop) -> None:
    with user.start("main", "dashboard", "-o", "json") as process:
        try:
            assert process.stdout is not None
            port = json.loads(process.stdout.readline())["port"]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://127.0.0.1:{port}/", timeout=60) as response:
                assert response.read() == (REPOSITORY / "coordinator/kfctl/dashboard/static/index.html").read_bytes()
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("machine", ["arm64", "x86_64"])
def test_every_dependency_has_a_wheel_for_macos(tmp_path: Path, machine: str) -> None:
    pip = (sys.executable, "-m", "pip", "download", "--quiet", "--only-binary=:all:", f"--dest={tmp_path / 'wheels'}")
    target = (f"--platform=macosx_14_0_{machine}", "--python-version=3.15")
    run(*pip, *target, build_wheel(tmp_path), timeout=840, env=proxy.variables())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_code_names_nothing_that_macos_lacks(tmp_path: Path) -> None:
    """typeshed knows which parts of the standard library exist on each platform, also in code that no test reaches."""
    mypy = (sys.executable, "-m", "mypy", "--platform=darwin", f"--cache-dir={tmp_path}")
    run("env", "-C", REPOSITORY, *mypy, "coordinator/kfctl", "proto/kubefort", timeout=840)
