"""A fake etcd and a fake API server that record the coordinator's requests."""

import builtins
import copy
import hashlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

from kubefort.etcd.rpc_pb2 import KeyValue
from kubefort.kubeadm.names import OWN_PROXY
from kubefort.model.hosts.connectivity import NAMESPACE
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember, MemberStatus, NotInSync
from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord


class FakeEtcd:
    """An etcd cluster in which a learner can be promoted at the second attempt."""

    def __init__(self) -> None:
        self.members_: dict[int, EtcdClusterMember] = {}
        self.sick: set[str] = set()
        self.tries: dict[int, int] = {}
        self.log: list[str] = []
        self.leader = 1
        self.keys: dict[str, KeyValue] = {}

    def found(self, cluster: Sequence[tuple[str, str]]) -> None:
        """Create the initial members, unless the cluster already exists."""
        for id, (name, url) in enumerate(() if self.members_ else cluster, 1):
            self.members_[id] = EtcdClusterMember(id, name, (url,), (url.replace("2380", "2379"),), False)

    async def __aenter__(self) -> FakeEtcd:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        return tuple(self.members_.values())

    async def revision(self) -> int:
        return 1

    async def put(self, key: str, value: bytes) -> int:
        revision = max((each.mod_revision for each in self.keys.values()), default=1) + 1
        self.keys[key] = KeyValue(value=value, mod_revision=revision)
        return revision

    async def entry(self, key: str) -> KeyValue | None:
        await self.members()  # a subclass may have no quorum
        return self.keys.get(key)

    async def full_members(self) -> tuple[int, ...]:
        return ()

    async def add_learner(self, peer_urls: Sequence[str]) -> EtcdClusterMember:
        id = max(self.members_) + 1
        self.log.append(f"add {peer_urls[0]}")
        self.members_[id] = EtcdClusterMember(
            id, f"member-{id}", tuple(peer_urls), (peer_urls[0].replace("2380", "2379"),), True
        )
        return self.members_[id]

    async def promote(self, id: int) -> None:
        self.tries[id] = self.tries.get(id, 0) + 1
        if self.tries[id] < 2:
            raise NotInSync("not yet")
        self.log.append(f"promote {self.members_[id].peer_urls[0]}")
        member = self.members_[id]
        self.members_[id] = EtcdClusterMember(id, member.name, member.peer_urls, member.client_urls, False)

    async def set_peer_url(self, id: int, url: str) -> None:
        assert all(url not in member.peer_urls for member in self.members_.values()), "etcd refuses a duplicate URL"
        self.log.append(f"{self.members_[id].peer_urls[0]} becomes {url}")
        self.members_[id] = EtcdClusterMember(id, self.members_[id].name, (url,), (url.replace("2380", "2379"),), False)

    async def remove(self, id: int) -> None:
        self.log.append(f"remove {self.members_[id].peer_urls[0]}")
        del self.members_[id]

    async def status(self, endpoint: str) -> MemberStatus:
        errors = ("corrupt",) if endpoint in self.sick else ()
        return MemberStatus(endpoint, 1, "3.6.13", 1, self.leader, 1, 1, False, errors)

    async def delete_prefix(self, prefix: str) -> None:
        self.log.append(f"delete {prefix}")

    async def move_leader(self, endpoint: str, target_id: int) -> None:
        self.log.append(f"{self.members_[target_id].peer_urls[0]} leads")
        self.leader = target_id

    async def snapshot(self, endpoint: str) -> AsyncIterator[bytes]:
        data = b"etcd" * 256
        yield data[:700]
        yield data[700:] + hashlib.sha256(data).digest()


def workload(ready: int) -> dict[str, Any]:
    """Return an add-on workload with two replicas, whose pods are `FakeKubernetes.addon_pods`."""
    status = {"observedGeneration": 1, "updatedReplicas": 2, "readyReplicas": ready, "availableReplicas": ready}
    spec = {"replicas": 2, "selector": {"matchLabels": {"app": "addon"}}}
    return {"metadata": {"name": "addon"}, "spec": spec, "status": status}


