"""Report what Kubernetes says about the Nodes: that they are not Ready, are under pressure, or accept no pods."""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kubefort import findings
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes, argument
from kubefort.model.reports.health import ALLOW_WORKLOADS, Finding
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER
from kubefort.model.text import format_names, one_line
from kubefort.model.versions import ROLE_KEY

from kubefort_coordinator.core.clients.kubernetes.client import (
    MANY,
    SAMPLES,
    KubernetesClient,
    NodeReadiness,
    lacks_plugin,
    readiness,
)
from kubefort_coordinator.lifecycle.health.diagnosis.groups import each_cause
from kubefort_coordinator.lifecycle.health.network import plugin_missing
from kubefort_coordinator.lifecycle.hosts.node_labels import is_role_taint

_CORDONED = "node.kubernetes.io/unschedulable"
_EVICTS = "the kubelet evicts pods and accepts no new ones"
_CLEARS = fixes.by_hand(
    "afterwards; or the condition clears by itself in 5 minutes", "kfctl", "restart", "kubelet", "--host", "{host}"
)
_CONDITIONS: dict[str, tuple[str, Fixes]] = {
    # A condition that is bad if it is true → its effect, and what to do. The last are those of node-problem-detector.
    "DiskPressure": (
        _EVICTS,
        (fixes.shell("df -h; df -i; du -xh --max-depth=3 /var | sort -h | tail", "free disk space"), _CLEARS),
    ),
    "MemoryPressure": (_EVICTS, (fixes.shell("ps -eo rss,comm --sort=-rss | head", "free memory"), _CLEARS)),
    "PIDPressure": (
        _EVICTS,
        (fixes.shell("ps -eo nlwp,pid,comm --sort=-nlwp | head", "end what has too many"), _CLEARS),
    ),
    "NetworkUnavailable": (
        "the node gets no new pods",
        (fixes.inspect("kubectl", "describe", "node", "{host}", shows="repair the network plugin"),),
    ),
    **dict.fromkeys(
        ("KernelDeadlock", "ReadonlyFilesystem", "FrequentKubeletRestart", "FrequentContainerdRestart"),
        ("its pods may fail", (fixes.shell("journalctl -p err -n 50"),)),
    ),
}


def pressures(node: Object) -> dict[str, str]:
    """Return the bad conditions that a Node has, with their messages."""
    messages = {}
    for condition in node.get("status", {}).get("conditions") or ():
        if condition.get("status") == "True" and condition.get("type") in _CONDITIONS:
            messages[condition["type"]] = condition.get("message", "")
    return messages


@dataclass
class _NodeFacts:
    """What the API says about the Nodes, by name. In a large cluster, only `readiness` covers all of them."""

    readiness: dict[str, NodeReadiness] = field(default_factory=dict)
    without_plugin: set[str] = field(default_factory=set)
    bad_conditions: dict[str, dict[str, str]] = field(default_factory=dict)
    blocking_taints: dict[str, list[Object]] = field(default_factory=dict)

    def add(self, node: Object) -> None:
        name = node["metadata"]["name"]
        self.readiness[name] = readiness(node)
        if lacks_plugin(node):
            self.without_plugin.add(name)
        self.bad_conditions[name] = pressures(node)
        self.blocking_taints[name] = _blocking_taints(node)

    def is_ready(self, name: str) -> bool:
        return name in self.readiness and self.readiness[name].is_ready

    def describe_causes(self, names: Sequence[str]) -> str:
        """Say why these nodes are not Ready."""
        causes = []
        for name in names:
            if name in self.readiness:
                reason = self.readiness[name].reason
            else:
                reason = "the Node does not exist; it returns once its agent and kubelet run"
            # Without their names, nodes that have the same cause share a line.
            causes.append((name, one_line(reason.replace(f"node {name} ", "node ", 1))))
        return each_cause(causes)


