"""make bench-fencing: how soon a dead worker's pod runs elsewhere, and what is never fenced. The last line is JSON.

Three control-plane hosts, one coordinator and two workers have emulated BMCs: IPMI for w1, and Redfish for w2. The pod
of a one-replica StatefulSet writes its UID to a witness on the machine, which no partition cuts off.

    recovery_s      The median time from a power cut or a freeze until the witness hears from the other worker.
    two_writers     The pods that wrote after their replacement had, in all sections.
    wrongly_fenced  The hosts that were switched, restarted or tainted although they should not have been.
    failed          The sections that did not finish, or whose refusal had another reason than expected.

Sections (from `stopped` on, each fault lasts at least 80 seconds, and no host may be switched off or tainted):
    recovery: Five power cuts and freezes of the pod's host, with IPMI and Redfish in turns. Expected: Fenced, and
        powered on.
    partition: Each worker is cut off from the other hosts while its pod keeps writing. Expected: Fenced, and
        powered on.
    stopped: One worker's agent is stopped, and the other's kubelet. Expected: `SignsOfLife` for the first.
    stopped_both: The agent and the kubelet of one worker are stopped. Expected: `SignsOfLife`.
    swapped_bmc: The workers' BMCs swap addresses, and one worker is cut off. Expected: `WrongBMC`.
    ignored_off: A worker is cut off, and its BMC acknowledges "off" but stays on. Expected: `AttemptFailed`.
    dead_switch: Both workers are cut off. Expected: `TooManyMissing`.
    isolated_coordinator: The only coordinator reaches the BMCs and no host, with `maxMissing: 4`. Expected:
        `MayBeCutOff`.
    overload: Busy CPUs and pod churn, as in `make bench-overload`. Expected: No fence.

Environment:
    BENCH_SECTIONS: The sections to run, separated by commas (default: all of SECTIONS).
    BENCH_ROUNDS: The number of power cuts and freezes (default 5).
"""

import json
import os
import statistics
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab import Host, Lab, LabError, say, step, until
from tests.support.cluster import checks, power
from tests.support.cluster.operator import Operator
from tests.support.cluster.overload import overload
from tests.support.paths import REPOSITORY

SECTIONS = (
    *("recovery", "partition", "stopped", "stopped_both", "swapped_bmc", "ignored_off"),
    *("dead_switch", "isolated_coordinator", "overload"),
)
CHOSEN = os.environ.get("BENCH_SECTIONS", ",".join(SECTIONS)).split(",")
ROUNDS = int(os.environ.get("BENCH_ROUNDS", "5"))
HOLD_S = 80
"""How long a fault lasts that must not cause a fence: longer than the goal for a whole recovery."""
KUBELET_DROP_IN = "/run/systemd/system/kubelet.service.d/broken.conf"


