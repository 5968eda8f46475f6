"""The README's commands for one host run as they are written, after plain `su`, on a Debian 13 without a runtime.

The sites are a local copy. `kfctl init` gets two more flags, because neither the default Kubernetes version nor the
enforcer of network policies is packaged.
To debug in a few minutes, run only the container: `pytest -s tests/e2e/vm/test_readme.py -k container`.
"""

import re
from pathlib import Path

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.vm import VirtualMachine
from tests.support.cluster import checks, kernel, sites
from tests.support.cluster.bare_host import PURGE
from tests.support.cluster.operator import NO_ENFORCER, Operator, package
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.timeout(7200)

HEADING = "## Start with one host"
HOME = "/home/alice"
USER_PATH = "/usr/local/bin:/usr/bin:/bin:/usr/local/games:/usr/games"
"""ENV_PATH in Debian's /etc/login.defs, which `su` without `-` keeps."""
ROOT_PASSWORD = "lab-only"


def readme_commands() -> list[str]:
    """Return the lines of the shell blocks under HEADING."""
    section = (REPOSITORY / "README.md").read_text().partition(f"\n{HEADING}\n")[2].partition("\n## ")[0]
    script = "".join(re.findall(r"^ *```shell\n(.*?)^ *```$", section, re.MULTILINE | re.DOTALL))
    commands = [line.strip() for line in script.replace("\\\n", "").splitlines() if line.strip()]
    assert any("kfctl init" in command for command in commands), f"README.md has no `kfctl init` under {HEADING}"
    return commands


def after_su(host: Host, command: str) -> str:
    """Run a command as alice does who has typed `su` and root's password in her home directory. Return its output."""
    as_alice = ("runuser", "--user=alice", "--", "env", f"--chdir={HOME}", f"PATH={USER_PATH}", f"HOME={HOME}")
    su = ("su", f"--command=exec 2>&1; {command}")
    return host.run(*as_alice, *su, stdin=f"{ROOT_PASSWORD}\n".encode(), timeout=900)


def bare_host(lab: Lab, kind: str) -> Host:
    """Create a host without a container runtime, on which alice has the package in her home directory."""
    host = lab.create(kind, "trixie", vm=kind == "vm")
    if kind == "container":
        host.run("sh", "-ec", PURGE, timeout=120)
    assert host.run("sh", "-c", "command -v containerd; command -v runc; true") == ""
    host.run("useradd", "--create-home", "alice")
    host.run("chpasswd", stdin=f"root:{ROOT_PASSWORD}\n".encode())
    host.put(package(), f"{HOME}/{package().name}")
    assert after_su(host, 'echo "$(id -u) $PATH"').split() == ["0", USER_PATH]
    return host


@pytest.mark.parametrize("kind", ["container", "vm"], ids=["container", "virtual-machine"])
def test_the_commands_for_one_host(lab: Lab, kind: str, tmp_path: Path) -> None:
    commands = readme_commands()
    lab.observe()
    lab.down()  # an emulated host needs all the cores
    host = bare_host(lab, kind)
    operator = Operator(lab, "trixie", CURRENT, [host], [])
    minor_version = CURRENT.rpartition(".")[0]
    init = f"kfctl init --kubernetes-version {minor_version} {NO_ENFORCER}"
    with sites.serving_sites(host, CURRENT, tmp_path) as served:
        if isinstance(host, VirtualMachine):
            host.slow_down_clock()  # only now, or the sites' certificate would be in the host's future
        for command in commands:
            with operator.steps.step(command):
                print(after_su(host, command.replace("kfctl init", init)))
    assert served.used == set(sites.NAMES)

    timeout = 120 * host.time_factor
    checks.nodes_ready(operator, timeout)
    (pod,) = operator.get("pods")["items"]
    url = f"http://{pod['status']['podIP']}/"
    operator.retry("the README's pod answers", lambda: host.run("curl", "-sS", url) == sites.PAGE, timeout)
    if kind == "vm":
        profile = operator.kubectl("exec", pod["metadata"]["name"], "--", "cat", "/proc/1/attr/current")
        assert profile.strip() == f"{kernel.DEFAULT_PROFILE} (enforce)"
    print(f"\n{operator.steps.table()}")