async def check_nodes(
    api: KubernetesClient,
    members: Sequence[str],
    enrolled: Collection[str],
    *,
    external_network: bool = False,
    pressured: Collection[str] = (),
    disconnected: Collection[str] = (),
) -> list[Finding]:
    """Report the nodes that are not Ready, are under pressure, accept no pods, or wait for a serving certificate.

    Args:
        api: The client.
        members: The hosts that must have a Ready Node.
        enrolled: All hosts, also those that are still joining. Other Nodes joined with kubeadm, and get only warnings.
        external_network: The operator installs the network plugin, so its absence is a problem of its own.
        pressured: The nodes last seen with a bad condition. In a large cluster, only they are read for conditions.
        disconnected: The members whose agent is not connected.
    """
    if len(members) > MANY:
        facts = await _read_sample(api, members, pressured)
    else:
        facts = await _read_all(api)

    problems = []
    is_every_node_tainted = all(facts.blocking_taints.get(name) for name in facts.readiness)
    if facts.blocking_taints and is_every_node_tainted:
        problems.append(_report_no_schedulable_node(facts.blocking_taints))
    without_plugin = []
    if external_network:
        without_plugin = [name for name in members if name in facts.without_plugin]
    if without_plugin:
        problems.append(plugin_missing(without_plugin))
    already_reported = set(without_plugin)
    unready = [name for name in members if name not in already_reported and not facts.is_ready(name)]
    # Disconnected hosts get a finding of their own, because their logs cannot be read through the agent.
    if hosts := tuple(name for name in unready if name not in disconnected):
        problems.append(_report_not_ready(facts, hosts, show_logs=fixes.logs("kubelet", hosts[0])))
    if hosts := tuple(name for name in unready if name in disconnected):
        problems.append(_report_not_ready(facts, hosts, show_logs=fixes.journal("kubelet", hosts[0])))
    problems += _report_conditions(facts.bad_conditions)

    unmanaged = [name for name in facts.readiness if name not in enrolled]
    if hosts := tuple(name for name in unmanaged if not facts.is_ready(name)):
        problems.append(await _report_unmanaged_not_ready(api, facts, hosts))
    return problems + await _check_serving_requests(api, set(unmanaged))


async def _read_all(api: KubernetesClient) -> _NodeFacts:
    facts = _NodeFacts()
    async for page in api.pages("Node"):
        for node in page:
            facts.add(node)
    return facts


async def _read_sample(api: KubernetesClient, members: Sequence[str], pressured: Collection[str]) -> _NodeFacts:
    """Read the readiness of all Nodes from a table, and the whole objects of a few that are failing or `pressured`."""
    facts = _NodeFacts()
    for name, status in await api.table("Node", ("Name", "Status")):
        is_ready = "Ready" in status.split(",")
        facts.readiness[name] = NodeReadiness(is_ready=is_ready, reason="" if is_ready else "the node is not Ready")
    failing = [name for name in members if name in facts.readiness and not facts.is_ready(name)]
    sample = {*failing[:SAMPLES], *sorted(pressured)[:SAMPLES]}
    for node in await asyncio.gather(*(api.get("Node", name) for name in sample)):
        if node:
            facts.add(node)
    # If a whole sample lacks the network plugin, assume that the other failing nodes do too.
    if len(facts.without_plugin) == SAMPLES:
        facts.without_plugin.update(failing)
    return facts


def _report_not_ready(facts: _NodeFacts, hosts: tuple[str, ...], show_logs: Fix) -> Finding:
    has_node = hosts[0] in facts.readiness
    todo = (_describe_node(hosts[0]), show_logs) if has_node else (show_logs,)
    message = f"nodes are not Ready: {format_names(hosts)}"
    return findings.NODE_NOT_READY.report(message, facts.describe_causes(hosts), fixes=todo, hosts=hosts)


async def _report_unmanaged_not_ready(api: KubernetesClient, facts: _NodeFacts, hosts: tuple[str, ...]) -> Finding:
    """Report Nodes without an agent. One whose kubelet reports has a host, which can join; any other may have none."""
    nodes = await asyncio.gather(*(api.get("Node", host) for host in hosts[: fixes.MAX_HOSTS]))
    joins = [_join_with_kfctl(node) for node in nodes if node and _is_kubelet_reporting(node)]
    when = "only if its host was removed, for example before a restore"
    deletions = [
        fixes.run("kubectl", "delete", "node", argument(host), when=when, destructive=True)
        for host in hosts[: fixes.MAX_HOSTS]
    ]
    return findings.NODE_NOT_READY.report(
        f"nodes that Kubefort does not manage are not Ready: {format_names(hosts)}",
        facts.describe_causes(hosts),
        fixes=(_describe_node(hosts[0]), *joins, *deletions),
        hosts=hosts,
        severity="warning",
    )


def _is_kubelet_reporting(node: Object) -> bool:
    """Return whether a Node's kubelet runs. Kubernetes sets Ready to Unknown once it has fallen silent."""
    conditions = node.get("status", {}).get("conditions") or ()
    return any(condition.get("type") == "Ready" and condition.get("status") != "Unknown" for condition in conditions)


