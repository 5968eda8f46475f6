"""Run one connectivity check.

    choose nodes ─▶ create a Service and a pod on each ─▶ wait ─▶ connect ─▶ repeat what failed ─▶ delete everything

Each pod connects to the next two in a ring, so that a broken node fails more often than its peers. Meanwhile,
the API servers try the kubelets.

A step that does not work has a fault of one of three kinds: "failed" if there is evidence that something is broken,
"slow" if time ran out without such evidence, and "refused" if a policy or a limit did not allow the step.
"""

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
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.clients.kubernetes.client import MANY, KubernetesClient, readiness
from kubefort_coordinator.core.clients.kubernetes.shapes import SYSTEM, image
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import background
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.health.cluster import ready_client
from kubefort_coordinator.lifecycle.health.connectivity import kubelets, objects
from kubefort_coordinator.lifecycle.health.connectivity.verdict import ConnectivityEvidence, judge
from kubefort_coordinator.lifecycle.health.nodes import pressures
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready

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
EXPLAIN_INTERVAL_S = 2.0
_NETWORK_STEPS: tuple[Step, ...] = ("pod", "service", "dns", "host-port")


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
    connectivity = coordinator.connectivity
    this_run = _ConnectivityRun(coordinator, timeouts, coordinator.monotonic())
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeouts.total_s), connectivity.at_once:
            connectivity.runs.add(this_run.name)
            try:
                await this_run.perform(names)
            except KubefortError:
                return {}
            finally:
                # In a task of its own, so that the objects are deleted even if this check times out.
                deleting = background.start(_delete(coordinator, this_run))
            await asyncio.wait({deleting}, timeout=DELETE_S)
    results = this_run.results()
    for name, result in results.items():
        connectivity.put(name, result)
    return {name: connectivity.by_node[name] for name in results}


def by_age(coordinator: Coordinator, names: Iterable[str]) -> list[str]:
    """Order nodes for a sample: those with an open fault, and then those that were checked longest ago."""
    results = coordinator.connectivity.by_node

    def sort_key(name: str) -> tuple[bool, float]:
        # A node that was never checked counts as checked longest ago.
        if name not in results:
            return True, -math.inf
        is_healthy = not results[name].open
        return is_healthy, results[name].at

    return sorted(names, key=sort_key)


async def suspects_first(coordinator: Coordinator, names: Iterable[str]) -> list[str]:
    """Order nodes `by_age`, but move to the front those whose kubelet an API server does not reach.

    Only the nodes that would not be in the sample anyway are tried, each from one API server.
    """
    ordered = by_age(coordinator, names)
    servers = _api_servers(coordinator)
    if not servers:
        return ordered
    usable = [name for name in ordered if _is_usable(coordinator, name)]
    beyond_sample = usable[SAMPLE:SCAN]  # SCAN limits the number of requests in a large cluster
    # With a random start, repeated checks try a node from different API servers.
    offset = secrets.randbelow(len(servers))
    server_by_node = {name: servers[number % len(servers)] for number, name in enumerate(beyond_sample, offset)}

    async def try_kubelet(name: str) -> KubefortError | None:
        return await kubelets.failure(coordinator, server_by_node[name], name, SCAN_S)

    scan = await fan_out(beyond_sample, try_kubelet, timeout=None, total=1.5 * SCAN_S)
    unreachable = {name for name, error in scan.results.items() if error}
    return sorted(ordered, key=lambda name: name not in unreachable)


def _api_servers(coordinator: Coordinator) -> list[str]:
    return [host.name for host in coordinator.hosts.control_planes() if _is_usable(coordinator, host.name)]


async def _delete(coordinator: Coordinator, finished_run: _ConnectivityRun) -> None:
    """Delete the objects of a run, and note if any may be left."""
    connectivity = coordinator.connectivity
    try:
        if finished_run.api is not None:
            await objects.delete(finished_run.api, only=finished_run.name)
    except KubefortError:
        connectivity.has_leftovers = True
    finally:
        connectivity.runs.discard(finished_run.name)
        connectivity.has_events = True
    # A request that timed out may still take effect.
    if finished_run.is_creation_unconfirmed:
        connectivity.has_leftovers = True


def _is_usable(coordinator: Coordinator, name: str) -> bool:
    """Return whether a node can take part in a check: it is not leaving, is connected, and has no failed component."""
    host = coordinator.records.host(name)
    session = coordinator.sessions.session(name)
    if host is None or host.leaving or not session.connections or session.status is None:
        return False
    return not any(condition.failed for condition in session.status.conditions)


