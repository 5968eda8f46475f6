"""Put back the Node of a running host after it was deleted. Otherwise Kubernetes deletes its pods within a minute."""

import asyncio
import contextlib
import json
from datetime import UTC, datetime
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import merged
from kubefort.model.document import Object
from kubefort.model.hosts import reasons
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.core import feature
from kubefort_coordinator.core.clients.kubernetes.watch import Mirror
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import labelled_node_of
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.health.cluster import Background
from kubefort_coordinator.lifecycle.health.nodes import pressures
from kubefort_coordinator.lifecycle.hosts.node_labels import is_role_taint, merge_taints, node_patch
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON

LOG = log.get("nodes")
POLL_S = 10.0
MIN_INTERVAL_S = 0.5
NODES_PER_EXTRA_SECOND = 1000
"""The pause between two checks grows with the cluster, because each check goes through all Nodes."""

_OPERATIONS_REMOVING_NODES = ("reset", "node-fence", "node-power")
_OPERATIONS_REPLACING_ETCD_DATA = ("etcd-restore", "accept-etcd-data", "restore", "relocate")
_CSI_ANNOTATION = "csi.volume.kubernetes.io/nodeid"


class SavedNode(NamedTuple):
    """What the controller remembers of a Node.

    Attributes:
        pod_cidr: None if the Node has no pod subnet.
        restorable_json: The labels, annotations and spec, which the kubelet does not bring back. JSON takes less
            memory than objects.
    """

    uid: str
    pod_cidr: str | None
    has_pressure: bool
    restorable_json: str


class _HostKey(NamedTuple):
    """A host's name and the time of its enrolment, so that a later host with the same name inherits no Node."""

    host: str
    enrolled: float


def save_node(node: Object) -> SavedNode:
    """Return the parts of a Node that are needed to put it back."""
    metadata = node["metadata"]
    spec = node.get("spec") or {}
    # Kubernetes sets the taints with this prefix by itself.
    taints = [taint for taint in spec.get("taints") or () if not taint["key"].startswith("node.kubernetes.io/")]
    restorable = {
        "metadata": {"labels": metadata.get("labels") or {}, "annotations": metadata.get("annotations") or {}},
        "spec": spec | {"taints": taints},
    }
    return SavedNode(
        uid=metadata["uid"],
        pod_cidr=spec.get("podCIDR") or None,
        has_pressure=bool(pressures(node)),
        restorable_json=json.dumps(restorable, separators=(",", ":")),
    )


