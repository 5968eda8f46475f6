"""The real ansible-playbook runs the unmodified example, over SSH and with sudo. The tests run in order."""

import contextlib
import json
import os
import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tests.lab import Host, Lab, artifacts, bundle, debian, each, proxy
from tests.lab.shell import run, until
from tests.support import ansible
from tests.support.cluster import checks
from tests.support.cluster.operator import BUNDLE, NO_ENFORCER, Operator, package
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(900)

EXAMPLE = REPOSITORY / "docs/examples/ansible"
SPEC = "/var/lib/kubefort/spec.json"
# The hosts have no Debian mirror, so the test installs what they need, and leaves apt without sources.
PREPARE_HOST = """
DEBIAN_FRONTEND=noninteractive dpkg --force-unsafe-io --install /root/debs/*.deb
rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*
useradd --create-home --password '*' deploy
echo 'deploy ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/deploy
printf 'AuthorizedKeysFile /etc/ssh/deploy.pub\\nUsePAM no\\n' >/etc/ssh/sshd_config.d/lab.conf
systemctl restart ssh
"""
# `kfctl token list` leaves out the tokens that have been used.
PRINT_TOKEN_IDS = """
import sqlite3
database = sqlite3.connect("file:/var/lib/kubefort/coordinator/kubefort.db?mode=ro", uri=True)
for (name,) in database.execute("SELECT name FROM documents WHERE kind = 'token'"):
    print(name)
"""
CARELESS_PLAYBOOK = """
- hosts: cp1
  become: true
  gather_facts: false
  tasks:
    - ansible.builtin.command: kfctl token create -o json
      register: created
    - ansible.builtin.command: sh -c 'sleep 3; true' {{ (created.stdout | from_json).token }}
"""


class Recap(NamedTuple):
    """The result of a run: its output, and the hosts that the recap counts as changed and as failed."""

    output: str
    changed: set[str]
    failed: set[str]


class Controller:
    """Runs playbooks with the example's inventory, in which only the hosts and the values are the lab's."""

    def __init__(self, operator: Operator, directory: Path) -> None:
        self.operator = operator
        self.directory = directory
        self.log = directory / "ansible.log"
        self._python = ansible.installed() / "bin/python"

    def start(self, hosts: list[Host], playbook: Path, **variables: Any) -> subprocess.Popen[bytes]:
        """Start a playbook on `hosts`. Its verbose output is appended to `log`."""
        inventory = yaml.safe_load((EXAMPLE / "inventory.yaml").read_text())
        inventory["all"]["vars"] |= {
            "ansible_user": "deploy",
            "ansible_ssh_private_key_file": str(self.directory / "key"),
            "kubefort_package": str(package()),
            "kubefort_init_flags": ["--vip", self.operator.vip, "--bundle", BUNDLE, NO_ENFORCER],
            **variables,
        }
        for group, members in (("control_plane", self.operator.control_planes), ("workers", self.operator.workers)):
            inventory[group]["hosts"] = {host.name: {"ansible_host": host.address} for host in hosts if host in members}
        inventory["workers"]["vars"] = {"kubefort_token_flags": ["--label", "disk=ssd"]}
        (self.directory / "inventory.yaml").write_text(yaml.safe_dump(inventory))
        environment = {
            "PATH": os.environ["PATH"],
            "LC_ALL": "C.UTF-8",
            "HOME": str(self.directory),
            "ANSIBLE_HOME": str(self.directory),
            "ANSIBLE_HOST_KEY_CHECKING": "false",
            "ANSIBLE_SSH_ARGS": "-F none -o ControlMaster=auto -o ControlPersist=60s -o UserKnownHostsFile=/dev/null",
        }
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [self._python, "-m", "ansible", "playbook", "-vvv", "--inventory=inventory.yaml", playbook],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def play(self, hosts: list[Host], playbook: Path = EXAMPLE / "playbook.yaml", **variables: Any) -> Recap:
        """Run a playbook to its end."""
        self.log.touch()
        start = self.log.stat().st_size
        with self.operator.steps.step(f"ansible-playbook on {', '.join(host.name for host in hosts)}"):
            code = self.start(hosts, playbook, **variables).wait()
        output = self.log.read_bytes()[start:].decode()
        rows = re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+) +unreachable=0 +failed=(\d+)", output, re.MULTILINE)
        assert len(rows) == len(hosts), output[-5000:]
        changed = {name for name, changes, _ in rows if changes != "0"}
        failed = {name for name, _, failures in rows if failures != "0"}
        print("\n".join(re.findall(r'^(?:TASK|fatal|\[ERROR|\[WARNING| +"msg": "\w).*', output, re.MULTILINE)))
        assert bool(code) == bool(failed)
        return Recap(output, changed, failed)

    def token_ids(self) -> set[str]:
        """Return the ID of every token that the coordinator has created."""
        return set(self.operator.first.run("python3", "-c", PRINT_TOKEN_IDS).split())


@pytest.fixture(scope="module")
def controller(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Controller:
    directory = tmp_path_factory.mktemp("ansible")
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 2, 1)
    status = operator.first.read("/var/lib/dpkg/status")
    packages = debian.with_dependencies("trixie", ("openssh-server", "python3-apt", "sudo"), status)
    run("sh", REPOSITORY / "packaging/apt-needs", "ssh=openssh-client", timeout=600, env=proxy.variables())
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")

    def prepare(host: Host) -> None:
        host.allow_realtime("kubefort-vip.service")
        host.put(packages, "/root/debs")
        host.put(directory / "key.pub", "/etc/ssh/deploy.pub", 0o644)
        host.run("sh", "-ec", PREPARE_HOST, timeout=180)

    each(prepare, operator.hosts)
    return Controller(operator, directory)