def _is_in_service(coordinator: Coordinator, name: str, *, changing: bool) -> bool:
    """Return False for a host that an operation is working on."""
    host = coordinator.records.require_host(name)
    return not changing or (CORDON.of(host) is None and host.attempt is None)


def in_service(coordinator: Coordinator) -> list[str]:
    """Return the nodes whose pods should work now."""
    changing = coordinator.hosts.are_changing()
    names = (host.name for host in coordinator.hosts.members())
    return [name for name in names if _is_in_service(coordinator, name, changing=changing)]


@dataclass
class _ConnectivityRun:
    """The progress of one check.

    Attributes:
        name: The name of the check's Service, and the label of its objects.
        api: The client with which objects are created, or None before that.
        is_creation_unconfirmed: Whether creating objects has begun, and not all pods are known to exist.
        requested: The nodes that the caller has named and that take part. The others are only their peers.
        outcomes: For each node that takes part, the steps that were tried, each with its fault or None if it works.
    """

    coordinator: Coordinator
    timeouts: ConnectivityTimeouts
    began: float
    name: str = field(default_factory=lambda: f"check-{secrets.token_hex(4)}")
    api: KubernetesClient | None = None
    is_creation_unconfirmed: bool = False
    is_finished: bool = False
    requested: Sequence[str] = ()
    outcomes: dict[str, dict[Step, FailedStep | None]] = field(default_factory=dict)

    async def perform(self, names: Sequence[str]) -> None:
        """Run the check, and record what it shows in `outcomes`. Raises the client's errors."""
        api = await ready_client(self.coordinator)
        host_ports = await self._choose_nodes(api, names)
        if not self.requested:
            return
        kubelet_tasks = [background.start(self._try_kubelet(name)) for name in host_ports]
        try:
            await self._try_pods(api, host_ports)
            await asyncio.gather(*kubelet_tasks)
        finally:
            for task in kubelet_tasks:
                task.cancel()
        self.is_finished = True

    def results(self) -> dict[str, NodeCheckResult]:
        """Return the result of each requested node, and of each peer whose pod has started in a finished check."""
        results = {}
        for name, outcomes in self.outcomes.items():
            result = self._result_of(name, outcomes)
            # A peer was given less time, so it shows nothing if its pod has not started.
            if name in self.requested or (self.is_finished and "start" in result.worked):
                results[name] = result
        return results

    def _result_of(self, name: str, outcomes: Mapping[Step, FailedStep | None]) -> NodeCheckResult:
        """Sort a node's outcomes into the steps that worked and the faults."""
        worked: list[Step] = []
        faults = []
        untried: list[Step] = []
        for step in STEPS:
            if step not in outcomes:
                untried.append(step)
            elif fault := outcomes[step]:
                faults.append(fault)
            else:
                worked.append(step)
        # If the check was cut short, say so at the next step, unless a fault already explains why it got no further.
        # A refused step does not, and neither does the kubelet, which is tried alongside the pods.
        is_explained = any(fault.kind != "refused" and fault.step != "kubelet" for fault in faults)
        if not self.is_finished and not is_explained:
            next_step = untried[0] if untried else STEPS[-1]
            faults.append(FailedStep(next_step, "slow", f"the check did not finish within {self.timeouts.total_s:g} s"))
        status = self.coordinator.sessions.session(name).status
        return NodeCheckResult(tuple(worked), tuple(faults), self.began, status.boot_id if status else "")

    async def _choose_nodes(self, api: KubernetesClient, names: Sequence[str]) -> dict[str, int | None]:
        """Return the nodes that take part, each with a free host port or None. Set `requested` and `outcomes`."""
        requested = [name for name in names if _is_usable(self.coordinator, name)][:SAMPLE]
        candidates = [*requested, *_choose_peers(self.coordinator, requested)]
        ready = await _ready_nodes(api, candidates)

        # Drop the old results of nodes that cannot be checked now. A node whose agent is only silent keeps its result.
        stored = self.coordinator.connectivity.by_node
        for name in names:
            if name not in stored:
                continue
            # Only the Nodes of the candidates were read. For the others, the agent's report decides.
            is_candidate = name in candidates
            is_checkable = (name in ready) if is_candidate else _is_usable(self.coordinator, name)
            if not is_checkable:
                del stored[name]

        # An empty request asks for a free host port.
        answers = await asyncio.gather(*(self._ask(name, ConnectivityRequest()) for name in ready))
        host_ports: dict[str, int | None] = {}
        for name, answer in zip(ready, answers, strict=True):
            if answer is not None:
                host_ports[name] = answer.port if answer.port in HOST_PORTS else None
        self.requested = [name for name in requested if name in host_ports]
        self.outcomes = {name: {} for name in host_ports}
        return host_ports

    async def _ask(self, name: str, request: ConnectivityRequest) -> ConnectivityAnswer | None:
        """Send a request to a node's agent. Return None if it does not answer in time."""
        margin_s = 4 * ANSWER_S if self.timeouts.final else ANSWER_S
        try:
            return await self.coordinator.questions.pods.ask(name, request, request.seconds + margin_s)
        except TimeoutError:
            return None

    async def _try_kubelet(self, name: str) -> None:
        servers = _api_servers(self.coordinator)
        if not servers:
            return
        fault = await kubelets.fault(
            self.coordinator, servers, name, self._ask, self.timeouts.connect_s, final=self.timeouts.final
        )
        # Load is no excuse if the agent has found a cause.
        if fault and not fault.cause:
            fault = self._downgrade_if_busy(fault)
        self.outcomes[name]["kubelet"] = fault

    async def _try_pods(self, api: KubernetesClient, host_ports: Mapping[str, int | None]) -> None:
        """Try all steps that need pods: create them, wait for them, and connect from them."""
        self.api = api
        self.is_creation_unconfirmed = True
        usual_timeout = api.timeout
        if self.timeouts.final:
            api.timeout = ADMISSION_S
        service_address, created_pods = await self._create(api, host_ports)
        api.timeout = usual_timeout

        pod_addresses = await self._wait_for_pods(api, created_pods)
        connectivity = self.coordinator.connectivity
        connectivity.not_started = connectivity.not_started.union(created_pods).difference(pod_addresses)
        if pod_addresses:
            await self._connect(api, service_address, pod_addresses, created_pods)

    async def _create(
        self, api: KubernetesClient, host_ports: Mapping[str, int | None]
    ) -> tuple[str | None, dict[str, Object]]:
        """Create the Service and the pods. Return the Service's address, if it has one, and the pods by node."""
        nodes = list(host_ports)
        owner = await objects.prepare(api)
        if isinstance(owner, FailedStep):
            self._record_fault(nodes, self._downgrade_if_busy(owner))
            return None, {}
        fault = await objects.create(api, objects.service(self.name))
        if fault and fault.kind == "refused":
            # The other steps can be tried without a Service.
            self._record_fault(nodes, replace(fault, step="service"))
        elif fault:
            self._record_fault(nodes, self._downgrade_if_busy(fault))
            return None, {}

        pods = await asyncio.gather(
            *(self._create_pod(api, number, node, host_ports[node], owner) for number, node in enumerate(nodes))
        )
        created_pods = {node: pod for node, pod in zip(nodes, pods, strict=True) if pod}
        self.is_creation_unconfirmed = len(created_pods) < len(nodes)
        service = await api.get("Service", self.name, NAMESPACE) or {}
        return service.get("spec", {}).get("clusterIP"), created_pods

    async def _create_pod(
        self, api: KubernetesClient, number: int, node: str, host_port: int | None, owner: Object
    ) -> Object | None:
        """Create the pod for a node, and record the outcome. Return the pod as it was sent, or None if that failed."""
        pause_image = image(self.coordinator.publisher.spec(node).running.artifacts, "pause")
        pod = objects.pod(self.name, number, node, pause_image, host_port=host_port, owner=owner)
        fault = await objects.create(api, pod)
        # The Pod Security Standards forbid host ports, so try again without one.
        if fault and fault.kind == "refused" and host_port is not None:
            self._record_fault([node], replace(fault, step="host-port"))
            pod = objects.pod(self.name, number, node, pause_image, host_port=None, owner=owner)
            fault = await objects.create(api, pod)
        if fault:
            self.outcomes[node]["create"] = self._downgrade_if_busy(fault)
            return None
        self.outcomes[node]["create"] = None
        return pod

    def _is_busy(self, *names: str) -> bool:
        """Return whether one of these hosts, or a control-plane host, is overloaded."""
        control_planes = [host.name for host in self.coordinator.hosts.control_planes()]
        for name in (*names, *control_planes):
            status = self.coordinator.sessions.session(name).status
            if status and status.busy:
                return True
        return False

    def _downgrade_if_busy(self, fault: FailedStep) -> FailedStep:
        return replace(fault, kind="slow") if fault.kind == "failed" and self._is_busy() else fault

    def _record_fault(self, names: Iterable[str], fault: FailedStep) -> None:
        for name in names:
            self.outcomes[name][fault.step] = fault

    async def _wait_for_pods(self, api: KubernetesClient, created_pods: Mapping[str, Object]) -> dict[str, str]:
        """Return node → the address of its pod in the IP family of Services. Record why other pods do not start.

        The wait for a pod ends when it is ready, when it is gone or has an error, or at the deadline. The
        deadline is brought forward once only the pods of peers are left.
        """
        ipv6 = ":" in self.coordinator.records.require_cluster().cluster.service_subnets[0]
        began = time.monotonic()
        deadline = began + self.timeouts.start_s
        # From this time on, look for errors now and then, so that a pod that has one is not awaited until the deadline.
        look_for_errors_at = began + min(ERROR_AFTER_S, self.timeouts.start_s)
        waiting = dict(created_pods)
        addresses: dict[str, str] = {}
        while waiting:
            listed = await api.list("Pod", NAMESPACE, labels=f"{objects.RUN}={self.name}")
            live_pods = {pod["metadata"]["name"]: pod for pod in listed}
            now = time.monotonic()
            for node, created in list(waiting.items()):
                live = live_pods.get(created["metadata"]["name"])
                address = _pod_address(live, ipv6=ipv6) if live and pod_ready(live) else None
                if address:
                    addresses[node] = address
                    self.outcomes[node]["start"] = None
                    del waiting[node]
                elif now >= min(deadline, look_for_errors_at):
                    fault = await objects.why_not_started(api, live, created)
                    may_still_start = fault.kind == "slow" and live is not None and now < deadline
                    if not may_still_start:
                        self._record_start_fault(node, fault, pod_exists=bool(live))
                        del waiting[node]

            if now >= look_for_errors_at:
                look_for_errors_at = now + EXPLAIN_INTERVAL_S
            only_peers_remain = waiting.keys().isdisjoint(self.requested)
            if only_peers_remain:
                deadline = min(deadline, now + max(PEER_GRACE_S, self.timeouts.start_s / 10))
            # Poll less often the longer it takes.
            await asyncio.sleep(max(POLL_S, (now - began) / 20) if waiting else 0)
        return addresses

    def _record_start_fault(self, node: str, fault: FailedStep, *, pod_exists: bool) -> None:
        """Record why a pod has not started. A timeout is a failure if it was long enough, and no host was busy."""
        has_used_all_time = fault.kind == "slow" and pod_exists and node in self.requested
        if has_used_all_time:
            is_failure = self.timeouts.final and not self._is_busy(node)
            detail = f"{fault.detail} in {self.timeouts.start_s:g} s"
            fault = FailedStep(fault.step, "failed" if is_failure else "slow", detail)
        self._record_fault([node], fault)

    async def _connect(
        self,
        api: KubernetesClient,
        service_address: str | None,
        pod_addresses: Mapping[str, str],
        created_pods: Mapping[str, Object],
    ) -> None:
        """Let each pod that has started connect to its targets, repeat that if any fails, and record the outcomes."""
        cluster = self.coordinator.records.require_cluster().cluster
        routed = cluster.pod_network == "routed"
        common_targets = await _service_targets(api, cluster, service_address)
        token = secrets.token_hex(16)
        requests = {}
        for node in pod_addresses:
            requests[node] = ConnectivityRequest(
                pod=created_pods[node]["metadata"]["name"],
                token=token,
                service=self.name,
                targets=(*common_targets, *self._ring_targets(node, pod_addresses, created_pods)),
            )
        if len(pod_addresses) == 1:
            self._record_missing_peer(pod_addresses, created_pods)

        answers = await self._ask_all(requests, self.timeouts.connect_s, explain=False)
        has_failures = any(answer.failures for answer in answers.values())
        if has_failures:
            second_answers = await self._ask_all(requests, REPEAT_S, explain=True)
            answers = _confirmed_failures(answers, second_answers)

        evidence = ConnectivityEvidence(
            targets={node: request.targets for node, request in requests.items()},
            answers=answers,
            conclusive=self.timeouts.final or len(self.coordinator.hosts.members()) <= MANY,
            has_host_ports=routed,
        )
        for node, outcomes in judge(evidence).items():
            self.outcomes[node] |= outcomes
        if has_failures:
            await self._reclassify_explained_faults(api, routed=routed)

    def _record_missing_peer(self, started: Iterable[str], created_pods: Mapping[str, Object]) -> None:
        """Mark the step "pod" of the only pod that has `started` as slow, if that is because a peer is late."""
        for peer in created_pods:
            fault = self.outcomes[peer].get("start")
            if fault and fault.kind == "slow":
                self._record_fault(started, FailedStep("pod", "slow", f"the pod on {peer} has not started"))
                return

    async def _ask_all(
        self, requests: Mapping[str, ConnectivityRequest], limit_s: float, *, explain: bool
    ) -> dict[str, ConnectivityAnswer]:
        """Send each node its request. Return the usable answers, and record a fault for the other nodes."""
        questions = [
            self._ask(node, msgspec.structs.replace(request, seconds=limit_s, explain=explain))
            for node, request in requests.items()
        ]
        answers = {}
        for node, answer in zip(requests, await asyncio.gather(*questions), strict=True):
            if answer is None:
                self._record_fault([node], FailedStep("pod", "slow", "the agent has not answered in time"))
            elif answer.skipped:
                self._record_fault([node], FailedStep("pod", "refused", answer.skipped))
            else:
                answers[node] = answer
        return answers

    def _ring_targets(
        self, node: str, pod_addresses: Mapping[str, str], created_pods: Mapping[str, Object]
    ) -> list[ConnectivityTarget]:
        """Return the pods of the next PEERS nodes in the ring, and the host ports of those nodes and of `node`."""
        ring = sorted(pod_addresses)
        position = ring.index(node)
        following = ring[position + 1 :] + ring[:position]
        peers = following[:PEERS]
        targets = [ConnectivityTarget("pod", pod_addresses[peer], node=peer) for peer in peers]
        for name in (node, *peers):
            if host_port := created_pods[name]["spec"]["containers"][0]["ports"][0].get("hostPort"):
                address = self.coordinator.records.require_host(name).address
                targets.append(ConnectivityTarget("host-port", address, host_port, name))
        return targets

    async def _reclassify_explained_faults(self, api: KubernetesClient, *, routed: bool) -> None:
        """Rewrite the network faults in `outcomes` for which the nodes are not to blame.

        A fault becomes "refused" if a network policy may forbid the step, or if kube-proxy is configured to sync
        too rarely for a new Service to work in time. If the Service has no endpoints, the fault moves to the step
        "create", which blames no node.
        """
        failing: list[tuple[str, FailedStep]] = []
        working_steps: set[Step] = set()
        for node, outcomes in self.outcomes.items():
            for step, fault in outcomes.items():
                if fault is None:
                    working_steps.add(step)
                elif fault.kind != "refused" and fault.step in _NETWORK_STEPS:
                    failing.append((node, fault))
        failing_steps = {fault.step for _, fault in failing}
        # A policy would select all of the check's pods, so it explains only a step that works on no node.
        policy_by_step = await _policies_that_may_forbid(api, failing_steps - working_steps, routed=routed)
        lacks_endpoints = "service" in failing_steps and not await _has_endpoints(api, self.name)
        sync_s = _min_sync_period_s(self.coordinator.records.require_cluster().cluster)
        syncs_too_rarely = sync_s > self.timeouts.connect_s / 2

        for node, fault in failing:
            if policy := policy_by_step.get(fault.step):
                self._record_fault([node], FailedStep(fault.step, "refused", f"{policy} may forbid it: {fault.detail}"))
            elif fault.step == "service" and not fault.cause and syncs_too_rarely:
                detail = f"kube-proxy has a minSyncPeriod of {sync_s:g} s"
                self._record_fault([node], FailedStep("service", "refused", detail))
            elif fault.step == "service" and lacks_endpoints:
                del self.outcomes[node]["service"]
                is_failure = self.timeouts.final and fault.kind == "failed"
                detail = "the controller manager has not given a new Service its endpoints"
                self._record_fault([node], FailedStep("create", "failed" if is_failure else "slow", detail))


