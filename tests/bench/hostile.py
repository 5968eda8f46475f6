"""make bench-hostile: upgrade 3 control planes by one minor version while an outsider and a worker attack.

The attacker (tests/support/hostile) runs on this machine at a low priority, from four addresses on the lab's network.
It has the key of w1, a real worker whose agent is stopped, and a worker token.

No upgrade can move a host that refuses to be upgraded, so the operator leaves w1 out with `--on-unreachable skip`. The
attacker plays w1's agent from the moment that the upgrade has recorded this, and makes all other attacks from before.

`kfctl status` runs on cp1 once a second, and its time includes starting kfctl. The attacker never answers a health
check. One `kfctl status` waits 8 s to find this out; it is reported as `first_status_s`, and all others as `status_s`.
The hosts share this machine's CPUs with the API load, so two more figures tell the attack from the lack of CPU:
`loaded_status_s` is taken under the load before the attack, and `attacked_status_s` under the attack after the load.
Memory is the RSS of the coordinator's process: when idle before the attack, and the kernel's high-water mark during it.

The exit code is 1 if a goal is missed.
"""

import contextlib
import json
import re
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.bench.upgrade import is_new
from tests.lab import Host, Lab, bundle, each, network
from tests.lab.shell import run
from tests.support.cluster import checks, web
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.upgrade_versions import NEW, OLD, SUITE
from tests.support.hostile.attacks import Target
from tests.support.hostile.process import Attacker
from tests.support.kubeadm.preload import preload

UNIT = "kubefort-coordinator.service"
SETTLE_S = 20.0


@contextlib.contextmanager
def watched_lab() -> Iterator[Lab]:
    """Provide a lab, and save its hosts' logs if an exception occurs."""
    with Lab("bench-hostile") as lab:
        try:
            yield lab
        except Exception:
            lab.logs(Path("build/logs") / lab.name)
            raise


def target_of(operator: Operator) -> Target:
    """Take over the worker, and give this machine the attacker's addresses. They go away with the lab's network."""
    worker, prefix = operator.workers[0], operator.first.address.rpartition(".")[0]
    worker.run("systemctl", "stop", "kubefort-agent.service")
    stolen = Identity(*(worker.read(f"{paths.IDENTITY}/{name}") for name in ("tls.key", "tls.crt", "ca.crt")))
    *outsiders, own = addresses = [f"{prefix}.{last}" for last in range(240, 244)]
    for address in addresses:
        run("ip", "address", "add", f"{address}/32", "dev", network.bridge_name(f"{prefix}.0/24"))
    join = operator.token("worker")
    artifacts = json.loads((bundle.ensure(OLD) / "manifest.json").read_text())["artifacts"]
    largest = max(artifacts, key=lambda artifact: artifact["size"])["sha256"]
    ports = paths.ENROLMENT_PORT, paths.FLEET_PORT
    return Target(
        operator.first.address, *ports, tuple(outsiders), own, stolen, join[join.index("--token") + 1], largest
    )


def main_pid(host: Host) -> str:
    return host.run("systemctl", "show", "--property=MainPID", "--value", UNIT).strip()


def memory_mb(host: Host, pid: str, field: str) -> float:
    found = re.search(rf"^{field}:\s+(\d+) kB", host.run("cat", f"/proc/{pid}/status"), re.MULTILINE)
    assert found is not None
    return round(int(found[1]) / 1000, 1)


def status(host: Host) -> tuple[float, dict[str, Any] | None]:
    """Return the seconds that `kfctl status` takes and its overview, or None. It exits with 1: w1 is not healthy."""
    begin = time.monotonic()
    output = host.run("kfctl", "status", "-o", "json", check=False)
    took = time.monotonic() - begin
    try:
        return took, json.JSONDecoder().raw_decode(output[output.index("{") :])[0]["overview"]
    except ValueError, KeyError:
        print(f"kfctl status failed: {output[:500]!r}", file=sys.stderr)
        return took, None


def summary(times: list[float]) -> dict[str, float]:
    return {"max": round(max(times), 2), "median": round(statistics.median(times), 2), "runs": len(times)}