class Bench:
    """The cluster, the sections, and their results so far."""

    def __init__(self, operator: Operator, witness: power.Witness) -> None:
        self.operator, self.lab, self.witness = operator, operator.lab, witness
        self.rounds: list[dict[str, Any]] = []
        self.wrong: list[str] = []
        self.refusals: dict[str, dict[str, str]] = {}
        self.notes: dict[str, float] = {}
        self.section = ""
        self._tainted: set[str] = set()

    @property
    def workers(self) -> tuple[Host, Host]:
        """The worker that runs the pod, and the other."""
        busy, idle = sorted(self.operator.workers, key=lambda host: host.name != self.witness.last.node)
        return busy, idle

    def cut_off(self, *hosts: Host) -> None:
        for host in hosts:
            self.lab.partition([host], [other for other in self.operator.hosts if other != host])

    @contextmanager
    def spared(self, but: Host | None = None, asked: Host | None = None) -> Iterator[None]:
        """Record each host except `but` that is switched, restarted or tainted. The BMC of `asked` may get requests."""
        hosts, begin = [host for host in self.operator.hosts if host != but], time.time()
        boots = {host: power.boot_id(host) for host in hosts}
        self._tainted = set()
        try:
            yield
        finally:
            for host in hosts:
                switched = host != asked and self.lab.bmc(host).requests(begin)
                if switched or power.boot_id(host) != boots[host] or host.name in self._tainted:
                    self.wrong.append(f"{self.section}: {host.name}")

    def hold(self, expected: dict[Host, str], silent: list[Host], api: Host | None = None, more_s: float = 0) -> None:
        """Wait for HOLD_S, and up to `more_s` longer for the refusals. Check that Kubernetes has lost `silent`."""
        begin, wanted = time.monotonic(), {host.name: reason for host, reason in expected.items()}
        while True:
            time.sleep(5)
            nodes = power.nodes(api or self.operator.first)
            self._tainted |= {name for name, node in nodes.items() if power.TAINT in power.taints(node)}
            if (held := time.monotonic() - begin) >= HOLD_S:
                found = self.refusals[self.section] = power.refusals(self.operator.first)
                if found == wanted or held >= HOLD_S + more_s:
                    break
        lost = {name for name, node in nodes.items() if not checks.condition(node, "Ready")}
        assert (found, lost) == (wanted, {host.name for host in silent}), (found, lost)

    def round(self, fault: str) -> None:
        """Let the pod's host fail, and wait until it has been fenced and is back."""
        host, old = self.workers[0], self.witness.last
        bmc, boot = self.lab.bmc(host), power.boot_id(host)
        with self.spared(but=host):
            begin = time.time()
            if fault == "freeze":
                power.freeze(host)
            else:
                (self.cut_off if fault == "partition" else self.lab.cut_power)(host)
            took = self.witness.wait_for_move(old, 180).at - begin
            self.rounds.append({"fault": fault, "bmc": bmc.protocol, "recovery_s": round(took, 1)})
            say(json.dumps(self.rounds[-1]))
            if fault == "partition":
                assert any(each.pod == old.pod and each.at > begin + 30 for each in self.witness.writes)
                until(f"{host.name} has started again", lambda: power.boot_id(host) not in ("", boot), 60, 1)
                host.wait_boot()
                self.lab.heal()
            if fault == "power cut":  # nothing shows that no person switched it off
                held = {host.name: "HeldOff"}
                self.operator.retry("it is held off", lambda: power.refusals(self.operator.first) == held, 120)
                self.operator.kfctl("node", "power", "on", host.name)
            power.wait_until_whole(self.operator)
            self._tainted = power.tainted(self.operator)
        asked = power.requests(self.operator, begin)
        assert asked == {host.name: ["on"] if fault == "power cut" else ["off", "on"]}, asked
        self.operator.kfctl("node", "power", "on", host.name)  # otherwise its next failure would leave it off

    def recovery(self) -> None:
        """The pod changes sides in each round, so this order gives each protocol both faults."""
        for number in range(ROUNDS):
            self.round("freeze" if number % 4 in (1, 2) else "power cut")

    def partition(self) -> None:
        for _ in self.operator.workers:
            self.round("partition")

    def stopped(self) -> None:
        """Stop one worker's agent and the other's kubelet. If one masked the other, the reason would differ."""
        busy, idle = self.workers
        with self.spared(), _without_agent(idle), _without_kubelet(busy):
            self.hold({idle: "SignsOfLife"}, [busy])

    def stopped_both(self) -> None:
        """Only the probe from other hosts speaks for this host."""
        host = self.workers[0]
        with self.spared(), _without_agent(host), _without_kubelet(host):
            self.hold({host: "SignsOfLife"}, [host])

    def swapped_bmc(self) -> None:
        busy, idle = self.workers
        try:
            self.lab.wire(self.lab.bmc(busy), idle)
            self.lab.wire(self.lab.bmc(idle), busy)
            with self.spared():
                self.cut_off(busy)
                self.hold({busy: "WrongBMC"}, [busy])
                self.lab.heal()
                power.wait_until_whole(self.operator)
        finally:
            for host in busy, idle:
                self.lab.wire(self.lab.bmc(host), host)

    def ignored_off(self) -> None:
        host, begin = self.workers[0], time.time()
        bmc = self.lab.bmc(host)
        try:
            bmc.ignore_off()
            with self.spared(asked=host):
                self.cut_off(host)
                # The second attempt follows the first at once, so the refusal shows only after both.
                self.hold({host: "AttemptFailed"}, [host], more_s=130)
                self.lab.heal()
                power.wait_until_whole(self.operator)
        finally:
            bmc.ignore_off(ignore=False)
        assert {*bmc.requests(begin)} == {"off"}

    def dead_switch(self) -> None:
        """The switch of both workers dies. The control plane and the BMCs are on others."""
        workers = self.operator.workers
        with self.spared():
            self.cut_off(*workers)
            self.hold(dict.fromkeys(workers, "TooManyMissing"), workers)
            self.lab.heal()
            power.wait_until_whole(self.operator)

    def isolated_coordinator(self) -> None:
        """The coordinator reaches every BMC and no host. `maxMissing` is raised, so that it is not what protects."""
        first, *others = self.operator.hosts
        try:
            power.apply(self.operator, fencing={"enabled": True, "maxMissing": len(others)})
            with self.spared():
                self.cut_off(first)
                self.hold(dict.fromkeys(others, "MayBeCutOff"), [first], api=others[0])
                self.lab.heal()
                power.wait_until_whole(self.operator)
        finally:
            self.lab.heal()
            power.apply(self.operator)

    def overload(self) -> None:
        with self.spared():
            self.notes["load_average"] = overload(self.operator, [], HOLD_S, calls=4).load_average
            self._tainted = power.tainted(self.operator)

    def run(self, section: str) -> bool:
        """Run a section and return whether it finished. After a failure, try to repair the cluster for the next."""
        self.section = section
        try:
            with step(section):
                power.wait_until_whole(self.operator)
                until("the pod writes", lambda: self.witness.last.at > time.time() - 2, 120)
                getattr(self, section)()
        except LabError, AssertionError:
            traceback.print_exc()
            self.lab.logs(REPOSITORY / "build/logs/bench-fencing" / section)
            self.lab.heal()
            for host in self.operator.workers:
                action = ("cycle", "--yes") if power.is_frozen(host) else ("on", "--force")
                self.operator.first.run("kfctl", "node", "power", *action, host.name, check=False, timeout=300)
            return False
        return True

    def results(self) -> dict[str, Any]:
        times = [each["recovery_s"] for each in self.rounds if each["fault"] != "partition"]
        return {
            "bench": "fencing",
            "recovery_s": statistics.median(times) if len(times) == ROUNDS else None,
            "two_writers": self.witness.two_writers(),
            "wrongly_fenced": len(self.wrong),
            "wrong": self.wrong,
            "rounds": self.rounds,
            "refusals": self.refusals,
            **self.notes,
        }


