"""make bench-fleet: measure the coordinator with 100, 1,000 and 5,000 hosts on the `routed` network, with both stores.

Real: the coordinator's process, its SQLite file or a one-member etcd, kfctl, and each host's link and reconciler, with
its own certificate, source address and TLS connection. The hosts run in processes of their own, at the lowest priority.
Simulated: what an agent does to its host, the Kubernetes API and the cluster's etcd. The last two answer in the
coordinator's process: encoding and decoding their responses is included, but HTTP and TLS are not.

All processes start at once, as after a power loss; `power_on_s` is the time until every host has reported. Then:
    rest: `kb_per_host` above a coordinator with three hosts, `idle_cpu_percent` of one core, and `kfctl status`.
    commands: `kfctl nodes`, `doctor` and `backup`, and `dashboard` until its first page has data. Medians of three.
    restart: `reconnect_s`, from SIGTERM until every host has reported to the new process, and `kfctl status` meanwhile.
    frozen: `kfctl status` while one agent is stopped with SIGSTOP.
    upgrade: The coordinator's processor time for `kfctl upgrade apply`, with 10% of the workers at a time, and
        `kfctl status` meanwhile.
    configure: `configure_s` for `kfctl apply` of a kubelet setting, in gated batches of 10% of the workers. Only in
        fleets of up to 1,000 hosts.

`status_s` is the highest median of rest, restart and frozen. In the last line, each top-level field is that of the
largest fleet with the worse store, and `growth` is its processor time per host in the upgrade over that of the smallest
fleet. `memory_over_grpc` is `kb_per_host` over the result of `make bench-grpc-memory` with TLS; its goal is 1.5.

Environment:
    BENCH_HOSTS, BENCH_STORES, BENCH_STEPS: Comma-separated fleet sizes, stores and steps to measure instead of all.
    BENCH_REST_S: Seconds over which the idle processor time is measured (60).
    BENCH_PROFILE: Comma-separated steps for which to print a profile of the coordinator's main thread.
"""

import asyncio
import contextlib
import json
import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent import futures
from functools import partial
from typing import Any, cast

import httpx
import pyrage
from kubefort.model.settings.cluster import StoreKind
from kubefort.system import log

from tests.bench import grpc_memory
from tests.bench.commands import DASHBOARD_LINK
from tests.support.fleet.cluster import NEW, PLANES, names
from tests.support.fleet.running import RunningFleet, enter_namespace, running_fleet

Row = dict[str, Any]
REST_S = float(os.environ.get("BENCH_REST_S", "60"))
MOST_CONFIGURED = 1000
GOALS = ("kb_per_host", "reconnect_s", "status_s", "status_upgrade_s", "idle_cpu_percent")


def setting(name: str, default: str) -> list[str]:
    return os.environ.get(name, default).split(",")


def status(fleet: RunningFleet, *, healthy: bool | None) -> float:
    """Return the seconds that `kfctl status` takes. `healthy` is the verdict to expect, or None for either."""
    seconds, result = fleet.kfctl("status")
    expected = (0, 1) if healthy is None else (0 if healthy else 1,)
    assert result.returncode in expected, f"{result.stdout[-3000:]}{result.stderr}"
    assert result.stdout, f"kfctl did not reach the coordinator: {result.stderr}"
    return seconds


def save_snapshot(fleet: RunningFleet) -> None:
    """Save the first snapshot now. Otherwise the scheduler does, and hosts converge while they should be at rest."""
    command(fleet, "etcd", "snapshot", "save", "first")


def timings(name: str, seconds: list[float]) -> Row:
    return {f"status_{name}_s": round(statistics.median(seconds), 2), f"status_{name}_max_s": round(max(seconds), 2)}


def rest(fleet: RunningFleet) -> Row:
    seconds = [status(fleet, healthy=True) for _ in range(5)]
    time.sleep(REST_S / 4)
    began, used = time.monotonic(), fleet.coordinator.cpu_seconds()
    time.sleep(REST_S)
    share = (fleet.coordinator.cpu_seconds() - used) / (time.monotonic() - began)
    resident = fleet.coordinator.resident_kb()
    assert fleet.ready() == fleet.count, "hosts disconnected at rest"
    return {"rest_kb": round(resident), "idle_cpu_percent": round(100 * share, 1), **timings("rest", seconds)}


def command(fleet: RunningFleet, *arguments: str) -> float:
    seconds, result = fleet.kfctl(*arguments)
    assert result.returncode == 0, f"{result.stdout[-3000:]}{result.stderr[-3000:]}"
    return seconds


