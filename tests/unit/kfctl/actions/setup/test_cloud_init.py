"""User data for unattended joins. The scripts run in a directory, with the real curl and fake package managers."""

import asyncio
import functools
import hashlib
import http.server
import re
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from kfctl.actions.setup import cloud_init, join
from kubefort.errors import Refused, Unavailable
from msgspec.structs import replace

from tests.support import signing
from tests.support.kfctl.cli import fake_binary
from tests.support.kfctl.machine import Machine
from tests.support.paths import REPOSITORY

SECRET = "0123456789abcdef"
PACKAGES = {
    ("deb", "x86_64"): "kubefort_0.1.0_amd64.deb",
    ("deb", "aarch64"): "kubefort_0.1.0_arm64.deb",
    ("rpm", "x86_64"): "kubefort-0.1.0-1.x86_64.rpm",
    ("rpm", "aarch64"): "kubefort-0.1.0-1.aarch64.rpm",
}
CREATE = ("token", "create", "-o", "cloud-init")


@pytest.fixture
def release(tmp_path: Path) -> Path:
    directory = tmp_path / "release"
    directory.mkdir()
    for name in PACKAGES.values():
        (directory / name).write_text(name)
    sums = (f"{hashlib.sha256(name.encode()).hexdigest()}  {name}\n" for name in PACKAGES.values())
    (directory / "SHA256SUMS").write_text("".join(sums))
    return directory


@dataclass
class Instance:
    root: Path
    data: str
    secret: str

    def boot(self) -> int:
        """Do what cloud-init does at a boot, and return the exit code of the per-boot script."""
        (command,) = yaml.safe_load(self.data)["bootcmd"]
        command = re.sub(r"(?<![\w/])/(var|run|etc)/", rf"{self.root}/\1/", command)
        subprocess.run(["sh"], input=command.replace("command -v kfctl", "test -e installed"), text=True, check=True)
        script = Path(f"{self.root}{cloud_init.SCRIPT}")
        if not script.exists():
            return 0
        done = subprocess.run([script], capture_output=True, text=True, cwd=self.root, check=False, timeout=60)
        assert self.secret not in done.stdout + done.stderr + "".join(self.calls(""))
        assert not [file for file in self.root.rglob("*") if file.is_file() and self.secret in file.read_text()]
        return done.returncode

    def calls(self, start: str) -> list[str]:
        return [line for line in (self.root.parent / "calls").read_text().splitlines() if line.startswith(start)]


@pytest.fixture
def machine(cluster, release: Path, binaries: Path, tmp_path: Path) -> Iterator[Instance]:
    root = tmp_path / "root"
    for directory in ("etc", "var/lib/cloud/instance"):
        (root / directory).mkdir(parents=True)
    (root / "etc/debian_version").touch()
    for name in ("dpkg", "sync", "sleep", "timedatectl"):
        fake_binary(binaries, name, "")
    for name in ("apt-get", "dnf"):
        fake_binary(binaries, name, "touch installed")
    fake_binary(binaries, "rpm", "test -e installed")
    fake_binary(binaries, "uname", "echo x86_64")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(release))
    with http.server.HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/"
        result = cluster.kfctl(*CREATE, f"--packages={release}", f"--package-url={url}")
        assert result.stdout.startswith("#cloud-config\n"), result.output
        assert len(result.stdout) < 8192  # EC2 allows 16 KiB, and the owner needs some
        (token,) = cluster.coordinator.tokens.valid()
        (secret,) = set(re.findall(rf"{token.id}\.(\w{{16}})", result.stdout))
        fake_binary(binaries, "kfctl", f'grep -q {secret} "$6"')
        fake_binary(binaries, "date", f"echo $(({cluster.now:.0f} + 30000 * $(grep -c ^sleep $CALLS)))")
        yield Instance(root, result.stdout, secret)
        server.shutdown()


@pytest.mark.parametrize(("kind", "architecture"), PACKAGES)
def test_host_installs_its_package_and_joins_once(
    machine: Instance, binaries: Path, kind: str, architecture: str
) -> None:
    if kind == "rpm":
        (machine.root / "etc/debian_version").unlink()
    fake_binary(binaries, "uname", f"echo {architecture}")
    assert machine.boot() == 0
    assert machine.calls("apt-get" if kind == "deb" else "dnf")[-1].endswith(f"/{PACKAGES[kind, architecture]}")
    (command,) = machine.calls("kfctl join 192.0.2.254 ")
    assert 86000 < int(command.split()[8].removesuffix("s")) <= 86400
    before = machine.calls("")
    assert (machine.boot(), machine.calls("")) == (0, before)


@pytest.mark.parametrize("content", ["tampered", "x" * 100, None])
def test_wrong_or_missing_package_is_never_installed(machine: Instance, release: Path, content: str | None) -> None:
    package = release / PACKAGES["deb", "x86_64"]
    package.unlink()
    if content:
        package.write_text(content)
    assert machine.boot() == 1
    assert machine.calls("apt-get") + machine.calls("kfctl") + machine.calls("sleep") == []


