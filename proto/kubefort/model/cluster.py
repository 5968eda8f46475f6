"""The cluster as its operator describes it: cluster.yaml, and the part of it that every host is told."""

from __future__ import annotations

from typing import Literal

from kubefort.model.document import Document

Role = Literal["control-plane", "worker"]
RunMode = Literal["static-pod", "systemd", "docker"]
KeyAlgorithm = Literal["ECDSA-P256", "RSA-2048"]
LoadBalancer = Literal["none", "haproxy", "nginx", "local", "external"]
StoreKind = Literal["sqlite", "etcd"]
CAName = Literal["kubernetes", "etcd", "front-proxy"]

CONTROL_PLANE: Role = "control-plane"
WORKER: Role = "worker"


class Taint(Document, frozen=True):
    """A Kubernetes taint."""

    key: str
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"]
    value: str = ""


class HostEntry(Document, frozen=True):
    """A host that the operator expects. `name` is its host name in lower case.

    run_modes   component's name → run mode, where the host has another than the cluster's settings say
    """

    name: str
    role: Role
    address: str = ""
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    run_modes: dict[str, RunMode] = {}


class Volume(Document, frozen=True):
    """A folder or file of the host, mounted into a component."""

    name: str
    host_path: str
    mount_path: str
    read_only: bool = True


class ComponentSettings(Document, frozen=True):
    """What an operator changes about one component. `extra_args`: flag without dashes → value."""

    run_mode: RunMode = "static-pod"
    extra_args: dict[str, str] = {}
    extra_volumes: tuple[Volume, ...] = ()
    patch: dict[str, object] = {}


class VirtualIP(Document, frozen=True):
    """The address that one healthy control-plane host holds. No interface: the one that leads to the other hosts."""

    address: str
    interface: str = ""
    vrid: int = 51
    interval_ms: int = 100
    transport: Literal["unicast", "multicast"] = "unicast"


class S3(Document, frozen=True):
    """A bucket of an S3-compatible store. `endpoint`: its URL; `region`: "" for the one that the store names."""

    bucket: str
    endpoint: str = "https://s3.amazonaws.com"
    region: str = ""
    prefix: str = ""


class EtcdSnapshots(Document, frozen=True):
    """Copies of etcd's data that are made by themselves: how often (0: never), how many are kept, where else."""

    interval_hours: int = 6
    retention: int = 12
    s3: S3 | None = None


class ProvidedCA(Document, frozen=True):
    """A certificate authority that is there already: PEM files on the coordinator's host, read once.

    Without its key it is an external CA: requests are signed outside (`kfctl certs csr`).
    """

    cert_file: str
    key_file: str = ""


class Cluster(Document, frozen=True):
    """A cluster's settings, complete: what `kfctl init` was given, with defaults filled in.

    kubernetes_version   like v1.36.2
    endpoint             host:port of the API for everybody outside the control plane; "" until it is known
    load_balancer        what stands before the API servers: nothing; a program on each control-plane host, on
                         `load_balancer_port`; one on each worker's loopback; or an address that others balance
    pod_network          routed: host routes of our own; manifest: `pod_network_manifests` are applied in order;
                         external: somebody else installs one
    components           component's name → settings; a component that is missing has the defaults
    authorities          those that Kubefort does not make itself
    external_etcd        client URLs of an etcd that others run; (): a member on each control-plane host
    store                of the coordinator's record; with etcd, each control-plane host has a coordinator
    """

    kubernetes_version: str
    name: str = "kubernetes"
    domain: str = "cluster.local"
    endpoint: str = ""
    vip: VirtualIP | None = None
    load_balancer: LoadBalancer = "none"
    load_balancer_port: int = 8443
    pod_subnets: tuple[str, ...] = ("10.244.0.0/16",)
    service_subnets: tuple[str, ...] = ("10.96.0.0/12",)
    pod_network: Literal["routed", "manifest", "external"] = "routed"
    pod_network_manifests: tuple[str, ...] = ()
    key_algorithm: KeyAlgorithm = "ECDSA-P256"
    encryption_at_rest: bool = False
    cert_sans: tuple[str, ...] = ()
    components: dict[str, ComponentSettings] = {}
    etcd_snapshots: EtcdSnapshots = EtcdSnapshots()
    certificate_authorities: dict[CAName, ProvidedCA] = {}
    external_etcd: tuple[str, ...] = ()
    store: StoreKind = "sqlite"

    @property
    def external_cas(self) -> tuple[CAName, ...]:
        """Those whose key nobody in the cluster has."""
        return tuple(name for name, given in self.certificate_authorities.items() if not given.key_file)

    def component(self, name: str) -> ComponentSettings:
        """Settings of a component, defaults where none are given."""
        return self.components.get(name) or ComponentSettings()