class DeletedNodeController(Controller):
    """Watch the Nodes, and put back a deleted one with the labels, annotations and spec that it last had."""

    name = "deleted-nodes"
    delay_s = MIN_INTERVAL_S
    interval_s = MIN_INTERVAL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._wake = asyncio.Event()
        self._nodes = Mirror("/api/v1/nodes", save_node, self._wake.set)
        self._last_seen: dict[_HostKey, SavedNode] = {}

    async def check(self) -> None:
        self._wake.clear()
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped:
            return
        if "watch" not in self.tasks:
            self._nodes = Mirror("/api/v1/nodes", save_node, self._wake.set)
            self.tasks["watch"] = asyncio.create_task(self._nodes.run(self._coordinator.kubernetes))
            # Wait for the first list of Nodes, so that an exception in it fails this check.
            await self.idle()
        if self.tasks["watch"].done():
            # Raise the exception that ended the watch. The next check starts a new one.
            self.tasks.pop("watch").result()
        if self._nodes.items is not None and not self._nodes.error:
            await self.step(self._nodes.items)
        self.interval_s = MIN_INTERVAL_S + len(self._last_seen) / NODES_PER_EXTRA_SECOND

    async def idle(self) -> None:
        with contextlib.suppress(TimeoutError):
            await within(POLL_S, self._wake.wait())

    def forget(self) -> None:
        self._last_seen = {}

    async def step(self, nodes: dict[str, SavedNode]) -> None:
        """Remember the Nodes that exist, and put back those that are gone or were registered again."""
        coordinator = self._coordinator
        record = coordinator.records.require_cluster()
        coordinator.memory(Background).pressured_nodes = {name for name, node in nodes.items() if node.has_pressure}
        running_kinds = {operation.state.kind for operation in coordinator.records.running()}
        is_replacing_etcd_data = not running_kinds.isdisjoint(_OPERATIONS_REPLACING_ETCD_DATA)
        if record.unconfirmed or record.data_problem or is_replacing_etcd_data:
            # The coordinator's state or etcd's data may be out of date, so a missing Node need not have been deleted.
            self._last_seen = {}
            return

        needs_pod_cidr = record.cluster.pod_network == "routed"
        previously_seen = self._last_seen
        self._last_seen = {}
        for host in coordinator.hosts.members():
            host_key = _HostKey(host.name, host.enrolled)
            live = nodes.get(host.name)
            # A Node that is seen for the first time is compared with itself. `saved` is None if it was never seen.
            saved = previously_seen.get(host_key, live)
            if live is not None and _is_intact(live, saved, needs_pod_cidr=needs_pod_cidr):
                self._last_seen[host_key] = live
                continue
            if self._should_be_node(host):
                try:
                    await self._put_back(host, saved, used_pod_cidrs={node.pod_cidr for node in nodes.values()})
                    continue
                except KubefortError as error:
                    LOG.warning("cannot put back a deleted Node", host=host.name, error=error.message)
            # The Node was not put back. Keep what is needed to do that later.
            if saved is not None:
                self._last_seen[host_key] = saved

    def _should_be_node(self, host: HostRecord) -> bool:
        """Return whether a host runs a healthy kubelet, and is not being removed, fenced or left alone."""
        if not self._has_healthy_kubelet(host):
            return False
        if host.stage != "node" or host.leaving or feature.absence(self._coordinator, host).is_fenced:
            return False
        return not self._has_unfinished_removal(host) and not self._coordinator.hosts.is_paused(host.name)

    def _has_healthy_kubelet(self, host: HostRecord) -> bool:
        sessions = self._coordinator.sessions
        status = sessions.session(host.name).status
        if status is None or not sessions.answers(host.name):
            return False
        kubelet = status.condition("kubelet")
        return kubelet is not None and kubelet.ok

    def _has_unfinished_removal(self, host: HostRecord) -> bool:
        """Return whether an unfinished operation from after the host's enrolment may delete its Node."""
        for operation in self._coordinator.records.operations():
            state = operation.state
            is_unfinished = state.status in ("running", "queued", "failed", "paused")
            if not is_unfinished or state.kind not in _OPERATIONS_REMOVING_NODES:
                continue
            if state.created >= host.enrolled and host.name in operation.hosts:
                return True
        return False

    async def _put_back(self, host: HostRecord, saved: SavedNode | None, used_pod_cidrs: set[str | None]) -> None:
        """Create the host's Node, or complete the one that its kubelet has registered again. Raises KubefortError.

        `saved` is None if this coordinator never saw the Node. It then gets only what the host's record has.
        """
        coordinator = self._coordinator
        api = coordinator.kubernetes()
        node = _restore_node(saved, used_pod_cidrs) if saved else _newly_registered_node(host)
        live = await api.get("Node", host.name)
        if live is not None:
            # Its kubelet has restarted, and registered it again.
            node = _merge_with_live_node(node, live)
        wanted = self._with_host_settings(node, host, registering=saved is None)

        if live is None:
            metadata = {**wanted["metadata"], "name": host.name}
            if not await api.create_if_missing({**wanted, "apiVersion": "v1", "kind": "Node", "metadata": metadata}):
                raise KubefortError("its kubelet has just registered it")
        elif save_node(wanted).restorable_json != save_node(live).restorable_json:
            # With the resourceVersion, the patch fails if the Node has changed since it was read.
            metadata = {key: wanted["metadata"][key] for key in ("labels", "annotations", "resourceVersion")}
            await api.patch_node(host.name, {"metadata": metadata, "spec": wanted["spec"]})
        else:
            return

        message = f"put back the deleted Node {host.name}"
        if live is None and _CSI_ANNOTATION in wanted["metadata"]["annotations"]:
            # A kubelet creates its CSINode only when it starts.
            self._request_kubelet_restart(host)
            message += ", and restarted its kubelet to register its CSI drivers"
        message += f"; to remove a host, run `kfctl node remove {host.name}`"
        coordinator.events.record(host.name, reasons.NODE_RESTORED, message, warning=True)

    def _with_host_settings(self, node: Object, host: HostRecord, *, registering: bool) -> Object:
        """Return a Node with the labels and taints that Kubefort gives the host. See `node_patch` for `registering`."""
        coordinator = self._coordinator
        node_settings = labelled_node_of(coordinator.records.require_cluster().cluster, host)
        cluster = coordinator.publisher.spec(host.name).cluster
        status = coordinator.sessions.session(host.name).status
        wanted = merged(node, node_patch(node, node_settings, cluster, status, registering=registering))
        if host.untainted:
            wanted["spec"]["taints"] = [taint for taint in wanted["spec"]["taints"] if not is_role_taint(taint)]
        return wanted

    def _request_kubelet_restart(self, host: HostRecord) -> None:
        coordinator = self._coordinator
        now = datetime.fromtimestamp(coordinator.clock(), UTC)
        restarts = {**coordinator.records.require_host(host.name).restarts, "kubelet": f"{now:%Y-%m-%dT%H:%M:%SZ}"}
        coordinator.publisher.update_host(host.name, restarts=restarts)


def _is_intact(live: SavedNode, saved: SavedNode | None, *, needs_pod_cidr: bool) -> bool:
    """Return whether a Node is still the object that was saved, and has a pod subnet if it needs one."""
    if saved is None or live.uid != saved.uid:
        return False
    return live.pod_cidr is not None or not needs_pod_cidr


def _restore_node(saved: SavedNode, used_pod_cidrs: set[str | None]) -> Object:
    """Return a saved Node as an object. It loses its pod subnets if an existing Node has them."""
    node: Object = json.loads(saved.restorable_json)
    if saved.pod_cidr in used_pod_cidrs:
        node["spec"] = {key: value for key, value in node["spec"].items() if not key.startswith("podCIDR")}
    return node


def _merge_with_live_node(node: Object, live: Object) -> Object:
    """Return a Node with the fields and the taints of both. Where a field differs, `live` wins."""
    taints = merge_taints(live["spec"].get("taints") or [], node["spec"]["taints"])
    return merged(node, {"metadata": live["metadata"], "spec": {**live["spec"], "taints": taints}})


def _newly_registered_node(host: HostRecord) -> Object:
    """Return a Node with what a kubelet sets only when it registers, and with the host's cordon."""
    labels = {"kubernetes.io/hostname": host.name, "kubernetes.io/os": "linux"}
    annotations = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
    spec: Object = {"taints": []}
    if CORDON.of(host):
        spec["unschedulable"] = True
    return {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}