def test_next_boot_repeats_an_unfinished_installation_or_join(machine: Instance, binaries: Path) -> None:
    (machine.root / "etc/debian_version").unlink()
    fake_binary(binaries, "dnf", "touch installed; exit 1")
    assert (machine.boot(), machine.calls("kfctl")) == (1, [])
    fake_binary(binaries, "dnf", "")
    fake_binary(binaries, "kfctl", "exit 1")
    assert machine.boot() == 1
    installs = machine.calls("dnf")
    assert (len(installs), installs[-1].split()[2]) == (6, "reinstall")
    fake_binary(binaries, "kfctl", "")
    assert (machine.boot(), machine.calls("dnf"), len(machine.calls("kfctl"))) == (0, installs, 2)


def test_wait_for_the_web_server_ends_with_the_token(machine: Instance, binaries: Path) -> None:
    fake_binary(binaries, "curl", "printf 000; exit 7")
    assert (machine.boot(), len(machine.calls("curl"))) == (1, 4)


def test_invalid_request_creates_no_token(cluster, release):
    for flags in (
        "",
        "--packages=RELEASE",
        "--package-url=https://example.com",
        "--packages=RELEASE/none --package-url=https://example.com",
        "--packages=RELEASE --package-url=https://user:password@example.com",
        "--packages=RELEASE --package-url=https://example.com/$(id)",
        "--packages=RELEASE --package-url=https://example.com --preinstalled",
        "--preinstalled --hostname-prefix=A;b",
        "--preinstalled --label=zone-",
        "--preinstalled -o json",
    ):
        result = cluster.kfctl(*CREATE, *flags.replace("RELEASE", str(release)).split())
        assert result.exit_code != 0, flags
        assert (result.stdout, cluster.json("token list")) == ("", []), flags


def test_cluster_with_trusted_keys_needs_signed_packages(cluster, release):
    private, records = release.parent / "release.key", cluster.coordinator.records
    record = records.require_cluster()
    records.put_cluster(replace(record, cluster=replace(record.cluster, trusted_keys=(signing.key_pair(private),))))
    flags = (*CREATE, f"--packages={release}", "--package-url=https://example.com")
    assert (cluster.kfctl(*flags).exit_code, cluster.json("token list")) == (1, [])
    signing.sign(release, private)
    assert (cluster.kfctl(*flags).exit_code, len(cluster.json("token list"))) == (0, 1)


@pytest.mark.parametrize(
    ("errors", "wait_s", "raised", "attempts"),
    [
        ([Unavailable] * 3, 3600, None, 4),
        ([Unavailable, Refused], 3600, Refused, 2),
        ([Unavailable], 0, Unavailable, 1),
        ([Unavailable] * 9, 1e-9, Unavailable, 1),
    ],
)
def test_join_waits_only_for_an_unavailable_coordinator(
    errors: list[type[Exception]], wait_s: float, raised: object, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, notes = list[int](), list[str]()

    async def attempt() -> None:
        made.append(1)
        if len(made) <= len(errors):
            raise errors[len(made) - 1]("no")

    monkeypatch.setattr(join, "backoff", lambda *_: iter([0.0] * 9))
    try:
        asyncio.run(join.when_available(attempt, wait_s, notes.append))
        found = None
    except (Refused, Unavailable) as error:
        found = type(error)
    assert (found, len(made), len(notes)) == (raised, attempts, int(attempts > 1))


@pytest.mark.parametrize(
    ("printed", "published", "tried"),
    [("1", (), "1"), ("1,3,2", (), "1,3,2"), ("1", (1, 2), "1,2"), ("1,100", (3, 1, 2), "1,3,2")],
    ids=["one coordinator", "three", "joined since", "virtual IP"],
)
def test_user_data_finds_the_leader_after_a_failover(cluster, printed, published, tried):
    def with_addresses(answer):
        answer.address = ",".join(f"10.0.0.{each}" for each in printed.split(","))
        return answer

    def fetch_ca(address: str, ca_cert_hash: str) -> str:
        asked.append(address.partition(":")[0])
        if asked[-1] != "10.0.0.2":
            raise Unavailable("only the leader listens")
        return ""

    cluster.simulation.tap.after["CreateToken"] = with_addresses
    (addresses,) = re.findall(r"kfctl join (\S+) --ca-cert-hash", cluster.kfctl(*CREATE, "--preinstalled").stdout)
    w3, asked = Machine(cluster, "w3"), []
    w3.replaced["kubefort.pki.identity.fetch_ca"] = fetch_ca
    w3.replaced["kfctl.local.enrolment.control_planes"] = lambda _: asyncio.sleep(0, [f"10.0.0.{n}" for n in published])
    result = w3.kfctl("join", addresses, f"--token=abcdef.{SECRET}", f"--ca-cert-hash=sha256:{'0' * 64}", "--dry-run")
    assert (result.exit_code == 0, asked) == ("2" in tried, [f"10.0.0.{each}" for each in tried.split(",")])


def test_user_data_and_its_page_say_how_to_keep_both_boot_commands(cluster):
    own = yaml.safe_load(cluster.kfctl(*CREATE, "--preinstalled").stdout)
    other = yaml.safe_load((REPOSITORY / "tests/data/hosts/second-cloud-config.yaml").read_text())
    assert own.keys() & other.keys() == {"bootcmd"}
    assert f"merge_how: {own['merge_how']}\n" in (REPOSITORY / "docs/tasks/unattended-joins.md").read_text()
