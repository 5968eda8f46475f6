"""Put back the Node of a running host after it was deleted. Otherwise Kubernetes deletes its pods within a minute."""

from __future__ import annotations

import asyncio
import contextlib
import json
from datetime import datetime, timezone
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import merged
from kubefort.model.document import Object
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.node_labels import is_role_taint, merge_taints, node_patch
from kubefort_coordinator.core.clients.kubernetes.watch import Mirror
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import labelled_node_of
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.health.cluster import Background
from kubefort_coordinator.features.health.nodes import pressures
from kubefort_coordinator.features.power.guards import FENCE, POWER

LOG = log.get("nodes")
POLL_S = 10.0
REST_S = 0.5
RESTS_PER_S = 1000

_REMOVING = ("reset", FENCE, POWER)
_REPLACING_DATA = ("etcd-restore", "accept-etcd-data", "restore", "relocate")
_CSI = "csi.volume.kubernetes.io/nodeid"


class Seen(NamedTuple):
    """A Node. `saved` is the JSON of what its kubelet does not bring back, which takes less memory than objects."""

    uid: str
    pod_cidr: str
    has_pressure: bool
    saved: str


def seen(node: Object) -> Seen:
    metadata = node["metadata"]
    spec = node.get("spec") or {}
    taints = [each for each in spec.get("taints") or () if not each["key"].startswith("node.kubernetes.io/")]
    saved = {
        "metadata": {key: metadata.get(key) or {} for key in ("labels", "annotations")},
        "spec": spec | {"taints": taints},
    }
    return Seen(
        metadata["uid"], spec.get("podCIDR", ""), bool(pressures(node)), json.dumps(saved, separators=(",", ":"))
    )


class DeletedNodeController(Controller):
    name = "deleted-nodes"
    delay_s = interval_s = REST_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._wake = asyncio.Event()
        self._nodes = Mirror("/api/v1/nodes", seen, self._wake.set)
        self._known: dict[tuple[str, float], Seen] = {}  # by the host's name and the time of its enrolment

    async def check(self) -> None:
        self._wake.clear()
        if (record := self._coordinator.records.cluster()) is None or not record.bootstrapped:
            return
        if "watch" not in self.tasks:
            self._nodes = Mirror("/api/v1/nodes", seen, self._wake.set)
            self.tasks["watch"] = asyncio.create_task(self._nodes.run(self._coordinator.kubernetes))
            await self.idle()  # so that a bug in the first list fails this check
        if self.tasks["watch"].done():
            self.tasks.pop("watch").result()
        if self._nodes.items is not None and not self._nodes.error:
            await self.step(self._nodes.items)
        self.interval_s = REST_S + len(self._known) / RESTS_PER_S

    async def idle(self) -> None:
        with contextlib.suppress(TimeoutError):
            await within(POLL_S, self._wake.wait())

    def forget(self) -> None:
        self._known = {}

    async def step(self, nodes: dict[str, Seen]) -> None:
        """Remember the Nodes that exist, and put back those that are gone or were registered again."""
        coordinator = self._coordinator
        record = self._coordinator.records.require_cluster()
        coordinator.memory(Background).pressured_nodes = {name for name, each in nodes.items() if each.has_pressure}
        running = {each.state.kind for each in coordinator.records.running()}
        if record.unconfirmed or record.data_problem or running.intersection(_REPLACING_DATA):
            self._known = {}
            return
        before = self._known
        self._known = {}
        for host in coordinator.hosts.members():
            key = (host.name, host.enrolled)
            live = nodes.get(host.name)
            known = before.get(key, live)
            is_whole = (
                live and known and live.uid == known.uid and (live.pod_cidr or record.cluster.pod_network != "routed")
            )
            if not is_whole and self._should_be_node(host):
                try:
                    await self._put_back(host, known, {each.pod_cidr for each in nodes.values()})
                    continue
                except KubefortError as error:
                    LOG.warning("cannot put back a deleted Node", host=host.name, error=error.message)
            if kept := live if is_whole else known:
                self._known[key] = kept

    def _should_be_node(self, host: HostRecord) -> bool:
        coordinator = self._coordinator
        status = self._coordinator.sessions.session(host.name).status
        kubelet = status.condition("kubelet") if status and coordinator.sessions.answers(host.name) else None
        if not (kubelet and kubelet.ok) or host.stage != "node" or host.leaving or host.power.fence:
            return False
        unfinished = (
            operation
            for operation in coordinator.records.operations()
            if operation.state.status in ("running", "queued", "failed", "paused")
        )
        mine = (each for each in unfinished if each.state.kind in _REMOVING and each.state.created >= host.enrolled)
        return not any(host.name in each.hosts for each in mine) and not coordinator.hosts.is_paused(host.name)

    async def _put_back(self, host: HostRecord, known: Seen | None, used: set[str]) -> None:
        """If no coordinator saw the Node, it gets only what the host's record has."""
        coordinator = self._coordinator
        api = self._coordinator.kubernetes()
        saved = json.loads(known.saved) if known else _minimal(host)
        if known and known.pod_cidr in used:
            saved["spec"] = {key: value for key, value in saved["spec"].items() if not key.startswith("podCIDR")}
        if (live := await api.get("Node", host.name)) is not None:  # its kubelet has restarted, and registered it
            saved["spec"]["taints"] = merge_taints(live["spec"].get("taints") or [], saved["spec"]["taints"])
            saved = merged(
                saved, {"metadata": live["metadata"], "spec": {**live["spec"], "taints": saved["spec"]["taints"]}}
            )
        own = labelled_node_of(coordinator.records.require_cluster().cluster, host)
        settings = coordinator.publisher.spec(host.name).cluster
        status = coordinator.sessions.session(host.name).status
        wanted = merged(saved, node_patch(saved, own, settings, status, registering=known is None))
        if host.untainted:
            wanted["spec"]["taints"] = [each for each in wanted["spec"]["taints"] if not is_role_taint(each)]
        if live is None:
            metadata = {**wanted["metadata"], "name": host.name}
            if not await api.create_if_missing({**wanted, "apiVersion": "v1", "kind": "Node", "metadata": metadata}):
                raise KubefortError("its kubelet has just registered it")
        elif seen(wanted).saved != seen(live).saved:
            metadata = {key: wanted["metadata"][key] for key in ("labels", "annotations", "resourceVersion")}
            await api.patch_node(host.name, {"metadata": metadata, "spec": wanted["spec"]})
        else:
            return
        did = f"put back the deleted Node {host.name}"
        if live is None and _CSI in wanted["metadata"]["annotations"]:  # only a kubelet that starts creates its CSINode
            did += ", and restarted its kubelet to register its CSI drivers"
            now = f"{datetime.fromtimestamp(coordinator.clock(), timezone.utc):%Y-%m-%dT%H:%M:%SZ}"
            restarts = {**coordinator.records.require_host(host.name).restarts, "kubelet": now}
            coordinator.publisher.update_host(host.name, restarts=restarts)
        message = f"{did}; to remove a host, run `kfctl node remove {host.name}`"
        coordinator.events.record(host.name, "NodeRestored", message, warning=True)


def _minimal(host: HostRecord) -> Object:
    """Return what a kubelet sets only when it registers."""
    labels = {"kubernetes.io/hostname": host.name, "kubernetes.io/os": "linux"}
    annotations = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
    spec: Object = {"taints": [], **({"unschedulable": True} if host.cordon else {})}
    return {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}