@contextmanager
def _without_agent(host: Host) -> Iterator[None]:
    host.run("systemctl", "stop", "kubefort-agent")
    try:
        yield
    finally:
        host.run("systemctl", "start", "kubefort-agent")


@contextmanager
def _without_kubelet(host: Host) -> Iterator[None]:
    """Stop the kubelet so that the agent cannot start it."""
    host.write(KUBELET_DROP_IN, "[Service]\nExecStartPre=/bin/false\n")
    host.run("sh", "-c", "systemctl daemon-reload && systemctl stop kubelet")
    try:
        yield
    finally:
        host.run("sh", "-c", f"rm -f {KUBELET_DROP_IN}; systemctl daemon-reload; systemctl restart kubelet")


def measure(operator: Operator) -> dict[str, Any]:
    with power.witnessed(operator) as witness:
        bench, failed = Bench(operator, witness), []
        for section in CHOSEN:
            if not bench.run(section):
                failed.append(section)
            say(json.dumps(bench.results()))
        return {**bench.results(), "sections": CHOSEN, "failed": failed}


def main() -> int:
    if unknown := sorted({*CHOSEN} - {*SECTIONS}):
        raise LabError(f"BENCH_SECTIONS has {', '.join(unknown)}, expected some of {', '.join(SECTIONS)}")
    with Lab("bench-fencing") as lab:
        try:
            results = measure(power.build(lab))
        finally:
            lab.logs(REPOSITORY / "build/logs/bench-fencing")
    print(json.dumps(results))
    return 1 if results["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