def doctor(fleet: RunningFleet) -> float:
    """Accept either verdict: thousands of agents that share this machine's cores can be too slow to answer."""
    seconds, result = fleet.kfctl("doctor")
    assert "connectivity" in result.stderr.lower(), f"{result.stdout[-3000:]}{result.stderr[-3000:]}"
    return seconds


def dashboard(fleet: RunningFleet) -> float:
    """Return the seconds from the start of the command until the first page has its data."""
    began = time.monotonic()
    with fleet.started_kfctl("dashboard") as output:
        server, secret = next(filter(None, map(DASHBOARD_LINK.search, output))).groups()

        def get(path: str, secret: str) -> Row:
            headers = {"Authorization": f"Bearer {secret}"}
            return httpx.get(server + path, headers=headers, timeout=60, trust_env=False).raise_for_status().json()

        get("/api/state", get("/api/session", secret)["secret"])
        return time.monotonic() - began


def wait_until_quiet(fleet: RunningFleet) -> None:
    """Wait while a process of hosts is saturated. Its hundreds of agents would not answer in time."""
    deadline = time.monotonic() + 300
    while max(each.process.cpu_percent(interval=0.5) for each in fleet.hosts) > 60:
        assert time.monotonic() < deadline, "the hosts stay busy"


def commands(fleet: RunningFleet) -> Row:
    wait_until_quiet(fleet)
    recipient = str(pyrage.x25519.Identity.generate().to_public())
    timed = {
        "nodes": partial(command, fleet, "nodes"),
        "doctor": partial(doctor, fleet),
        "backup": partial(command, fleet, "backup", str(fleet.directory / "backup"), f"--recipient={recipient}"),
        "dashboard": partial(dashboard, fleet),
    }
    return {f"{name}_s": round(statistics.median(run() for _ in range(3)), 2) for name, run in timed.items()}


def restart(fleet: RunningFleet) -> Row:
    began = time.monotonic()
    fleet.restart_coordinator()
    serving, seconds = time.monotonic() - began, [status(fleet, healthy=None)]
    while fleet.ready() != fleet.count:
        assert time.monotonic() - began < 900, f"only {fleet.ready()} hosts reconnected"
        seconds.append(status(fleet, healthy=None))
        time.sleep(1.0)
    return {
        "serving_s": round(serving, 1),
        "reconnect_s": round(time.monotonic() - began, 1),
        "restart_cpu_s": round(fleet.coordinator.cpu_seconds(), 1),
        **timings("restart", seconds),
    }


def frozen(fleet: RunningFleet) -> Row:
    fleet.hosts[-1].process.suspend()
    seconds = [status(fleet, healthy=None) for _ in range(3)]
    fleet.hosts[-1].process.resume()
    fleet.wait_until_ready()
    return timings("frozen", seconds)


def restarts(fleet: RunningFleet) -> Counter[str]:
    """Return how often each host's kubelet has restarted so far."""
    return Counter(name for each in fleet.hosts for name in each.ask())


def upgrade(fleet: RunningFleet) -> Row:
    used, before = fleet.coordinator.cpu_seconds(), restarts(fleet)
    argv, meanwhile = ("upgrade", "apply", NEW, "--max-unavailable=10%", "--min-healthy-time=1s", "--yes"), []
    with futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(fleet.kfctl, *argv)
        # In the smallest fleet, the cost of these calls would make `growth` look better.
        while fleet.count > 100 and futures.wait([running], timeout=10).not_done:
            meanwhile.append(status(fleet, healthy=None))
        seconds, result = running.result()
    assert result.returncode == 0, f"{result.stdout[-3000:]}{result.stderr[-3000:]}"
    time.sleep(2.0)  # the last phase sends every host a new spec
    fleet.wait_until_ready()
    used = fleet.coordinator.cpu_seconds() - used
    assert restarts(fleet) - before == Counter(names(fleet.count)), "each kubelet must restart exactly once"
    return {
        "upgrade_s": round(seconds, 1),
        "upgrade_cpu_ms_per_host": round(1000 * used / fleet.count, 1),
        "upgraded_kb": round(fleet.coordinator.resident_kb()),
        **(timings("upgrade", meanwhile) if meanwhile else {}),
    }