class CheckObjects:
    """The objects of connectivity checks. A pod is ready at once.

    Attributes:
        created: Every pod that was ever created.
        statuses: Node → the status that its pods get instead.
        admit: Called with each new pod, and may raise the API's error.
        events: What the kubelets have reported.
        kubelet_errors: (host of an API server, node) → what a request to that kubelet raises.
    """

    def __init__(self) -> None:
        self.objects: dict[str, dict[str, Any]] = {}
        self.created: list[dict[str, Any]] = []
        self.statuses: dict[str, dict[str, Any]] = {}
        self.admit: Callable[[dict[str, Any]], None] = lambda pod: None
        self.events: list[dict[str, Any]] = []
        self.has_endpoints = True
        self.kubelet_errors: dict[tuple[str, str], Exception] = {}

    def create(self, wanted: dict[str, Any]) -> bool:
        live = copy.deepcopy(wanted)
        if live["kind"] == "Pod":
            self.admit(live)
            (term,) = live["spec"]["affinity"]["nodeAffinity"].popitem()[1]["nodeSelectorTerms"]
            (live["spec"]["nodeName"],) = term["matchFields"][0]["values"]
            addresses = [{"ip": f"10.244.{len(self.objects) % 256}.2"}, {"ip": f"fd00::{len(self.objects)}"}]
            ready = {"conditions": [{"type": "Ready", "status": "True"}], "podIPs": addresses}
            live["status"] = self.statuses.get(live["spec"]["nodeName"], ready)
            self.created.append(live)
        elif live["kind"] == "Service":
            live["spec"]["clusterIP"] = "10.96.0.99"
        if live["kind"] in ("Pod", "Service"):
            self.objects[live["metadata"]["name"]] = live
        return True

    def list(self, kind: str, labels: str) -> builtins.list[dict[str, Any]]:
        if kind in ("Event", "EndpointSlice"):
            return self.events if kind == "Event" else [{"endpoints": [{}]}] * self.has_endpoints
        of_kind = (each for each in self.objects.values() if each["kind"] == kind)
        return [each for each in of_kind if labels.partition("=")[2] in ("", *each["metadata"]["labels"].values())]