def _choose_peers(coordinator: Coordinator, requested: Sequence[str]) -> list[str]:
    """Return enough other nodes that each of the `requested` ones has PEERS to connect to."""
    connectivity = coordinator.connectivity
    others = [name for name in in_service(coordinator) if name not in requested and _is_usable(coordinator, name)]
    faulty = {name for name, result in connectivity.by_node.items() if result.open}
    # Nodes with a fault are the last choice, and those that did not start their last pod the last but one.
    ranked = sorted(by_age(coordinator, others), key=lambda name: (name in faulty, name in connectivity.not_started))
    missing = max(0, PEERS + 1 - len(requested))
    return ranked[:missing]


async def _ready_nodes(api: KubernetesClient, names: Sequence[str]) -> list[str]:
    """Return the nodes that are Ready and under no pressure."""
    nodes = await asyncio.gather(*(api.get("Node", name) for name in names))
    ready = []
    for name, node in zip(names, nodes, strict=True):
        if node and readiness(node).is_ready and not pressures(node):
            ready.append(name)
    return ready


async def _service_targets(api: KubernetesClient, cluster: Cluster, address: str | None) -> list[ConnectivityTarget]:
    """Return the targets of the steps "service" and "dns" for a Service's `address`, as far as they can work."""
    lacks_proxy = cluster.pod_network == "routed" and proxy_mode(cluster) == "none"
    if not address or lacks_proxy:
        return []
    targets = [ConnectivityTarget("service", address)]
    # If CoreDNS has no ready pod, the check of add-ons reports that, and says why.
    if cluster.dns != "none" and await _has_ready_coredns(api):
        targets.append(ConnectivityTarget("dns", address))
    return targets