def statuses(host: Host, runs: int) -> dict[str, float]:
    results = [status(host) for _ in range(runs)]
    assert all(overview is not None for _, overview in results)
    return summary([took for took, _ in results])


def is_connected(overview: dict[str, Any] | None, name: str) -> bool:
    return overview is not None and any(host["name"] == name and host.get("connected") for host in overview["hosts"])


def has_upgrade(overview: dict[str, Any] | None) -> bool:
    return overview is not None and any(each["kind"] == "upgrade" for each in overview.get("operations", ()))


def upgrade_under_attack(operator: Operator, attacker: Attacker) -> tuple[float, list[float], int]:
    """Return the time of the status that finds the worker silent, the times of the others, and how many failed."""
    first, worker = operator.first, operator.workers[0].name
    times, failures, sessions, discovery = [], 0, False, 0.0
    with ThreadPoolExecutor(1) as pool:
        command = ("kfctl", "upgrade", "apply", NEW, "--yes", "--on-unreachable=skip")
        upgrade = pool.submit(first.run, *command, timeout=3000)
        while not upgrade.done():
            took, overview = status(first)
            failures += overview is None
            if not discovery and is_silent(overview, worker):
                discovery = took
            else:
                times.append(took)
            if not sessions and has_upgrade(overview):
                attacker.start_sessions()
                sessions = True
            time.sleep(1.0)
        print(upgrade.result(), file=sys.stderr)
    return discovery, times, failures


def is_silent(overview: dict[str, Any] | None, name: str) -> bool:
    problems = ((overview or {}).get("health") or {}).get("problems", ())
    timeouts = (each for each in problems if each["reason"] == "AgentNotResponding" and name in each.get("hosts", ()))
    return next(timeouts, None) is not None


def main() -> int:
    with watched_lab() as lab:
        operator = Operator.with_hosts(lab, SUITE, OLD, 3, 1)
        operator.settings["store"] = "sqlite"
        first = operator.first
        operator.build_from_file()
        each(lambda host: preload(host, f"/opt/kubefort/bin/{NEW}", NEW), operator.hosts)
        operator.add_bundle(bundle.ensure(NEW))
        web.deploy(operator)
        checks.system_pods_ready(operator)
        target = target_of(operator)
        time.sleep(SETTLE_S)
        quiet = statuses(first, 5)
        assert not is_connected(status(first)[1], operator.workers[0].name)
        pid = main_pid(first)
        idle = memory_mb(first, pid, "VmRSS")
        first.run("tee", f"/proc/{pid}/clear_refs", stdin=b"5")  # resets the high-water mark
        with Load(operator) as load:
            loaded = statuses(first, 10)
            with Attacker(target) as attacker:
                begin = time.monotonic()
                discovery, times, failures = upgrade_under_attack(operator, attacker)
                took = time.monotonic() - begin
                load.settle()
                attacked, counts = statuses(first, 20), attacker.stop()
        print(f"{load.summary()}\n{load.reasons()}", file=sys.stderr)
        assert main_pid(first) == pid, "the coordinator restarted"
        peak = memory_mb(first, pid, "VmHWM")
        assert all(is_new(operator, host.name) for host in operator.control_planes)
    accepted = counts.pop("accepted")
    assert counts.get("worker_sessions"), "the worker never connected as its agent"
    line = {
        "bench": "hostile",
        "ours": peak,
        "peer": idle,
        "ratio": round(peak / idle, 2),
        "unit": "MB",
        "idle_mb": idle,
        "peak_mb": peak,
        "failed_requests": len(load.failed),
        "requests": load.done + len(load.failed),
        "status_s": summary(times),
        "first_status_s": round(discovery, 2),
        "quiet_status_s": quiet,
        "loaded_status_s": loaded,
        "attacked_status_s": attacked,
        "failed_statuses": failures,
        "upgrade_s": round(took, 1),
        "accepted_attacks": accepted,
        "attacks": counts,
    }
    print(json.dumps(line))
    return int(bool(load.failed or failures or accepted) or max(times) > 1.0 or peak >= 2 * idle)


if __name__ == "__main__":
    sys.exit(main())
