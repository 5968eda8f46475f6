"""Run one connectivity check.

    choose nodes ─▶ create a Service and a pod on each ─▶ wait ─▶ connect ─▶ repeat what failed ─▶ delete everything

Each pod connects to the next two in a ring, so that a broken node fails more often than its peers. Meanwhile,
the API servers try the kubelets.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec
from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import seconds
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.bounds import is_address
from kubefort.model.document import Object
from kubefort.model.hosts.connectivity import (
    HOST_PORTS,
    NAMESPACE,
    STEPS,
    ConnectivityAnswer,
    ConnectivityRequest,
    ConnectivityTarget,
    Step,
)

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.clients.kubernetes.client import MANY, KubernetesClient, readiness
from kubefort_coordinator.core.clients.kubernetes.objects.shapes import SYSTEM, image
from kubefort_coordinator.core.clients.kubernetes.workloads import pod_ready
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.features.health.cluster import ready_client
from kubefort_coordinator.features.health.connectivity import kubelets, objects
from kubefort_coordinator.features.health.connectivity.verdict import ConnectivityEvidence, judge
from kubefort_coordinator.features.health.nodes import pressures

SAMPLE = 12
PEERS = 2
POLL_S = 0.25
REPEAT_S = 2.4
ANSWER_S = 4.0
DELETE_S = 2.0
ERROR_AFTER_S = 8.0
"""A pod for which the kubelet reports an error gets this long to start nevertheless."""
PEER_GRACE_S = 3.0
"""The least time to wait for the pods on other nodes once those on the nodes in question have started."""
SCAN = 500
SCAN_S = 2.0
"""How many kubelets are tried to choose a sample, and how long each may take."""
ADMISSION_S = 15.0
"""Longer than the API server waits for a webhook by default, so that its error names one that hangs."""


@dataclass(frozen=True)
class ConnectivityTimeouts:
    """Seconds for the pods to start, for a connection to succeed, and for everything.

    With `final`, they are long enough to call a pod that has not started a failure.
    """

    start_s: float
    connect_s: float
    total_s: float
    final: bool = True


QUICK = ConnectivityTimeouts(11.0, 4.0, 22.0, final=False)
BACKGROUND = ConnectivityTimeouts(50.0, 10.0, 120.0)
OPERATION = ConnectivityTimeouts(120.0, 10.0, 200.0)


async def run(
    coordinator: Coordinator, names: Sequence[str], timeouts: ConnectivityTimeouts
) -> dict[str, NodeCheckResult]:
    """Check the first SAMPLE of these nodes against each other, or against peers if they are too few.

    Store and return the results. A node has none if it is disconnected or unhealthy, which other checks report, or if
    the API is unavailable.
    """
    results = coordinator.connectivity
    state = _Run(coordinator, timeouts, coordinator.monotonic())
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeouts.total_s), results.at_once:
            results.runs.add(state.name)
            try:
                await state.perform(names)
            except KubefortError:
                return {}
            finally:
                deleting = background.start(_delete(coordinator, state))
            await asyncio.wait({deleting}, timeout=DELETE_S)
    found = state.results()
    for name, result in found.items():
        results.put(name, result)
    return {name: results.by_node[name] for name in found}


def by_age(coordinator: Coordinator, names: Iterable[str]) -> list[str]:
    """Order nodes for a sample: those with an open fault, and then those that were checked longest ago."""
    known = coordinator.connectivity.by_node
    return sorted(
        names, key=lambda name: (not known[name].open, known[name].at) if name in known else (True, -math.inf)
    )


async def suspects_first(coordinator: Coordinator, names: Iterable[str]) -> list[str]:
    """Order nodes `by_age`, but begin with those beyond the sample whose kubelet an API server does not reach."""
    ordered = by_age(coordinator, names)
    servers = _api_servers(coordinator)
    rest = [name for name in ordered if _is_usable(coordinator, name)][SAMPLE:SCAN] if servers else []
    offset = secrets.randbelow(len(servers) or 1)
    through = {name: servers[number % len(servers)] for number, name in enumerate(rest, offset)}

    async def attempt(name: str) -> KubefortError | None:
        return await kubelets.failure(coordinator, through[name], name, SCAN_S)

    found = await fan_out(rest, attempt, timeout=None, total=1.5 * SCAN_S)
    return sorted(ordered, key=lambda name: not found.results.get(name))


def _api_servers(coordinator: Coordinator) -> list[str]:
    return [host.name for host in coordinator.hosts.control_planes() if _is_usable(coordinator, host.name)]


async def _delete(coordinator: Coordinator, state: _Run) -> None:
    try:
        if state.api is not None:
            await objects.delete(state.api, (), state.name)
    except KubefortError:
        coordinator.connectivity.has_leftovers = True
    finally:
        coordinator.connectivity.runs.discard(state.name)
    coordinator.connectivity.has_leftovers |= not state.is_created  # a request that timed out may still take effect


def _is_usable(coordinator: Coordinator, name: str) -> bool:
    host = coordinator.records.host(name)
    session = coordinator.sessions.session(name)
    if host is None or host.leaving or not session.connections or session.status is None:
        return False
    return not any(condition.failed for condition in session.status.conditions)


def _is_in_service(coordinator: Coordinator, name: str, *, changing: bool) -> bool:
    """Return False for a host that an operation is working on."""
    host = coordinator.records.require_host(name)
    return not changing or (host.cordon is None and host.attempt is None)


def in_service(coordinator: Coordinator) -> list[str]:
    """Return the nodes whose pods should work now."""
    changing = coordinator.hosts.are_changing()
    names = (host.name for host in coordinator.hosts.members())
    return [name for name in names if _is_in_service(coordinator, name, changing=changing)]


@dataclass
class _Run:
    """The progress of one check. `outcomes` has the steps that were tried on each node, with None if they work."""

    coordinator: Coordinator
    timeouts: ConnectivityTimeouts
    began: float
    name: str = field(default_factory=lambda: f"check-{secrets.token_hex(4)}")
    api: KubernetesClient | None = None
    is_created: bool = True
    is_finished: bool = False
    asked: Sequence[str] = ()
    outcomes: dict[str, dict[Step, FailedStep | None]] = field(default_factory=dict)

    async def perform(self, names: Sequence[str]) -> None:
        api = await ready_client(self.coordinator)
        ports = await self._choose(api, names)
        if not self.asked:
            return
        trying = [background.start(self._try_kubelet(name)) for name in ports]
        try:
            await self._try_pods(api, ports)
            await asyncio.gather(*trying)
        finally:
            for each in trying:
                each.cancel()
        self.is_finished = True

    async def _try_kubelet(self, name: str) -> None:
        if servers := _api_servers(self.coordinator):
            seconds = self.timeouts.connect_s
            final = self.timeouts.final
            fault = await kubelets.fault(self.coordinator, servers, name, self._ask, seconds, final=final)
            self.outcomes[name]["kubelet"] = self._unless_busy(fault) if fault and not fault.cause else fault

    async def _try_pods(self, api: KubernetesClient, ports: Mapping[str, int]) -> None:
        self.api = api
        self.is_created = False
        api.timeout, timeout = ADMISSION_S if self.timeouts.final else api.timeout, api.timeout
        service, wanted = await self._create(api, ports)
        api.timeout = timeout
        addresses = await self._wait_for_pods(api, wanted)
        results = self.coordinator.connectivity
        results.not_started = results.not_started.union(wanted).difference(addresses)
        await self._connect(api, service, addresses, wanted)

    def results(self) -> dict[str, NodeCheckResult]:
        """A peer gets a result only if its pod has started, because it was given less time."""
        found = {}
        for name, outcomes in self.outcomes.items():
            worked = tuple(step for step in STEPS if step in outcomes and outcomes[step] is None)
            faults = tuple(fault for step in STEPS if (fault := outcomes.get(step)))
            if not self.is_finished and all(each.kind == "refused" or each.step == "kubelet" for each in faults):
                step = next((step for step in STEPS if step not in outcomes), STEPS[-1])
                faults += (FailedStep(step, "slow", f"the check did not finish within {self.timeouts.total_s:g} s"),)
            if name in self.asked or ("start" in worked and self.is_finished):
                status = self.coordinator.sessions.session(name).status
                found[name] = NodeCheckResult(worked, faults, self.began, status.boot_id if status else "")
        return found

    async def _choose(self, api: KubernetesClient, names: Sequence[str]) -> dict[str, int]:
        """Return the nodes that take part, each with a free host port or 0."""
        coordinator = self.coordinator
        known = self.coordinator.connectivity.by_node
        asked = [name for name in names if _is_usable(coordinator, name)][:SAMPLE]
        others = (name for name in in_service(coordinator) if name not in asked and _is_usable(coordinator, name))
        faulty = {name for name in known if known[name].open}
        late = coordinator.connectivity.not_started
        peers = sorted(by_age(coordinator, others), key=lambda name: (name in faulty, name in late))
        chosen = [*asked, *peers[: max(0, PEERS + 1 - len(asked))]]

        nodes = await asyncio.gather(*(api.get("Node", name) for name in chosen))
        ready = [
            n for n, each in zip(chosen, nodes, strict=True) if each and readiness(each)[0] and not pressures(each)
        ]
        for name in (name for name in names if name in known):
            if not (name in ready if name in chosen else _is_usable(coordinator, name)):
                del known[name]
        answers = dict(
            zip(ready, await asyncio.gather(*(self._ask(name, ConnectivityRequest()) for name in ready)), strict=True)
        )
        self.asked = [name for name in asked if answers.get(name)]  # a silent agent's last result stays
        self.outcomes = {name: {} for name in ready if answers[name]}
        return {name: each.port if each.port in HOST_PORTS else 0 for name, each in answers.items() if each}

    async def _ask(self, name: str, request: ConnectivityRequest) -> ConnectivityAnswer | None:
        with contextlib.suppress(TimeoutError):
            wait = ANSWER_S if not self.timeouts.final else 4 * ANSWER_S
            return await self.coordinator.questions.pods.ask(name, request, request.seconds + wait)
        return None

    async def _create(self, api: KubernetesClient, ports: Mapping[str, int]) -> tuple[str, dict[str, Object]]:
        """Return the Service's address, or "" if it has none, and the pods that were created."""
        owner = await objects.prepare(api)
        if isinstance(owner, FailedStep):
            self._note(ports, self._unless_busy(owner))
            return "", {}
        if fault := await objects.create(api, objects.service(self.name)):
            self._note(ports, replace(fault, step="service") if fault.kind == "refused" else self._unless_busy(fault))
            if fault.kind != "refused":
                return "", {}

        async def place(number: int, name: str) -> Object | None:
            pause = image(self.coordinator.publisher.spec(name).running.artifacts, "pause")
            pod = objects.pod(self.name, number, name, pause, ports[name], owner)
            fault = await objects.create(api, pod)
            if fault and fault.kind == "refused" and ports[name]:  # the Pod Security Standards forbid host ports
                self._note([name], replace(fault, step="host-port"))
                fault = await objects.create(api, pod := objects.pod(self.name, number, name, pause, 0, owner))
            self.outcomes[name]["create"] = fault and self._unless_busy(fault)
            return None if fault else pod

        pods = await asyncio.gather(*(place(*each) for each in enumerate(ports)))
        self.is_created = all(pods)
        service = await api.get("Service", self.name, NAMESPACE) or {}
        return service.get("spec", {}).get("clusterIP", ""), {n: pod for n, pod in zip(ports, pods, strict=True) if pod}

    def _is_busy(self, *names: str) -> bool:
        """Return whether one of these hosts, or a control-plane host, is overloaded."""
        hosts = (*names, *(host.name for host in self.coordinator.hosts.control_planes()))
        return any((status := self.coordinator.sessions.session(host).status) and status.busy for host in hosts)

    def _unless_busy(self, fault: FailedStep) -> FailedStep:
        return replace(fault, kind="slow") if fault.kind == "failed" and self._is_busy() else fault

    def _note(self, names: Iterable[str], fault: FailedStep) -> None:
        for name in names:
            self.outcomes[name][fault.step] = fault

    async def _wait_for_pods(self, api: KubernetesClient, wanted: Mapping[str, Object]) -> dict[str, str]:
        """Return the address of each pod that has started, in the IP family of Services."""
        ipv6 = ":" in self.coordinator.records.require_cluster().cluster.service_subnets[0]
        began = time.monotonic()
        waiting = dict(wanted)
        found = dict[str, str]()
        end = began + self.timeouts.start_s
        explain_at = began + min(ERROR_AFTER_S, self.timeouts.start_s)
        while waiting:
            listed = await api.list("Pod", NAMESPACE, labels=f"{objects.RUN}={self.name}")
            live = {each["metadata"]["name"]: each for each in listed}
            now = time.monotonic()
            for name, pod in [(name, live.get(each["metadata"]["name"])) for name, each in waiting.items()]:
                if pod and pod_ready(pod) and (address := _address(pod, ipv6=ipv6)):
                    found[name] = address
                    self.outcomes[name]["start"] = None
                    del waiting[name]
                elif now >= min(end, explain_at):
                    fault = await objects.why_not_started(api, pod, wanted[name])
                    if fault.kind != "slow" or now >= end or pod is None:
                        self._note([name], self._settled(name, fault) if pod and name in self.asked else fault)
                        del waiting[name]
            explain_at = now + 2.0 if now >= explain_at else explain_at
            if waiting.keys().isdisjoint(self.asked):
                end = min(end, now + max(PEER_GRACE_S, self.timeouts.start_s / 10))
            await asyncio.sleep(max(POLL_S, (now - began) / 20) if waiting else 0)
        return found

    def _settled(self, name: str, fault: FailedStep) -> FailedStep:
        """Make a timeout a failure if there was enough time, and no host on which the pod depends is busy."""
        if fault.kind != "slow":
            return fault
        is_final = self.timeouts.final and not self._is_busy(name)
        return FailedStep(
            fault.step, "failed" if is_final else "slow", f"{fault.detail} in {self.timeouts.start_s:g} s"
        )

    async def _connect(
        self, api: KubernetesClient, service: str, pods: Mapping[str, str], wanted: Mapping[str, Object]
    ) -> None:
        if not pods:
            return
        cluster = self.coordinator.records.require_cluster().cluster
        routed = cluster.pod_network == "routed"
        common: list[Step] = ["service"] if service and not (routed and proxy_mode(cluster) == "none") else []
        common += ["dns"] if common and cluster.dns != "none" and await _has_dns(api) else []
        ports = {name: wanted[name]["spec"]["containers"][0]["ports"][0].get("hostPort", 0) for name in pods}
        targets = {
            name: (*(ConnectivityTarget(step, service) for step in common), *self._ring(name, pods, ports))
            for name in pods
        }
        token = secrets.token_hex(16)
        late = (name for name in wanted if (fault := self.outcomes[name].get("start")) and fault.kind == "slow")
        if len(pods) == 1 and (peer := next(late, "")):
            self._note(pods, FailedStep("pod", "slow", f"the pod on {peer} has not started"))

        async def ask_all(limit_s: float, *, explain: bool) -> dict[str, ConnectivityAnswer]:
            requests = (
                ConnectivityRequest(wanted[n]["metadata"]["name"], token, self.name, targets[n], limit_s, explain)
                for n in pods
            )
            answers = dict(zip(pods, await asyncio.gather(*map(self._ask, pods, requests)), strict=True))
            for name, answer in answers.items():
                if answer is None or answer.skipped:
                    why = answer.skipped if answer else "the agent has not answered in time"
                    self._note([name], FailedStep("pod", "refused" if answer else "slow", why))
            return {name: answer for name, answer in answers.items() if answer and not answer.skipped}

        answers = await ask_all(self.timeouts.connect_s, explain=False)
        if has_failures := any(each.failures for each in answers.values()):
            answers = _confirmed(answers, await ask_all(REPEAT_S, explain=True))
        conclusive = self.timeouts.final or len(self.coordinator.hosts.members()) <= MANY
        for name, outcomes in judge(ConnectivityEvidence(targets, answers, conclusive, routed)).items():
            self.outcomes[name] |= outcomes
        if has_failures:
            await self._excuse(api, routed=routed)

    def _ring(self, name: str, pods: Mapping[str, str], ports: Mapping[str, int]) -> list[ConnectivityTarget]:
        ring = sorted(pods)
        peers = [*ring[ring.index(name) + 1 :], *ring[: ring.index(name)]][:PEERS]
        hosts = (self.coordinator.records.require_host(each) for each in (name, *peers) if ports[each])
        return [
            *(ConnectivityTarget("pod", pods[peer], node=peer) for peer in peers),
            *(ConnectivityTarget("host-port", host.address, ports[host.name], host.name) for host in hosts),
        ]

    async def _excuse(self, api: KubernetesClient, *, routed: bool) -> None:
        """Take the blame off the nodes if a setting, a policy or the controller manager explains a failure."""
        failing = [(name, each) for name, steps in self.outcomes.items() for each in steps.values() if each]
        failing = [(name, each) for name, each in failing if each.kind != "refused" and each.step in STEPS[2:-1]]
        steps = {fault.step for _, fault in failing}
        worked = {step for each in self.outcomes.values() for step, fault in each.items() if not fault}
        own = await objects.policy_in(api, [NAMESPACE], routed=routed) if steps - worked else ""
        of_dns = own or ("dns" in steps - worked and await objects.policy_in(api, [SYSTEM], routed=routed))
        has_endpoints = "service" not in steps or await _has_endpoints(api, self.name)
        cluster = self.coordinator.records.require_cluster().cluster
        section = cluster.kube_proxy.get(proxy_mode(cluster))
        sync_s = (seconds(section.get("minSyncPeriod")) if isinstance(section, Mapping) else None) or 0.0
        for name, fault in failing:
            if fault.step not in worked and (policy := of_dns if fault.step == "dns" else own):  # it selects all pods
                self._note([name], FailedStep(fault.step, "refused", f"{policy} may forbid it: {fault.detail}"))
            elif fault.step == "service" and not fault.cause and sync_s > self.timeouts.connect_s / 2:
                self._note([name], FailedStep("service", "refused", f"kube-proxy has a minSyncPeriod of {sync_s:g} s"))
            elif fault.step == "service" and not has_endpoints:
                del self.outcomes[name]["service"]
                is_final = self.timeouts.final and fault.kind == "failed"
                why = "the controller manager has not given a new Service its endpoints"
                self._note([name], FailedStep("create", "failed" if is_final else "slow", why))