def configure(fleet: RunningFleet) -> Row:
    if fleet.count > MOST_CONFIGURED:
        return {}
    file = fleet.directory / "cluster.yaml"
    file.write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\nkubelet: {maxPods: 120}\n")
    argv = ("apply", "-f", str(file), "--max-unavailable=10%", "--min-healthy-time=1s")
    (planned,) = json.loads(fleet.kfctl(*argv, "--dry-run", "-o", "json")[1].stdout)["operations"]
    phases = Counter(each["name"] for each in planned["phases"])
    assert phases["gate"] == phases["reconfigure"] < fleet.count, "expected batches, with a gate after each"
    used, before = fleet.coordinator.cpu_seconds(), restarts(fleet)
    seconds, result = fleet.kfctl(*argv)
    assert result.returncode == 0, f"{result.stdout[-3000:]}{result.stderr[-3000:]}"
    fleet.wait_until_ready()
    assert restarts(fleet) - before == Counter(names(fleet.count)), "each kubelet must restart exactly once"
    return {
        "configure_hosts": fleet.count,
        "configure_s": round(seconds, 1),
        "configure_batches": phases["reconfigure"],
        "configure_gates": phases["gate"],
        "configure_cpu_ms_per_host": round(1000 * (fleet.coordinator.cpu_seconds() - used) / fleet.count, 1),
    }


STEPS: dict[str, Callable[[RunningFleet], Row]] = {
    each.__name__: each for each in (rest, commands, restart, frozen, upgrade, configure)
}


@contextlib.contextmanager
def profiled(fleet: RunningFleet, step: str) -> Iterator[None]:
    wanted = step in setting("BENCH_PROFILE", "") and step != "restart"
    if wanted:
        fleet.coordinator.ask("profile")
    yield
    if wanted:
        fleet.coordinator.ask("print-profile")


def idle_kb(store: StoreKind) -> float:
    """Return the memory of a coordinator that has only the control-plane hosts, and has answered `kfctl status`."""
    with running_fleet(PLANES, store) as fleet:
        fleet.wait_until_ready()
        save_snapshot(fleet)
        status(fleet, healthy=True)
        return fleet.coordinator.resident_kb()


def measure(count: int, store: StoreKind, idle: float) -> Row:
    row: Row = {"hosts": count, "store": store}
    with running_fleet(count, store) as fleet:
        began = time.monotonic()
        fleet.wait_until_ready()
        row["power_on_s"] = round(time.monotonic() - began, 1)
        print(f"{count} hosts, {store}: connected after {row['power_on_s']} s", file=sys.stderr, flush=True)
        save_snapshot(fleet)
        for step in setting("BENCH_STEPS", ",".join(STEPS)):
            with profiled(fleet, step):
                found = STEPS[step](fleet)
            print(f"{count} hosts, {store}, {step}: {json.dumps(found)}", file=sys.stderr, flush=True)
            row |= found
    if "rest_kb" in row:
        row |= {"idle_kb": round(idle), "kb_per_host": round((row["rest_kb"] - idle) / (count - PLANES), 1)}
    if medians := [row[f"status_{step}_s"] for step in ("rest", "restart", "frozen") if f"status_{step}_s" in row]:
        row["status_s"] = max(medians)
    return row


def summary(rows: list[Row]) -> Row:
    """Return the goals' fields for the largest fleet, each from the store that did worse."""
    most, least = max(row["hosts"] for row in rows), min(row["hosts"] for row in rows)
    largest = [row for row in rows if row["hosts"] == most]
    result = {"hosts": most, **{name: max(row[name] for row in largest) for name in GOALS if name in largest[0]}}
    if (cost := "upgrade_cpu_ms_per_host") in largest[0]:
        base = {row["store"]: row[cost] for row in rows if row["hosts"] == least}
        result["growth"] = round(max(row[cost] / base[row["store"]] for row in largest), 2)
    if configured := [row for row in rows if "configure_s" in row]:
        worst = max(configured, key=lambda row: (row["hosts"], row["configure_s"]))
        result |= {name: value for name, value in worst.items() if name.startswith("configure_")}
    return result


def main() -> None:
    """Print the result of each step, then everything as JSON."""
    from tests.support.servers import binaries

    log.setup("error")
    stores = cast(list[StoreKind], setting("BENCH_STORES", "sqlite,etcd"))
    if "etcd" in stores:
        binaries.etcd()  # may need the network
    enter_namespace()
    rows = []
    for store in stores:
        idle = idle_kb(store) if "rest" in setting("BENCH_STEPS", "rest") else 0.0
        rows += [measure(int(count), store, idle) for count in setting("BENCH_HOSTS", "100,1000,5000")]
    result = summary(rows)
    if "kb_per_host" in result:
        least = asyncio.run(grpc_memory.kb_per_connection(grpc_memory.certificate()))
        result |= {"grpc_kb_per_host": least, "memory_over_grpc": round(result["kb_per_host"] / least, 2)}
    print(json.dumps({**result, "fleets": rows}))


if __name__ == "__main__":
    main()
