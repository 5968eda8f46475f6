"""make bench-fanout: bring one changed file to 50 hosts and confirm it, with Kubefort and with ansible-core.

Each host is a network namespace on one bridge, with an agent process and an sshd. Both tools are timed from the start
of their command to its exit, so the start of Python counts for both. They take turns, after one run to warm up, and the
content of every host's file is checked after each run.

Kubefort: `kfctl apply -f cluster.yaml` with one changed entry of `files`. It returns when all hosts have reported that
they converged. kfctl, the coordinator (SQLite, the routed pod network), TLS, the agent and its writes are real. Not
real: each host's root is a directory on the same disk, and it runs no Kubernetes. So an agent manages only the files,
and does not check its units, images and routes again as a real one does. The Kubernetes API and etcd are fakes, which
this change does not call.

ansible-core: a playbook with one `copy` task over OpenSSH, with pipelining, 50 forks, open ControlPersist connections,
a configured interpreter, no `become` and no fact gathering.

All hosts share this machine's processors with the coordinator and with Ansible's controller.

Environment:
    BENCH_HOSTS: The number of hosts (50).
    BENCH_RUNS: The number of timed runs (3).
"""

import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.bench.ansible_peer import Ansible
from tests.lab.shell import run, say, until
from tests.support.fleet.cluster import OLD, names
from tests.support.fleet.in_namespace import start_coordinator
from tests.support.netns.star import Namespace, star

PATH = "/etc/example/app.conf"


class Kubefort:
    """A coordinator on the hub, and an agent on each host."""

    def __init__(self, directory: Path, hub: Namespace, hosts: Sequence[Namespace]) -> None:
        self._directory, self._hub = directory, hub
        self.files = [directory / host.name / PATH.lstrip("/") for host in hosts]
        coordinator = start_coordinator(directory, hub, len(hosts))
        for host in hosts:
            host.spawn(sys.executable, "-m", "tests.support.fleet.file_agent", directory, host.name, hub.address)
        until("all agents to converge", lambda: coordinator.ready() == len(hosts), 300, 0.5)

    def change(self, content: str) -> None:
        """Apply a cluster.yaml with this content of the file. Raises CommandError unless all hosts converge."""
        file = {"path": PATH, "content": content, "mode": "0644", "allHosts": True}
        cluster = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "kubernetesVersion": OLD, "files": [file]}
        (self._directory / "cluster.yaml").write_text(json.dumps(cluster))
        argv = self._hub.command(Path(sys.executable).with_name("kfctl"), "apply", "-f", "cluster.yaml", "--yes")
        run(*argv, cwd=self._directory, env={"KUBEFORT_CONFIG": str(self._directory / "kfctl.json")}, timeout=300)


def timed(change: Callable[[str], None], files: Sequence[Path], content: str) -> float:
    """Return the seconds that the change took. Exits if a host lacks the content afterwards."""
    began = time.monotonic()
    change(content)
    took = time.monotonic() - began
    if wrong := [str(file) for file in files if not file.exists() or file.read_text() != content]:
        raise SystemExit(f"the command succeeded, but {len(wrong)} files lack the new content, such as {wrong[0]}")
    return took


def main() -> None:
    count, runs = int(os.environ.get("BENCH_HOSTS", "50")), int(os.environ.get("BENCH_RUNS", "3"))
    with (
        tempfile.TemporaryDirectory(prefix="fanout-", dir="/var/tmp") as temporary,
        star(directory := Path(temporary), list(names(count))) as (hub, hosts),
    ):
        ansible = Ansible(directory / "ansible", hub, hosts, PATH)
        tools: dict[str, Kubefort | Ansible] = {"kubefort": Kubefort(directory, hub, hosts), "ansible": ansible}
        times: dict[str, list[float]] = {name: [] for name in tools}
        for number in range(runs + 1):
            for name, tool in tools.items():
                took = timed(tool.change, tool.files, f"revision = {number}\n" + "setting = value\n" * 64)
                say(f"{name}: {took:.2f} s" + ("" if number else " (to warm up)"))
                times[name] += [round(took, 3)] if number else []
    ours, peer = (round(statistics.median(each), 3) for each in times.values())
    result = {"hosts": count, "kubefort_s": ours, "ansible_s": peer, "runs_s": times, "ratio": round(ours / peer, 4)}
    print(json.dumps(result))


if __name__ == "__main__":
    main()
