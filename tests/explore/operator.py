"""An operator who does only what `kfctl doctor -o json` says, from the top, until it has nothing more to say."""

import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import Finding

from tests.explore import steps
from tests.explore.host import COMPONENTS, Host
from tests.explore.process import HostProcess, has_state
from tests.explore.promises import Violation
from tests.explore.simulation import Simulation

MAX_FIXES = 30
MAX_ABORTS = 4
"""An abort leads to other fixes, each of which may need it again. But a schedule starts its operation without end."""
ADVICE = {
    *("BackupMissing", "SingleCoordinator", "KubernetesOutdated", "EvenControlPlaneCount"),
    *("DNSOnOneHost", "NoSchedulableNode", "EtcdOutdated", "ContainerdOutdated", "RuncOutdated"),
}
"""Lasting risks of a cluster that works. The operator accepts them."""


@dataclass
class Operator:
    """Tries each fix once, and again after a repair has changed the situation. `log` is what was said and done.

    A fix that was refused is tried again after any other has had an effect.
    """

    simulation: Simulation
    log: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    _host: Host = field(init=False)
    _tried: set[object] = field(default_factory=set)
    _refused: set[str] = field(default_factory=set)

    def recover(self) -> None:
        """Raise Violation unless the fixes lead to a healthy cluster, and keep the promises on the way."""
        simulation, has_waited = self.simulation, False
        for _ in range(MAX_FIXES):
            steps.take(simulation, "settle")
            findings = self.doctor()
            if not findings and not any(simulation.promises.unhealthy()):
                return
            if any(self._try(finding, fix) for finding in findings for fix in finding.fixes):
                continue
            if simulation.is_busy and all(each.severity != "error" for each in findings):
                self.log.append("waits until the operations have ended")  # one may wait for its maintenance window
                simulation.loop.run_for(86400.0, lambda: not simulation.is_busy)
            elif has_waited:
                break
            else:
                self.log.append("waits for an hour, and starts again")
                simulation.loop.run_for(3600.0)
                has_waited = True
            self._tried.clear()
        raise Violation("dead end", ", ".join(sorted({each.reason for each in findings})) or "doctor says nothing")

    def doctor(self) -> list[Finding]:
        """Return the findings to act on, errors first. Ask the first running host with a coordinator."""
        keepers = self.simulation.keepers
        if not any(each.up for each in keepers):
            self.log.append(f"finds no host to log in to: return {keepers[0].name}")
            for line in (f"return {keepers[0].name}", "settle"):
                steps.take(self.simulation, line)
        self._host = next((each for each in self.simulation.keepers if each.up), keepers[0])
        found = self._ask(self._host)
        elsewhere = (fix.host for each in found for fix in each.fixes if fix.arguments == ("kfctl", "doctor"))
        others = map(self.simulation.host, dict.fromkeys(filter(None, elsewhere)))
        if not self.simulation.has_leader or self.simulation.leader.is_cut != self._host.is_cut:
            found += [one for each in others if each.up and each is not self._host for one in self._ask(each)]
        self.findings = found
        for finding in found:
            first = next((each for each in finding.fixes if each.kind != "inspect"), None)
            if first and first.destructive and not self._is_lost(first):
                raise Violation("harmful advice", f"nothing is lost, but {finding.reason} first advises: {first}")
        return sorted((each for each in found if each.reason not in ADVICE), key=lambda each: each.severity != "error")

    def _ask(self, host: Host) -> list[Finding]:
        return msgspec.json.decode(self.simulation.kfctl("doctor", on=host).stdout, type=list[Finding])

    def _is_lost(self, fix: Fix) -> bool:
        """Return whether what a destructive fix gives up is gone anyway."""
        members = self.simulation.members
        if fix.arguments[1:3] == ("node", "remove"):
            record = self.simulation.coordinator.records.require_host(fix.arguments[3])
            return self.simulation.host(record.name).lost or not record.joined
        if fix.arguments[:3] == ("kubectl", "delete", "node"):
            return all(each.name != fix.arguments[3] for each in members)
        if fix.arguments[1:4] == ("coordinator", "take-over", "--without"):
            named = map(self.simulation.host, fix.arguments[4].split(","))
            return all(each.lost or not has_state(HostProcess(self.simulation, each)) for each in named)
        if fix.arguments[1:3] == ("restore", "--sync"):
            return not self._forgotten_hosts()
        if fix.arguments[1] == "accept-data":
            return self.simulation.promises.may_lose_data
        holders = [each for each in members if each.member is not None and each.member in each.member.raft.members]
        intact = [each for each in holders if each.member and not each.lost and not each.member.corrupt]
        if fix.arguments[1:3] == ("etcd", "rebuild"):
            return all(each.name != fix.arguments[3] for each in intact)
        can_recover = any(
            2 * sum(other.member in each.member.raft.voters for other in intact) > len(each.member.raft.voters)
            for each in intact
            if each.member and each.spec and each.spec.etcd
        )
        return not can_recover and not (
            "--snapshot" in fix.arguments and intact and not self.simulation.promises.may_lose_data
        )

    def _forgotten_hosts(self) -> list[Host]:
        """Return the running hosts that joined after the state that the coordinator now has."""
        simulation = self.simulation
        enrolled = [host for host in simulation.hosts if host.up and host.certificate]
        unknown = [host for host in enrolled if host not in simulation.members]
        return [host for host in unknown if host.name not in simulation.promises.removable]

    def _try(self, finding: Finding, fix: Fix) -> bool:
        """Follow a fix, after repairing the cause that its finding names. Return whether that has done something."""
        line, is_repair = self._repair(finding, fix), True
        if not line and fix.kind == "power-on":
            line = f"return {fix.host}"
        elif not line and fix.kind == "run" and fix.arguments[0] in ("kfctl", "kubectl"):
            line, is_repair = shlex.join(fix.arguments), fix.destructive
            if fix.destructive and not self._is_lost(fix):
                return False
            if fix.arguments[0] == "kfctl" and not self.simulation.state.apart:
                line = f"on {fix.host or self._host.name} {line}"
        if not line or (key := re.sub(r"-\d+$", "", line)) in self._tried:
            return False
        if not steps.take(self.simulation, line):
            self._tried.add(key)
            self._refused.add(key)
            self.log.append(f"no effect: {line}" + f": {self.simulation.output[-250:]!r}" * ("kfctl" in line))
            return False
        self._tried -= self._refused  # this fix may be what a refusal asked for
        self._refused.clear()
        is_repeated = "kfctl" in line and any(each.endswith(f": {line}") for each in self.log)
        aborts = sum(f": {key}-" in each for each in self.log)
        self.log.append(f"{finding.reason}: {line}")
        if (is_repair and not is_repeated) or finding.reason == "HostPaused":
            self._tried.clear()
        elif "kfctl operation abort" not in line or aborts >= MAX_ABORTS:
            self._tried.add(key)
        return True

    def _repair(self, finding: Finding, fix: Fix) -> str:
        """Return the repair of what the finding names. A person can do nothing about a fault that it does not name."""
        simulation = self.simulation
        words = {*re.findall(r"[\w-]+", f"{finding.message} {finding.detail} {fix}"), *finding.hosts, finding.subject}
        for host in (each for each in simulation.hosts if each.name in words and each.up):
            if host.is_cut != self._host.is_cut:
                return "heal"
            for component in (each for each in COMPONENTS if each in words):
                if component in host.broken or (
                    component in host.bad_releases and steps.can_repair(simulation, host, component)
                ):
                    return f"repair {component} {host.name}"
        if fix.arguments == ("kfctl", "config", "edit") and "extraArgs" in words:
            without_bad_flags = {
                name: {"extraArgs": dict.fromkeys(flags)}
                for host in simulation.hosts
                for name, flags in host.bad_flags.items()
                if name in words and name in host.logs
            }
            if without_bad_flags:
                return "apply " + json.dumps({"components": without_bad_flags}, sort_keys=True)
        if finding.reason == "HostDiverged" and fix.arguments[:3] == ("kfctl", "token", "create"):
            for host in self._forgotten_hosts():
                return "heal" if host.is_cut != self._host.is_cut else f"rejoin {host.name}"
        if finding.reason == "EndpointRemoved":
            return 'apply {"endpoint": ""}'
        api = simulation.kubernetes
        is_blocked = api is not None and api.get("poddisruptionbudgets", "web", "default") is not None
        return "unblock-drain" if is_blocked and any(each.partition("-")[0] == "web" for each in words) else ""

    def report(self) -> Iterator[str]:
        """Yield what a person needs to understand a failure."""
        yield from self.log
        for each in (each for each in self.findings if each.reason not in ADVICE):
            yield f"doctor says {each.reason} {each.host}: {each.message} ({each.detail})"
        for state in self.simulation.operations:
            if state.status != "succeeded" and not state.superseded_by:
                waits = [each.waiting_for for each in state.phases if each.waiting_for]
                yield f"{state.id} is {state.status}: {state.error or waits}"
        yield f"in truth: {', '.join(self.simulation.promises.unhealthy())}"
