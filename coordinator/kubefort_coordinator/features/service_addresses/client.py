"""What a load balancer reads from Services, EndpointSlices and Nodes, and what it writes. Authors are not trusted."""

import contextlib
import hashlib
import time
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass

from kubefort.model.document import Object
from kubefort.model.network.service_addresses import (
    ADDRESSES_ANNOTATION,
    POOL_ANNOTATION,
    SHARING_ANNOTATION,
    parse_address,
)
from kubefort.model.versions import NO_BALANCERS

from kubefort_coordinator.core.clients.kubernetes.client import MERGE, KubernetesClient, readiness
from kubefort_coordinator.core.clients.kubernetes.paths import KNOWN, SERVICE_NAME, object_path
from kubefort_coordinator.core.clients.kubernetes.watch import key_of

MANAGER = "kubefort-load-balancer"
"""The field manager of the statuses that Kubefort writes, and the source of its Events."""
SLICE_PATH = "/apis/discovery.k8s.io/v1/endpointslices"

_REQUEST_ANNOTATIONS = (
    ADDRESSES_ANNOTATION,
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
)
_SHARING_ANNOTATIONS = (SHARING_ANNOTATION, "metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip")
_CLAIM_PREFIXES = ("metallb.io/", "metallb.universe.tf/", "kube-vip.io/vipHost")
"""The prefixes of annotations that give a Service to another load balancer, unless they are in the lists above."""
_UNPROXIED_LABELS = ("service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless")
_MAX_TEXT = 200
_MAX_INGRESS = 16
MAX_SHARED_PORTS = 1000


@dataclass(frozen=True, slots=True)
class LoadBalancerService:
    """A Service that is of type LoadBalancer, or that still has a status from Kubefort.

    Attributes:
        key: namespace/name.
        version: The resource version.
        created: RFC 3339, so it sorts by time.
        balanced: Whether its type is LoadBalancer.
        families: IP versions, the primary one first.
        needs_all: Whether ipFamilyPolicy is RequireDualStack.
        requested, requested_ip: The annotation and spec.loadBalancerIP, not validated.
        requested_in: The name of that annotation, which can be another load balancer's.
        sharing_key: Services with the same key may share an address.
        ports: Each as protocol and number. Cut off at one more than MAX_SHARED_PORTS.
        selector: A hash of the labels of its pods, or None.
        local: Whether externalTrafficPolicy is Local.
        ingress: The addresses in the status. An entry that has only a host name is "".
        own_status: Whether Kubefort wrote that status.
        claimed_in: An annotation that gives it to another load balancer, or None.
        unproxied: The label that makes kube-proxy ignore it, or None.
        pool: The name of the requested pool, not validated.
    """

    key: str
    uid: str = ""
    version: str = ""
    created: str = ""
    balanced: bool = True
    load_balancer_class: str = ""
    families: tuple[int, ...] = (4,)
    needs_all: bool = False
    requested: str = ""
    requested_ip: str = ""
    requested_in: str = ADDRESSES_ANNOTATION
    sharing_key: str = ""
    ports: frozenset[tuple[str, int]] = frozenset()
    selector: Hashable = None
    local: bool = False
    health_check_node_port: int = 0
    ingress: tuple[str, ...] = ()
    own_status: bool = False
    claimed_in: str | None = None
    unproxied: str | None = None
    pool: str = ""

    @property
    def namespace(self) -> str:
        return self.key.partition("/")[0]


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The nodes on which a Service has endpoints.

    Attributes:
        ready: The nodes with a ready endpoint.
        unready: The nodes with a pod that may still have connections: it fails its readiness probe, or is terminating
            and still serves.
    """

    service: str
    ready: frozenset[str] = frozenset()
    unready: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class NodeState:
    """The part of a Node that decides whether it may hold addresses."""

    ready: bool = False
    cordoned: bool = False
    excluded: bool = False


def service_of(service: Object) -> LoadBalancerService | None:
    """Summarize a Service, or return None if it does not concern a load balancer. Long values are cut off."""
    metadata = service["metadata"]
    spec = service.get("spec") or {}
    ingress = _ingress_of(service)
    managed_fields = metadata.get("managedFields") or ()
    own_status = bool(ingress) and any(_owns_ingress(entry) for entry in managed_fields)
    is_load_balancer = spec.get("type") == "LoadBalancer"
    if not is_load_balancer and not own_status:
        return None

    annotations = metadata.get("annotations") or {}
    requested_in = _request_annotation(annotations)
    ports = spec.get("ports") or ()
    selector = spec.get("selector")
    is_local = spec.get("externalTrafficPolicy") == "Local"
    return LoadBalancerService(
        key=key_of(service),
        uid=metadata.get("uid", ""),
        version=metadata.get("resourceVersion", ""),
        created=metadata.get("creationTimestamp", ""),
        balanced=is_load_balancer,
        load_balancer_class=spec.get("loadBalancerClass") or "",
        families=_ip_versions(spec),
        needs_all=spec.get("ipFamilyPolicy") == "RequireDualStack",
        requested=annotations.get(requested_in, "").strip()[:_MAX_TEXT],
        requested_ip=spec.get("loadBalancerIP", "").strip()[:_MAX_TEXT],
        requested_in=requested_in,
        sharing_key=_sharing_key(annotations),
        # One port beyond the limit is enough to show that the Service has too many to share an address.
        ports=frozenset((port.get("protocol", "TCP"), port["port"]) for port in ports[: MAX_SHARED_PORTS + 1]),
        selector=hash(frozenset(selector.items())) if selector else None,
        local=is_local,
        health_check_node_port=spec.get("healthCheckNodePort", 0) if is_local else 0,
        ingress=tuple(_canonical(entry.get("ip", "")) for entry in ingress[:_MAX_INGRESS]),
        own_status=own_status,
        claimed_in=_claiming_annotation(annotations),
        unproxied=_unproxied_label(metadata.get("labels") or {}),
        pool=annotations.get(POOL_ANNOTATION, "").strip()[:_MAX_TEXT],
    )


def _ingress_of(service: Object) -> Sequence[Object]:
    status = service.get("status") or {}
    load_balancer = status.get("loadBalancer") or {}
    return load_balancer.get("ingress") or ()


def _ip_versions(spec: Object) -> tuple[int, ...]:
    """Return a Service's IP versions, the primary one first."""
    # A Service that has become an ExternalName has no families.
    families = spec.get("ipFamilies") or ("IPv4",)
    versions = [6 if family == "IPv6" else 4 for family in families]
    return tuple(dict.fromkeys(versions))


