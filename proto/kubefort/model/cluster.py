"""The cluster settings from cluster.yaml, which every host receives in its spec."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from kubefort.model.addons import POD_NETWORK, Addon
from kubefort.model.document import Document
from kubefort.model.service_addresses import ServiceLoadBalancer

Role = Literal["control-plane", "worker"]
RunMode = Literal["static-pod", "systemd", "docker"]
KeyAlgorithm = Literal["ECDSA-P256", "ECDSA-P384", "RSA-2048", "RSA-3072", "RSA-4096"]
LoadBalancer = Literal["none", "haproxy", "nginx", "local", "external"]
StoreKind = Literal["sqlite", "etcd"]
CAName = Literal["kubernetes", "etcd", "front-proxy"]
PathType = Literal["", "DirectoryOrCreate", "Directory", "FileOrCreate", "File", "Socket", "CharDevice", "BlockDevice"]
FlagValue = str | tuple[str, ...] | None
"""The value of a flag, the values of a repeated flag in order, or None to leave out a default flag."""

ServingCertificates = Literal["verified", "signed", "unmanaged"]

CONTROL_PLANE: Role = "control-plane"
WORKER: Role = "worker"


class Taint(Document, frozen=True):
    """A Kubernetes taint."""

    key: str
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"]
    value: str = ""


class HostKubelet(Document, frozen=True):
    """One host's KubeletConfiguration fields and kubelet flags, which override the cluster's."""

    fields: dict[str, object] = {}
    flags: dict[str, FlagValue] = {}


class HostEntry(Document, frozen=True):
    """A host that is expected to join. `name` is its host name in lower case.

    `runModes` overrides the cluster-wide run mode of components on this host, by component name.
    """

    name: str
    role: Role
    address: str = ""
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    run_modes: dict[str, RunMode] = {}
    kubelet: dict[str, object] = {}
    kubelet_extra_args: dict[str, FlagValue] = {}

    @property
    def own_kubelet(self) -> HostKubelet:
        return HostKubelet(self.kubelet, self.kubelet_extra_args)


class Volume(Document, frozen=True):
    """A host directory or file that is mounted into a component."""

    name: str
    host_path: str
    mount_path: str
    read_only: bool = True
    path_type: PathType = ""


class ComponentSettings(Document, frozen=True):
    """The settings of one component. `extraArgs` maps flag names, without leading dashes, to values.

    A list of values repeats the flag, and null leaves out a flag that Kubefort sets by default.
    """

    run_mode: RunMode = "static-pod"
    extra_args: dict[str, FlagValue] = {}
    extra_volumes: tuple[Volume, ...] = ()
    patch: dict[str, object] = {}
    extra_envs: dict[str, str] = {}

    def flag(self, name: str, default: str = "") -> str:
        """Return the last value of a flag in `extraArgs`, or `default` if it has none."""
        return (default, *flag_values(self.extra_args.get(name)))[-1]


def flag_values(value: FlagValue) -> tuple[str, ...]:
    """Return one value for each time that the flag appears on the command line."""
    return (value,) if isinstance(value, str) else value or ()


def arguments(flags: Mapping[str, FlagValue]) -> tuple[tuple[str, str], ...]:
    """Return (name, value) pairs sorted by name, as kubeadm does. A repeated flag keeps the order of its values."""
    return tuple((name, value) for name in sorted(flags) for value in flag_values(flags[name]))


class VirtualIP(Document, frozen=True):
    """The address held by one healthy control-plane host. `interface` defaults to the one in its network."""

    address: str
    interface: str = ""
    vrid: int = 51
    interval_ms: int = 100
    transport: Literal["unicast", "multicast"] = "unicast"


class Failover(Document, frozen=True):
    """How long a server may leave health checks unanswered. A refused connection is acted on at once.

    Attributes:
        move_after_seconds: After this time, new connections go to a server that answers, if there is one.
        reset_after_seconds: After this time, the open connections are reset, if another server answers.
    """

    move_after_seconds: int = 3
    reset_after_seconds: int = 10


class S3(Document, frozen=True):
    """A bucket in an S3-compatible store at the URL `endpoint`. If `region` is empty, it is detected."""

    bucket: str
    endpoint: str = "https://s3.amazonaws.com"
    region: str = ""
    prefix: str = ""


class EtcdSnapshots(Document, frozen=True):
    """Scheduled etcd snapshots: the interval (0 disables them), how many to keep, and an optional S3 bucket."""

    interval_hours: int = 6
    retention: int = 12
    s3: S3 | None = None


class RebootSchedule(Document, frozen=True):
    """When hosts that require a reboot get one unattended. Without `windows` (see kubefort.model.windows), never."""

    windows: tuple[str, ...] = ()
    update: bool = False
    max_unavailable: int | str = 1
    delete_emptydir_data: bool = False
    reboot_timeout_minutes: int = 20


NO_REBOOT_SCHEDULE = RebootSchedule()
"""The default. Only this very object is left out of a document. An older agent would refuse an equal one."""


class ContainerRuntime(Document, frozen=True):
    """The source of containerd, runc and the CNI plugins. With "auto", the bundle provides what a host lacks."""

    source: Literal["auto", "bundle", "host"] = "auto"


class ProvidedCA(Document, frozen=True):
    """An existing CA, as PEM files on the coordinator host. The files are read once.

    Without `keyFile` it is an external CA: you sign the CSRs that `kfctl certs csr` exports.
    """

    cert_file: str
    key_file: str = ""


class HostFile(Document, frozen=True):
    """A file to write at `path` on the control-plane hosts, and on workers if they need it or `allHosts` is set.

    Its content is `content`, or the file `source` (see kubefort.model.host_files). It is mounted into `components`, and
    into every component whose settings contain its path.
    """

    path: str
    source: str = ""
    content: str | None = None
    mode: str = "0600"
    components: tuple[str, ...] = ()
    all_hosts: bool = False


class Registry(Document, frozen=True):
    """How hosts pull from one image registry. `mirrors` are URLs. For the files, see kubefort.model.host_files."""

    mirrors: tuple[str, ...] = ()
    username: str = ""
    password_file: str = ""
    ca_file: str = ""
    insecure_skip_verify: bool = False
    plain_http: bool = False


class Proxy(Document, frozen=True):
    """The HTTP proxy of containerd and kubelet. `noProxy` extends the computed list of the cluster's own addresses."""

    http_proxy: str = ""
    https_proxy: str = ""
    no_proxy: tuple[str, ...] = ()
    username: str = ""
    password_file: str = ""