async def _policies_that_may_forbid(api: KubernetesClient, steps: set[Step], *, routed: bool) -> dict[Step, str]:
    """Return the name of a network policy for each of the `steps` that one may forbid."""
    if not steps:
        return {}
    if policy := await objects.policy_in(api, NAMESPACE, routed=routed):
        return dict.fromkeys(steps, policy)
    if "dns" not in steps:
        return {}
    # A policy in the namespace of CoreDNS can forbid queries too.
    policy = await objects.policy_in(api, SYSTEM, routed=routed)
    return {"dns": policy} if policy else {}


def _min_sync_period_s(cluster: Cluster) -> float:
    """Return the minSyncPeriod that cluster.yaml sets for kube-proxy, or 0 if it sets none."""
    section = cluster.kube_proxy.get(proxy_mode(cluster))
    if not isinstance(section, Mapping):
        return 0.0
    return seconds(section.get("minSyncPeriod")) or 0.0


def _confirmed_failures(
    first: Mapping[str, ConnectivityAnswer], second: Mapping[str, ConnectivityAnswer]
) -> dict[str, ConnectivityAnswer]:
    """Return the second answers with only the failures that both have. A node that answered only once is left out.

    `dropped` marks a failure that no slow process can explain, and `busy` a host that was overloaded. In doubt,
    neither counts against the node: `dropped` must be in both answers, and `busy` in either.
    """
    confirmed = {}
    for name, answer in second.items():
        if name not in first:
            continue
        first_failures = {(failure.step, failure.node): failure for failure in first[name].failures}
        repeated = []
        for failure in answer.failures:
            if earlier := first_failures.get((failure.step, failure.node)):
                repeated.append(msgspec.structs.replace(failure, dropped=failure.dropped and earlier.dropped))
        confirmed[name] = msgspec.structs.replace(
            answer, failures=tuple(repeated), busy=first[name].busy or answer.busy
        )
    return confirmed


def _pod_address(pod: Object, *, ipv6: bool) -> str | None:
    for entry in pod["status"].get("podIPs") or ():
        address: str = entry.get("ip", "")
        if is_address(address) and (":" in address) == ipv6:
            return address
    return None


async def _has_ready_coredns(api: KubernetesClient) -> bool:
    deployment = await api.get("Deployment", "coredns", SYSTEM, "apps/v1") or {}
    return bool(deployment.get("status", {}).get("readyReplicas"))


async def _has_endpoints(api: KubernetesClient, service: str) -> bool:
    slices = await api.list("EndpointSlice", NAMESPACE, "discovery.k8s.io/v1", f"kubernetes.io/service-name={service}")
    return any(endpoint_slice.get("endpoints") for endpoint_slice in slices)