def _confirmed(
    first: Mapping[str, ConnectivityAnswer], second: Mapping[str, ConnectivityAnswer]
) -> dict[str, ConnectivityAnswer]:
    """Return the second answers with only the failures that both have."""
    found = {}
    for name in (name for name in second if name in first):
        before = {(failure.step, failure.node): failure for failure in first[name].failures}
        failures = tuple(
            msgspec.structs.replace(failure, dropped=failure.dropped and before[failure.step, failure.node].dropped)
            for failure in second[name].failures
            if (failure.step, failure.node) in before
        )
        found[name] = msgspec.structs.replace(
            second[name], failures=failures, busy=first[name].busy or second[name].busy
        )
    return found


def _address(pod: Object, *, ipv6: bool) -> str:
    addresses = (each.get("ip", "") for each in pod["status"].get("podIPs") or ())
    return next((address for address in addresses if is_address(address) and (":" in address) == ipv6), "")


async def _has_dns(api: KubernetesClient) -> bool:
    """Without a ready pod of CoreDNS, lookups are not tried: the check of add-ons reports that, and says why."""
    deployment = await api.get("Deployment", "coredns", SYSTEM, "apps/v1") or {}
    return bool(deployment.get("status", {}).get("readyReplicas"))


async def _has_endpoints(api: KubernetesClient, service: str) -> bool:
    slices = await api.list("EndpointSlice", NAMESPACE, "discovery.k8s.io/v1", f"kubernetes.io/service-name={service}")
    return any(each.get("endpoints") for each in slices)