ROLLED_OUT: dict[str, tuple[str, ...]] = {
    "files": (),  # and the components that use a changed file
    "container_runtime": ("containerd",),
    "registries": ("kubelet",),
    "proxy": ("containerd", "kubelet"),
    "kubelet": ("kubelet",),
    "kubelet_serving_certificates": ("kubelet", "kube-apiserver"),
    "kube_proxy": ("kube-proxy",),
    "dns": ("coredns",),
    "failover": (),  # kubefort-vip and HAProxy reload their files
    "profile": ("kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    "profiling": ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
}
"""Cluster field that `kfctl apply` changes one host at a time → the components that it restarts on each host."""


class Cluster(Document, frozen=True):
    """The complete cluster settings: the input of `kfctl init` with defaults applied.

    Attributes:
        kubernetes_version: For example v1.36.2.
        endpoint: The control-plane endpoint as host:port, or "" until it is known.
        load_balancer: "haproxy" and "nginx" run on each control-plane host, on `load_balancer_port`. "local" runs on
            each worker's loopback address. "external" is managed by the operator.
        pod_network: "routed" uses host routes. With "manifest" an add-on provides it. With "external"
            the operator installs a network plugin.
        components: Settings by component name. Omitted components use the defaults.
        certificate_authorities: The CAs that the operator provides. Kubefort generates the others.
        external_etcd: The client URLs of an external etcd. If empty, each control-plane host runs a member.
        store: The store for the coordinator state. With "etcd", each control-plane host runs a coordinator.
        kubelet: KubeletConfiguration fields. See kubefort.kubeadm.kubelet.
        kubelet_serving_certificates: With "signed", the cluster CA signs them. With "verified", the API servers also
            require that. With "unmanaged", each kubelet provides its own, as with kubeadm.
        kube_proxy: KubeProxyConfiguration fields. `mode` may also be "none". See kubefort.kubeadm.proxy.
        dns: With "none", Kubefort does not manage the cluster DNS.
        trusted_keys: Public keys in PEM. If there are any, one of them must have signed each bundle and release.
        profile: With "cis", the hosts meet the CIS Kubernetes Benchmark. See kubefort.kubeadm.hardening.
        profiling: Whether the control plane serves /debug/pprof. The default here, like that of `encryption_at_rest`,
            is kubeadm's. A new cluster gets the defaults of kubefort.config.loader.ClusterFile.
        service_load_balancer: The addresses for Services of type LoadBalancer. If None, Kubefort ignores such Services.
    """

    kubernetes_version: str
    name: str = "kubernetes"
    domain: str = "cluster.local"
    endpoint: str = ""
    vip: VirtualIP | None = None
    load_balancer: LoadBalancer = "none"
    load_balancer_port: int = 8443
    failover: Failover = Failover()
    pod_subnets: tuple[str, ...] = ("10.244.0.0/16",)
    service_subnets: tuple[str, ...] = ("10.96.0.0/12",)
    pod_network: Literal["routed", "manifest", "external"] = "routed"
    pod_network_manifests: tuple[str, ...] = ()
    container_runtime: ContainerRuntime = ContainerRuntime()
    key_algorithm: KeyAlgorithm = "ECDSA-P256"
    encryption_at_rest: bool = False
    cert_sans: tuple[str, ...] = ()
    components: dict[str, ComponentSettings] = {}
    etcd_snapshots: EtcdSnapshots = EtcdSnapshots()
    reboot_schedule: RebootSchedule = NO_REBOOT_SCHEDULE
    certificate_authorities: dict[CAName, ProvidedCA] = {}
    external_etcd: tuple[str, ...] = ()
    store: StoreKind = "sqlite"
    files: tuple[HostFile, ...] = ()
    registries: dict[str, Registry] = {}
    proxy: Proxy | None = None
    kubelet: dict[str, object] = {}
    kubelet_serving_certificates: ServingCertificates = "verified"
    kube_proxy: dict[str, object] = {}
    dns: Literal["coredns", "none"] = "coredns"
    etcd_cert_sans: tuple[str, ...] = ()
    trusted_keys: tuple[str, ...] = ()
    profile: Literal["none", "cis"] = "none"
    profiling: bool = True
    addons: tuple[Addon, ...] = ()
    service_load_balancer: ServiceLoadBalancer | None = None

    @property
    def external_cas(self) -> tuple[CAName, ...]:
        """Return the CAs whose private key is not available in the cluster."""
        return tuple(name for name, given in self.certificate_authorities.items() if not given.key_file)

    @property
    def all_addons(self) -> tuple[Addon, ...]:
        """Return the add-ons in installation order, starting with the one that `pod_network_manifests` stands for."""
        if self.pod_network != "manifest" or not self.pod_network_manifests:
            return self.addons
        return (Addon(POD_NETWORK, self.pod_network_manifests, wait=False), *self.addons)

    def component(self, name: str) -> ComponentSettings:
        """Return the settings of a component, or the defaults if it has none."""
        return self.components.get(name) or ComponentSettings()