def _request_annotation(annotations: Mapping[str, str]) -> str:
    """Return the name of the annotation that requests addresses, or that of Kubefort's own if none does."""
    for name in _REQUEST_ANNOTATIONS:
        if annotations.get(name, "").strip():
            return name
    return ADDRESSES_ANNOTATION


def _sharing_key(annotations: Mapping[str, str]) -> str:
    """Return the value of the first sharing annotation that has one, or an empty key."""
    for name in _SHARING_ANNOTATIONS:
        if key := annotations.get(name):
            return key[:_MAX_TEXT]
    return ""


def _claiming_annotation(annotations: Mapping[str, str]) -> str | None:
    """Return the name of an annotation that gives the Service to another load balancer, or None."""
    for name in sorted(annotations):
        if name.startswith(_CLAIM_PREFIXES) and name not in _REQUEST_ANNOTATIONS and name not in _SHARING_ANNOTATIONS:
            return name
    return None


def _unproxied_label(labels: Mapping[str, str]) -> str | None:
    """Return the name of a label that makes kube-proxy ignore the Service, or None."""
    for name in _UNPROXIED_LABELS:
        if name in labels:
            return name
    return None


def _owns_ingress(entry: Object) -> bool:
    """Return whether an entry of managedFields shows that Kubefort wrote status.loadBalancer.ingress."""
    fields: object = entry.get("fieldsV1")
    for name in ("f:status", "f:loadBalancer", "f:ingress"):
        fields = fields.get(name) if isinstance(fields, dict) else None
    return entry.get("manager") == MANAGER and fields is not None


def _canonical(text: str) -> str:
    """Return an IP address in its canonical form, or "" if the text is not one."""
    with contextlib.suppress(ValueError):
        return str(parse_address(text))
    return ""


def endpoints_of(endpoint_slice: Object) -> Endpoints:
    """Summarize an EndpointSlice."""
    ready: set[str] = set()
    unready: set[str] = set()
    for endpoint in endpoint_slice.get("endpoints") or ():
        node = endpoint.get("nodeName")
        if not node:
            continue
        conditions = endpoint.get("conditions") or {}
        # An endpoint without the condition is ready, as the API defines.
        if conditions.get("ready") is not False:
            ready.add(node)
        elif conditions.get("serving") or not conditions.get("terminating"):
            unready.add(node)

    metadata = endpoint_slice["metadata"]
    labels = metadata.get("labels") or {}
    service_name = labels.get(SERVICE_NAME, "")
    return Endpoints(f"{metadata['namespace']}/{service_name}", frozenset(ready), frozenset(unready))


def node_of(node: Object) -> NodeState:
    """Summarize a Node."""
    spec = node.get("spec") or {}
    is_ready, _ = readiness(node)
    labels = node["metadata"].get("labels") or {}
    return NodeState(ready=is_ready, cordoned=bool(spec.get("unschedulable")), excluded=NO_BALANCERS in labels)


async def write_status(api: KubernetesClient, service: LoadBalancerService, addresses: tuple[str, ...]) -> None:
    """Set the addresses in a Service's status. Raises ApiError 409 if the Service has changed since it was read.

    API servers before 1.30 drop ipMode.
    """
    namespace, _, name = service.key.partition("/")
    path = f"{object_path('v1', KNOWN['v1', 'Service'], namespace, name)}/status?fieldManager={MANAGER}"
    ingress = [{"ip": address, "ipMode": "VIP"} for address in addresses]
    # In a merge patch, None removes the field.
    status = {"loadBalancer": {"ingress": ingress or None}}
    await api.request("PATCH", path, {"metadata": {"resourceVersion": service.version}, "status": status}, MERGE)


async def write_event(
    api: KubernetesClient, service: LoadBalancerService, reason: str, message: str, *, warning: bool
) -> None:
    """Create an Event on a Service. Its name depends on its content, so a restarted coordinator adds no duplicate."""
    namespace, _, name = service.key.partition("/")
    digest = hashlib.sha256(f"{service.uid} {reason} {message}".encode()).hexdigest()[:16]
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    subject = {"apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": service.uid}
    await api.create_if_missing(
        {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"namespace": namespace, "name": f"{name}.{digest}"},
            "involvedObject": subject,
            "type": "Warning" if warning else "Normal",
            "reason": reason,
            "message": message,
            "source": {"component": MANAGER},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
    )
