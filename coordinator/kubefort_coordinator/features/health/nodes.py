"""Report what Kubernetes says about the Nodes: that they are not Ready, are under pressure, or accept no pods."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice

from kubefort import findings
from kubefort.diagnosis.groups import each_cause
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes, argument
from kubefort.model.reports.health import ALLOW_WORKLOADS, Finding
from kubefort.model.text import format_names, one_line

from kubefort_coordinator.core.clients.kubernetes.client import MANY, SAMPLES, KubernetesClient, lacks_plugin, readiness
from kubefort_coordinator.core.clients.kubernetes.node_labels import is_role_taint
from kubefort_coordinator.features.health.network import plugin_missing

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
    conditions = (each for each in node.get("status", {}).get("conditions") or () if each.get("status") == "True")
    return {
        condition["type"]: condition.get("message", "")
        for condition in conditions
        if condition.get("type") in _CONDITIONS
    }


async def check_nodes(
    api: KubernetesClient,
    members: Sequence[str],
    known: Collection[str],
    *,
    external: bool = False,
    pressured: Collection[str] = (),
    away: Collection[str] = (),
) -> list[Finding]:
    """Report the nodes that are not Ready, for example because they have no pod network.

    `known` are all hosts, including those that are still joining. Other nodes joined with kubeadm: they get a warning.
    With `external`, the operator installs the network plugin, so its absence is a problem of its own.
    In a large cluster, only those known to be `pressured` are read for their conditions. `away` have no agent.
    """
    states: dict[str, tuple[bool, str]] = {}
    bare: set[str] = set()
    conditions: dict[str, dict[str, str]] = {}
    barriers: dict[str, list[Object]] = {}

    def note(nodes: Sequence[Object]) -> None:
        states.update({node["metadata"]["name"]: readiness(node) for node in nodes})
        bare.update(node["metadata"]["name"] for node in nodes if external and lacks_plugin(node))
        conditions.update({node["metadata"]["name"]: pressures(node) for node in nodes})
        barriers.update({node["metadata"]["name"]: _barriers(node) for node in nodes})

    def causes(names: Sequence[str]) -> str:
        missing = (False, "the Node does not exist; it returns once its agent and kubelet run")
        # Without their names, nodes that have the same cause share a line.
        return each_cause([(n, one_line(states.get(n, missing)[1].replace(f"node {n} ", "node ", 1))) for n in names])

    if len(members) > MANY:
        for name, status in await api.table("Node", ("Name", "Status")):
            states[name] = (True, "") if "Ready" in status.split(",") else (False, "the node is not Ready")
        failing = [name for name in members if name in states and not states[name][0]]
        names = {*failing[:SAMPLES], *sorted(pressured)[:SAMPLES]}
        note([node for node in await asyncio.gather(*(api.get("Node", name) for name in names)) if node])
        if len(bare) == SAMPLES:
            bare.update(failing)
    else:
        async for page in api.pages("Node"):
            note(page)
    found = [_no_schedulable_node(barriers)] if barriers and all(map(barriers.get, states)) else []
    if hosts := tuple(name for name in members if name in bare):
        found.append(plugin_missing(hosts))
        members = [name for name in members if name not in bare]
    unready = [name for name in members if name not in states or not states[name][0]]
    for hosts in filter(None, (tuple(n for n in unready if n not in away), tuple(n for n in unready if n in away))):
        first, detail = hosts[0], causes(hosts)
        todo: Fixes = (fixes.journal("kubelet", first) if first in away else fixes.logs("kubelet", first),)
        if first in states:
            todo = (_describe(first), *todo)
        found.append(
            findings.NODE_NOT_READY.report(
                f"nodes are not Ready: {format_names(hosts)}", detail, fixes=todo, hosts=hosts
            )
        )
    found += _conditions(conditions)
    if hosts := tuple(name for name, (ready, _) in states.items() if not ready and name not in known):
        message = f"nodes that Kubefort does not manage are not Ready: {format_names(hosts)}"
        when = "only if its host was removed, for example before a restore"
        gone = (fixes.run("kubectl", "delete", "node", argument(host), when=when, destructive=True) for host in hosts)
        detail = causes(hosts)
        todo = (_describe(hosts[0]), *islice(gone, fixes.MAX_HOSTS))
        found.append(findings.NODE_NOT_READY.report(message, detail, fixes=todo, hosts=hosts, severity="warning"))
    return found + await _check_serving_requests(api, {name for name in states if name not in known})


def _describe(node: str) -> Fix:
    return fixes.inspect("kubectl", "describe", "node", node)


def _conditions(by_node: Mapping[str, Mapping[str, str]]) -> Iterator[Finding]:
    for kind, (effect, todo) in _CONDITIONS.items():
        if hosts := tuple(sorted(name for name, own in by_node.items() if kind in own)):
            what = f"{format_names(hosts)} has the condition {kind}, so {effect}"
            why = each_cause([(name, one_line(by_node[name][kind], 400)) for name in hosts])
            yield findings.NODE_CONDITION.report(
                what, why, fixes=fixes.filled(todo, host=hosts[0]), hosts=hosts, subject=kind
            )


def _barriers(node: Object) -> list[Object]:
    """Return the taints that keep ordinary pods off a node, except those that stand for its conditions."""
    taints = (each for each in (node.get("spec") or {}).get("taints") or () if each["effect"] != "PreferNoSchedule")
    return [
        taint for taint in taints if taint["key"] == _CORDONED or not taint["key"].startswith("node.kubernetes.io/")
    ]


def _no_schedulable_node(barriers: dict[str, list[Object]]) -> Finding:
    """Name the fix for the node that is closest to accepting pods. The cluster itself works, so only warn."""
    name = min(barriers, key=lambda each: (len(barriers[each]), barriers[each][0]["key"] != _CORDONED))
    keys = [each["key"] for each in barriers[name]]
    todo = [
        fixes.kfctl("node", "uncordon", name) if key == _CORDONED else fixes.kfctl("node", "taint", name, f"{key}-")
        for key in keys
    ]
    if all(map(is_role_taint, barriers[name])):
        todo = [fixes.run(*fixes.script(ALLOW_WORKLOADS), when="runs pods on the control-plane hosts")]
    todo.append(fixes.by_hand("or add a worker", "kfctl", "token", "create", "--role", "worker"))
    detail = f"{name} has the taint {' and '.join(keys)}"
    return findings.NO_SCHEDULABLE_NODE.report(detail=detail, fixes=tuple(todo))


async def _check_serving_requests(api: KubernetesClient, nodes: Collection[str]) -> list[Finding]:
    """Report those of the `nodes`, which have no agent, whose newest request for a serving certificate is pending."""
    signer = "spec.signerName=kubernetes.io/kubelet-serving"
    requests = await api.list("CertificateSigningRequest", "", "certificates.k8s.io/v1", fields=signer) if nodes else []
    requests.sort(key=lambda each: each["metadata"]["creationTimestamp"])
    newest = {request["spec"].get("username", "").removeprefix("system:node:"): request for request in requests}
    hosts = tuple(name for name, each in newest.items() if name in nodes and not each.get("status"))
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