class FakeKubernetes:
    """An API server whose nodes are Ready as soon as they are read, and run the version in their spec.

    Attributes:
        pods: The pods that the API lists. Evicting a pod removes it.
        budgets: Pod name → why it cannot be evicted.
        refusals: Namespace → why no pod can be created in it. Only dry runs notice.
        listed: The objects of other kinds that the API lists.
        addons: Name → workload, or None if it is missing. Any other add-on is ready.
        check: The pods and Services of connectivity checks.
        cluster_readers: The users whom an access review allows.
    """

    def __init__(self) -> None:
        self.objects: list[dict[str, Any]] = []
        self.nodes: dict[str, dict[str, Any]] = {}
        self.deleted: list[str] = []
        self.pods: list[dict[str, Any]] = []
        self.addons: dict[str, dict[str, Any] | None] = {}
        self.addon_pods: list[dict[str, Any]] = []
        self.not_ready = ""  # if set, the message of every node's Ready condition
        self.pod_logs: dict[str, str] = {}
        self.budgets: dict[str, str] = {}
        self.refusals: dict[str, ApiRefusal] = {}
        self.metrics_: str = ""
        self.on_evict: Callable[[], None] = lambda: None
        self.log: list[str] = []
        self.listed: list[dict[str, Any]] = []
        self.patches: list[tuple[str, str, dict[str, Any]]] = []
        self.check = CheckObjects()
        self.cluster_readers: set[str] = set()
        self.hosts: tuple[str, ...] = ()
        self.coordinators: list[Coordinator] = []
        self.is_dry = False

    def dry_running(self) -> FakeKubernetes:
        """Return a client whose writes to objects and nodes change nothing."""
        one = copy.copy(self)
        one.is_dry = True
        return one

    def of(self, *hosts: str) -> FakeKubernetes:
        """Return a client for the API servers on these hosts, which shares this one's state."""
        one = copy.copy(self)
        one.hosts = hosts
        return one

    async def request(self, method: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
        assert (method, path) == ("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews")
        return {"status": {"allowed": body["spec"]["user"] in self.cluster_readers}}

    async def version(self) -> str:
        return self.coordinators[-1].publisher.spec(self.hosts[0]).running.cluster.kubernetes_version

    async def list(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> list[dict[str, Any]]:
        if namespace == NAMESPACE and kind != "NetworkPolicy":
            return self.check.list(kind, labels)
        if kind == "Node":
            return [await self._node(host.name) for host in self.coordinators[-1].hosts.members()]
        if kind == "Namespace":
            return [{"metadata": {"name": pod["metadata"]["namespace"]}} for pod in self.pods]
        if labels == "k8s-app=kube-proxy" and fields:
            node = self.nodes[fields.removeprefix("spec.nodeName=")]
            away = (node["metadata"].get("labels") or {}).get(OWN_PROXY) is not None
            return [] if away else [{"status": {"conditions": [{"type": "Ready", "status": "True"}]}}]
        if labels == "app=addon":
            return [pod for pod in self.addon_pods if fields in ("", f"spec.nodeName={pod['spec'].get('nodeName')}")]
        if kind != "Pod":
            return [each for each in self.listed if each["kind"] == kind]
        if excluded := {each.partition("!=")[2] for each in fields.split(",") if "!=" in each}:
            return [pod for pod in self.pods if pod["spec"]["nodeName"] not in excluded]
        return [pod for pod in self.pods if fields == f"spec.nodeName={pod['spec']['nodeName']}"]

    async def table(self, kind: str, columns: Sequence[str]) -> Sequence[tuple[str, ...]]:
        assert (kind, *columns) == ("Node", "Name", "Status")
        return [
            (host.name, "NotReady" if self.not_ready else "Ready") for host in self.coordinators[-1].hosts.members()
        ]

    async def pages(
        self, kind: str, namespace: str = "", api_version: str = "v1", labels: str = "", fields: str = ""
    ) -> AsyncIterator[Sequence[dict[str, Any]]]:
        pods = [pod for pod in self.pods if namespace in ("", pod["metadata"]["namespace"])]
        yield pods if kind == "Pod" else await self.list(kind)

    async def patch(
        self, kind: str, name: str, patch: dict[str, Any], namespace: str = "", api_version: str = "v1"
    ) -> dict[str, Any]:
        self.patches.append((kind, name, patch))
        return {}

    async def metrics(self) -> str:
        return self.metrics_

    async def evict(self, namespace: str, name: str) -> str | None:
        if name not in self.budgets:
            self.log.append(f"evict {name}")
            self.pods[:] = [pod for pod in self.pods if pod["metadata"]["name"] != name]
            self.on_evict()
        return self.budgets.get(name)

    async def dry_run(self, wanted: dict[str, Any], user: str = "") -> ApiRefusal | None:
        if wanted["kind"] == "Pod":
            return self.refusals.get(wanted["metadata"]["namespace"])
        why = self.budgets.get(wanted["metadata"]["name"])
        return ApiRefusal(429, "TooManyRequests", why, {}) if why else None

    async def delete(
        self, kind: str, name: str, namespace: str = "", api_version: str = "v1", *, force: bool = False
    ) -> bool:
        if self.is_dry:
            return True
        if namespace == NAMESPACE:
            return self.check.objects.pop(name, None) is not None
        self.log.append(f"delete {name}")
        self.pods[:] = [pod for pod in self.pods if pod["metadata"]["name"] != name]
        return True

    async def ready(self) -> tuple[bool, str]:
        workers = [name for name in self.hosts if self.coordinators[-1].records.require_host(name).role == "worker"]
        return not workers, f"no API server on {', '.join(workers)}" if workers else ""

    async def apply(self, wanted: dict[str, Any], manager: str = "") -> dict[str, Any]:
        if not self.is_dry:
            self.objects.append(wanted)
        return wanted

    async def get(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> dict[str, Any] | None:
        if namespace == NAMESPACE:
            return self.check.objects.get(name)
        if kind in ("Deployment", "DaemonSet"):
            return self.addons.get(name, workload(2))
        if kind == "Node" and self.coordinators[-1].records.host(name) is None:
            return self.nodes.get(name)
        if kind == "Service":
            return next(
                (each for each in self.objects if (each["kind"], each["metadata"]["name"]) == (kind, name)), None
            )
        return await self._node(name) if kind == "Node" else None

    async def is_namespaced(self, api_version: str, kind: str) -> bool:
        return kind != "Namespace"

    async def metadata(self, kind: str, name: str, namespace: str = "", api_version: str = "v1") -> Any:
        if NAMESPACE in (name, namespace):
            return {"uid": name}
        found = (each["metadata"] for each in self.objects if (each["kind"], each["metadata"]["name"]) == (kind, name))
        return next(found, None)

    async def ping_kubelet(self, node: str) -> None:
        if error := self.check.kubelet_errors.get((self.hosts[0], node)):
            raise error

    async def pod_log(self, namespace: str, name: str, container: str) -> str:
        return self.pod_logs.get(name, "")

    async def _node(self, name: str) -> dict[str, Any]:
        node = self.nodes.setdefault(name, {"metadata": {"name": name}, "spec": {}})
        coordinator = self.coordinators[-1]
        spec = coordinator.publisher.spec(name).running
        binaries = (coordinator.bundles.find(each.sha256) for each in spec.artifacts if each.name == "kubelet")
        version = (
            next(binaries).parents[1].name
            if coordinator.records.require_host(name).overrides
            else spec.cluster.kubernetes_version
        )
        node["status"] = {
            "nodeInfo": {"kubeletVersion": version},
            "addresses": [{"type": "InternalIP", "address": spec.node.address}],
            "conditions": [
                {"type": "Ready", "status": "False" if self.not_ready else "True", "message": self.not_ready}
            ],
        }
        return node

    async def objection(self, wanted: dict[str, Any], manager: str | None) -> str | None:
        return None

    async def create_if_missing(self, wanted: dict[str, Any]) -> bool:
        if NAMESPACE in (wanted["metadata"].get("name"), wanted["metadata"].get("namespace")):
            return self.check.create(wanted)
        if not self.is_dry:
            self.objects.append(wanted)
        return True

    async def patch_node(self, name: str, patch: dict[str, Any]) -> dict[str, Any]:
        node = self.nodes[name]
        if self.is_dry:
            return node
        node["metadata"] = {**node["metadata"], **patch.get("metadata", {})}
        node["spec"] = {**node["spec"], **patch.get("spec", {})}
        if "unschedulable" in patch.get("spec", {}):
            self.log.append(f"{'cordon' if patch['spec']['unschedulable'] else 'uncordon'} {name}")
        return node

    async def node_ready(self, name: str) -> tuple[bool, str]:
        return not self.not_ready, self.not_ready

    async def delete_node(self, name: str) -> bool:
        if self.is_dry:
            return name in self.nodes
        self.deleted.append(name)
        return self.nodes.pop(name, None) is not None


class Fakes:
    """Both fakes, to install in a coordinator. They survive its restarts."""

    def __init__(self) -> None:
        self.etcd = FakeEtcd()
        self.kubernetes = FakeKubernetes()

    def install(self, coordinator: Coordinator) -> None:
        def etcd(*hosts: HostRecord) -> FakeEtcd:
            for each in coordinator.records.hosts():
                self.etcd.found(each.etcd.initial_cluster if each.etcd else ())
            return self.etcd

        coordinator.etcd = etcd  # type: ignore[method-assign,assignment]
        self.kubernetes.coordinators.append(coordinator)
        coordinator.kubernetes = self.kubernetes.of  # type: ignore[method-assign,assignment]