@pytest.fixture(scope="module", autouse=True)
def command_lines() -> Iterator[set[bytes]]:
    """Collect the command lines of all processes. The machine sees those of Ansible, and those in the hosts."""
    seen: set[bytes] = set()
    stop = threading.Event()

    def collect() -> None:
        while not stop.wait(0.5):
            for process in filter(str.isdigit, os.listdir("/proc")):
                with contextlib.suppress(OSError), open(f"/proc/{process}/cmdline", "rb") as file:
                    seen.add(file.read().replace(b"\0", b" "))

    thread = threading.Thread(target=collect)
    thread.start()
    yield seen
    stop.set()
    thread.join()


def leaks(controller: Controller, command_lines: set[bytes]) -> set[str]:
    """Return the places that have had one of the cluster's tokens."""
    token = re.compile(rf"({'|'.join(controller.token_ids())})\.[a-z0-9]{{16}}")
    output = controller.log.read_text()
    texts = {"output": output, "command lines": b"\n".join(command_lines.copy()).decode(errors="replace")}
    for host in controller.operator.hosts:
        texts[f"journal of {host.name}"] = host.run("journalctl", "--all", "--output=verbose")
    places = {place for place, text in texts.items() if token.search(text)}
    # Ansible deletes these files at once, but its output names each one that it uploads.
    if "AnsiballZ_command.py" in output:
        places.add("module files")
    return places


def has_last_stage(host: Host) -> bool:
    return host.exists(SPEC) and json.loads(host.read(SPEC))["stage"] == "node"


def test_a_failed_init_shows_its_error(controller: Controller) -> None:
    recap = controller.play(controller.operator.control_planes)
    assert recap.failed == {"cp1"}
    assert re.search(rf'"msg": ".*{BUNDLE}', recap.output)  # the bundle is missing


def test_the_next_run_creates_the_cluster_and_a_failed_join_shows_its_error(controller: Controller) -> None:
    cp1, cp2 = controller.operator.control_planes
    cp1.put(bundle.ensure(controller.operator.version), BUNDLE)
    cp2.run("systemd-run", "--unit=squatter", "python3", "-m", "http.server", "10250")
    recap = controller.play([cp1, cp2])
    assert recap.failed == {"cp2"}
    assert "cp1" in recap.changed
    assert "Port-10250" in recap.output


def test_the_next_run_resumes_the_join(controller: Controller) -> None:
    cp1, cp2 = controller.operator.control_planes
    cp2.run("systemctl", "stop", "squatter")
    recap = controller.play([cp1, cp2])
    assert (recap.changed, recap.failed) == ({"cp2"}, set())


def test_a_new_host_does_not_create_a_second_cluster(controller: Controller) -> None:
    operator = controller.operator
    recap = controller.play(operator.hosts, kubefort_first_host="w1")
    assert recap.failed >= {"cp1", "cp2"}
    assert not operator.workers[0].exists("/usr/bin/kfctl")


def test_only_an_added_host_joins_even_if_the_run_is_interrupted(controller: Controller) -> None:
    operator = controller.operator
    worker = operator.workers[0]
    tokens_before = controller.token_ids()
    with controller.start(operator.hosts, EXAMPLE / "playbook.yaml") as interrupted:
        try:
            until("w1 has the stage node", lambda: has_last_stage(worker), 240, 0.2)
        finally:
            os.killpg(interrupted.pid, signal.SIGKILL)
    # Without the agent, the join cannot finish by itself. Only the list of operations shows that it is unfinished.
    worker.run("systemctl", "stop", "kubefort-agent")
    worker.run("pkill", "--full", "token-[f]ile")
    assert len(controller.token_ids() - tokens_before) == 1

    recap = controller.play(operator.hosts)
    assert (recap.changed, recap.failed) == ({"w1"}, set())
    hosts = json.loads(operator.first.run("kfctl", "nodes", "-o", "json"))
    assert {host["name"]: host["role"] for host in hosts} == {host.name: operator.role(host) for host in operator.hosts}
    assert operator.get("node", "w1")["metadata"]["labels"]["disk"] == "ssd"
    checks.healthy(operator)


def test_another_run_changes_nothing(controller: Controller) -> None:
    tokens_before = controller.token_ids()
    recap = controller.play(controller.operator.hosts)
    assert (recap.changed, recap.failed) == (set(), set())
    assert controller.token_ids() == tokens_before


def test_no_token_has_leaked(controller: Controller, command_lines: set[bytes]) -> None:
    assert any(b"--token-file - " in line for line in command_lines.copy())
    assert leaks(controller, command_lines) == set()


def test_the_leaks_of_a_careless_playbook_are_found(controller: Controller, command_lines: set[bytes]) -> None:
    playbook = controller.directory / "careless.yaml"
    playbook.write_text(CARELESS_PLAYBOOK)
    assert not controller.play([controller.operator.first], playbook).failed
    assert leaks(controller, command_lines) == {"output", "command lines", "journal of cp1", "module files"}