def _join_with_kfctl(node: Object) -> Fix:
    """Return the steps that turn a node from `kubeadm join` into a host. Only a token for its name admits it."""
    name = argument(node["metadata"]["name"])
    role = CONTROL_PLANE if ROLE_KEY in (node["metadata"].get("labels") or {}) else WORKER
    next_steps = (
        f"if {name} joined with kubeadm: then, as root on {name}, install Kubefort, run `kubeadm reset`, "
        "which deletes its pods, and run the printed `kfctl join` command"
    )
    return fixes.by_hand(next_steps, "kfctl", "token", "create", "--role", role, "--host", name)


def _describe_node(node: str) -> Fix:
    return fixes.inspect("kubectl", "describe", "node", node)


def _report_conditions(by_node: Mapping[str, Mapping[str, str]]) -> Iterator[Finding]:
    for kind, (effect, todo) in _CONDITIONS.items():
        if hosts := tuple(sorted(name for name, conditions in by_node.items() if kind in conditions)):
            message = f"{format_names(hosts)} has the condition {kind}, so {effect}"
            detail = each_cause([(name, one_line(by_node[name][kind], 400)) for name in hosts])
            yield findings.NODE_CONDITION.report(
                message, detail, fixes=fixes.filled(todo, host=hosts[0]), hosts=hosts, subject=kind
            )


def _blocking_taints(node: Object) -> list[Object]:
    """Return the taints that keep ordinary pods off a node, except those that stand for its conditions."""
    blocking = []
    for taint in (node.get("spec") or {}).get("taints") or ():
        if taint["effect"] == "PreferNoSchedule":
            continue
        stands_for_condition = taint["key"].startswith("node.kubernetes.io/") and taint["key"] != _CORDONED
        if not stands_for_condition:
            blocking.append(taint)
    return blocking


def _report_no_schedulable_node(taints_by_node: dict[str, list[Object]]) -> Finding:
    """Warn that every node has a blocking taint, with the fix for the node that is closest to accepting pods."""

    def effort(name: str) -> tuple[int, bool]:
        # The fewest taints first. Among equals, prefer a node that is cordoned.
        taints = taints_by_node[name]
        return len(taints), taints[0]["key"] != _CORDONED

    name = min(taints_by_node, key=effort)
    keys = [taint["key"] for taint in taints_by_node[name]]
    todo = []
    if all(map(is_role_taint, taints_by_node[name])):
        todo.append(fixes.run(*fixes.script(ALLOW_WORKLOADS), when="runs pods on the control-plane hosts"))
    else:
        for key in keys:
            if key == _CORDONED:
                todo.append(fixes.kfctl("node", "uncordon", name))
            else:
                todo.append(fixes.kfctl("node", "taint", name, f"{key}-"))
    todo.append(fixes.by_hand("or add a worker", "kfctl", "token", "create", "--role", "worker"))
    detail = f"{name} has the taint {' and '.join(keys)}"
    return findings.NO_SCHEDULABLE_NODE.report(detail=detail, fixes=tuple(todo))


async def _check_serving_requests(api: KubernetesClient, nodes: Collection[str]) -> list[Finding]:
    """Report those of the `nodes`, which have no agent, whose newest request for a serving certificate is pending."""
    if not nodes:
        return []
    signer = "spec.signerName=kubernetes.io/kubelet-serving"
    requests = await api.list("CertificateSigningRequest", "", "certificates.k8s.io/v1", fields=signer)
    requests.sort(key=lambda request: request["metadata"]["creationTimestamp"])
    newest = {request["spec"].get("username", "").removeprefix("system:node:"): request for request in requests}
    # A request gets a status when it is approved or denied.
    hosts = tuple(name for name, request in newest.items() if name in nodes and not request.get("status"))
    if not hosts:
        return []
    message = f"kubelets wait for a serving certificate: {format_names(hosts)}"
    name = argument(newest[hosts[0]]["metadata"]["name"])
    todo = (
        fixes.inspect("kubectl", "describe", "csr", name),
        fixes.by_hand("if the names in the request are the node's", "kubectl", "certificate", "approve", name),
    )
    detail = "kubectl logs and exec fail on a node that has no valid certificate"
    return [findings.KUBELET_CSR_PENDING.report(message, detail, fixes=todo, hosts=hosts)]
