"""The settings of cluster.yaml, each declared once: its type, its default, its description and how it can change.

The description is the docstring below the field, in Markdown, with links relative to docs/reference/. It may end with
"Example:" and a value in YAML. The template, the reference page, the JSON Schema and `kfctl apply` follow from these.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, NamedTuple, get_type_hints

from msgspec import field

from kubefort.model.document import Document
from kubefort.model.network.bgp import AddressMode, Bgp
from kubefort.model.network.policies import PolicyMode
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.network.vip import ADVERTISEMENT_INTERVAL_MS, MOVE_AFTER_S, RESET_AFTER_S
from kubefort.model.settings import named_addons
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.notifications import NotificationSettings
from kubefort.model.settings.patches import PatchSettings
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.model.settings.rollout_defaults import (
    GATE_TIMEOUT_S,
    MIN_HEALTHY_S,
    MIN_POD_UPTIME_S,
    REBOOT_TIMEOUT_S,
    GateName,
)

Role = Literal["control-plane", "worker"]
RunMode = Literal["static-pod", "systemd", "docker"]
KeyAlgorithm = Literal["ECDSA-P256", "ECDSA-P384", "RSA-2048", "RSA-3072", "RSA-4096"]
LoadBalancer = Literal["none", "haproxy", "nginx", "local", "external"]
StoreKind = Literal["sqlite", "etcd"]
StoreSetting = Literal["auto", "sqlite", "etcd"]
CAName = Literal["kubernetes", "etcd", "front-proxy"]
PathType = Literal["", "DirectoryOrCreate", "Directory", "FileOrCreate", "File", "Socket", "CharDevice", "BlockDevice"]
FlagValue = str | tuple[str, ...] | None
"""The value of a flag, the values of a repeated flag in order, or None to leave out a default flag."""

ServingCertificates = Literal["verified", "signed", "unmanaged"]

CONTROL_PLANE: Role = "control-plane"
WORKER: Role = "worker"
DEFAULT_RUN_MODE: RunMode = "static-pod"


class Taint(Document, frozen=True):
    """A Kubernetes taint."""

    key: str
    """Taint key."""
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"]
    """Taint effect."""
    value: str = ""
    """Taint value."""
    registration_only: bool = False
    """Whether a node gets the taint only when it registers, because a driver removes it once the node is ready."""


class HostKubelet(Document, frozen=True):
    """One host's KubeletConfiguration fields and kubelet flags, which override the cluster's."""

    fields: dict[str, object] = {}
    flags: dict[str, FlagValue] = {}


class HostEntry(Document, frozen=True):
    """A host that is expected to join."""

    name: str
    """Hostname, in lowercase."""
    role: Role
    """Role of the host."""
    address: str = ""
    """IP address at which other hosts reach it. If empty, the host detects it."""
    labels: dict[str, str] = {}
    """Node labels."""
    taints: tuple[Taint, ...] = ()
    """Node taints."""
    run_modes: dict[str, RunMode] = {}
    """Run modes that override `components` on this host, such as `{etcd: docker}`."""
    kubelet: dict[str, object] = {}
    """Fields that override `kubelet` on this host."""
    kubelet_extra_args: dict[str, FlagValue] = {}
    """Flags that override `components.kubelet.extraArgs` on this host."""
    bmc: Bmc | None = None
    """The [BMC](../tasks/power.md) that switches this host's power. `null` removes it."""
    pool: str = ""
    """Name of the worker's pool in `nodePools`. If empty, it is in none."""

    @property
    def own_kubelet(self) -> HostKubelet:
        return HostKubelet(self.kubelet, self.kubelet_extra_args)


class Volume(Document, frozen=True):
    """A host directory or file that is mounted into a component."""

    name: str
    """Volume name."""
    host_path: str
    """File or directory on the host."""
    mount_path: str
    """Path at which the component sees it."""
    read_only: bool = True
    """Whether the mount is read-only."""
    path_type: PathType = ""
    """What `hostPath` must be, as in a pod. The `OrCreate` types create it if it is missing."""


class ComponentSettings(Document, frozen=True):
    """The settings of one component."""

    run_mode: RunMode = DEFAULT_RUN_MODE
    """[Run mode](../tasks/run-modes.md). It does not apply to the kubelet or CoreDNS."""
    extra_args: dict[str, FlagValue] = {}
    """Additional flags, without leading dashes. A list repeats a flag, and `null` removes a default flag. They do not
    apply to HAProxy or NGINX."""
    extra_volumes: tuple[Volume, ...] = ()
    """Host paths to mount into the component. A volume replaces the default volume that has its name or its mount
    path."""
    patch: dict[str, object] = {}
    """Patch that is merged into the static pod manifest. `null` removes a key."""
    extra_envs: dict[str, str] = {}
    """Environment variables of a control-plane component."""

    def flag(self, name: str, default: str = "") -> str:
        """Return the last value of a flag in `extraArgs`, or `default` if it has none."""
        values = flag_values(self.extra_args.get(name))
        return values[-1] if values else default


def flag_values(value: FlagValue) -> tuple[str, ...]:
    """Return one value for each time that the flag appears on the command line."""
    if value is None:
        return ()
    if isinstance(value, str):
        return (value,)
    return value


def as_flag_value(values: Sequence[str]) -> FlagValue:
    """Return one value as a string, and the values of a repeated flag as a tuple."""
    return values[0] if len(values) == 1 else tuple(values)


def arguments(flags: Mapping[str, FlagValue]) -> tuple[tuple[str, str], ...]:
    """Return (name, value) pairs sorted by name, as kubeadm does. A repeated flag keeps the order of its values."""
    return tuple((name, value) for name in sorted(flags) for value in flag_values(flags[name]))


ACROSS_SUBNETS_HINT = (
    "put all control-plane hosts on one subnet, or set `vip.mode: bgp` and `bgp`, "
    "or use `loadBalancer: local` without `vip`"
)
"""What to do instead of a layer 2 virtual IP across subnets."""


class VirtualIP(Document, frozen=True):
    """The address held by one healthy control-plane host."""

    address: str
    """Unused IP address in the network of the control-plane hosts."""
    interface: str = ""
    """Network interface. If empty, the one whose subnet contains the address."""
    vrid: int = 51
    """VRRP virtual router ID, from 1 to 255. It must be unique in the network."""
    interval_ms: int = ADVERTISEMENT_INTERVAL_MS
    """Advertisement interval in milliseconds: a multiple of 10, from 10 to 40950."""
    transport: Literal["unicast", "multicast"] = "unicast"
    """How advertisements are sent."""
    mode: AddressMode = "layer2"
    """With `layer2`, one host holds the address, by VRRP. With `bgp`, every healthy control-plane host announces it."""


class Failover(Document, frozen=True):
    """How long a server may leave health checks unanswered."""

    move_after_seconds: int = MOVE_AFTER_S
    """How long a server may leave health checks unanswered before new connections go to a server that answers, from 2
    to 60. Its open connections continue."""
    reset_after_seconds: int = RESET_AFTER_S
    """How long a server may leave health checks unanswered before its open connections are reset, if another server
    answers. It also limits the wait for a [slow node](../concepts/service-addresses.md#when-a-node-is-slow) with
    Service addresses. More than `moveAfterSeconds`, and at most 300."""


class NodeCidrMaskSize(Document, frozen=True):
    """The prefix length of each host's part of the pod subnets."""

    ipv4: int = 0
    """From 16 to 28. With 0, it is 24."""
    ipv6: int = 0
    """From 48 to 124. With 0, it is 64."""

    def of(self, version: int) -> int:
        """Return the prefix length for IP version 4 or 6, or 0 if it was not chosen."""
        return self.ipv4 if version == 4 else self.ipv6


class S3(Document, frozen=True):
    """A bucket in an S3-compatible store."""

    bucket: str
    """Bucket name."""
    endpoint: str = "https://s3.amazonaws.com"
    """URL of the store."""
    region: str = ""
    """Region. If empty, the one that the store reports."""
    prefix: str = ""
    """Prefix for object names."""
    credentials_file: str = ""
    """File with the [keys of the store](../tasks/backups.md#keys-for-s3), relative to cluster.yaml. Only the
    coordinators get it. If empty, `/var/lib/kubefort/coordinator/s3-credentials` on the leader's host."""


class EtcdSnapshots(Document, frozen=True):
    """Scheduled etcd snapshots."""

    interval_hours: int = 6
    """Hours between automatic snapshots. 0 disables them."""
    retention: int = 12
    """Number of snapshots of each series to [keep](../concepts/data-retention.md#snapshots)."""
    s3: S3 | None = None
    """S3-compatible store to which snapshots are also uploaded. It needs `recipients`."""
    recipients: tuple[str, ...] = ()
    """Public keys from `age-keygen`. If there are any, every snapshot is a complete
    [backup](../tasks/backups.md#schedule-backups), which each of their private keys can restore."""


class RebootSchedule(Document, frozen=True):
    """When hosts that require a reboot get one unattended."""

    windows: tuple[str, ...] = ()
    """Maintenance windows in which a host may start, such as `Sat,Sun 02:00-05:00`, in the coordinator's time zone.
    Without any, the schedule is off."""
    update: bool = False
    """Drain each host once per window and update its packages, before deciding whether to reboot it."""
    max_unavailable: int | str = 1
    """Number or percentage of workers to reboot at the same time."""
    delete_emptydir_data: bool = False
    """Also evict pods that use emptyDir volumes, which deletes that data."""
    reboot_timeout_minutes: int = int(REBOOT_TIMEOUT_S / 60)
    """How long a host may take to return, and then to become healthy."""
    gate_command: tuple[str, ...] = ()
    """Command and arguments of an additional [health gate](../tasks/rollouts.md#health-gates). It must be on every
    control-plane host. Every role can read this, so do not put a secret in it."""
    gate_timeout_minutes: int = int(GATE_TIMEOUT_S / 60)
    """How long the health gates may take to pass."""
    min_healthy_seconds: int = int(MIN_HEALTHY_S)
    """How long the cluster must stay healthy before and after each batch."""
    ignore_gates: tuple[GateName, ...] = ()
    """Health gates to skip."""
    ignore_workloads: tuple[str, ...] = ()
    """Workloads not to wait for, as `NAMESPACE` or `NAMESPACE/NAME`. Shell patterns are allowed. A scheduled reboot
    evicts the last ready pod of a workload that wants several only if the workload is listed here."""
    min_pod_uptime_seconds: int = int(MIN_POD_UPTIME_S)
    """How long the pods that moved to the first worker must run before the second worker reboots. 0 turns this off."""


class ContainerRuntime(Document, frozen=True):
    """The container runtime of the hosts."""

    source: Literal["auto", "bundle", "host"] = "auto"
    """Source of containerd, runc and the CNI plugins. With `auto`, a host keeps its own and gets the ones that it lacks
    from the bundle."""


class ProvidedCA(Document, frozen=True):
    """An existing CA, as PEM files on the coordinator host."""

    cert_file: str
    """PEM file on the coordinator's host with the CA certificate and its chain. It is read once."""
    key_file: str = ""
    """PEM file with the CA key. If empty, the CA is external and you sign the CSRs."""


class HostFile(Document, frozen=True):
    """A file for the control-plane hosts, and for workers that need it. See kubefort.model.settings.host_files."""

    path: str
    """Absolute path on the hosts."""
    source: str = ""
    """File to copy, relative to cluster.yaml. At most 256 KiB. Its content is never displayed."""
    content: str | None = None
    """Content of the file, instead of `source`. Do not use it for secrets."""
    mode: str = "0600"
    """Permissions, as an octal string. The owner is root."""
    components: tuple[str, ...] = ()
    """Components that use the file although their settings do not contain its path."""
    all_hosts: bool = False
    """Whether workers get the file even if neither the kubelet nor kube-proxy uses it."""


class NodePool(Document, frozen=True):
    """Workers that share settings. They override those of the cluster, and a host's own override them."""

    name: str
    """Name of the pool, and the value of its nodes' label `kubefort.io/pool`."""
    labels: dict[str, str] = {}
    """Node labels."""
    taints: tuple[Taint, ...] = ()
    """Node taints."""
    kubelet: dict[str, object] = {}
    """Fields that override `kubelet` in this pool."""
    kubelet_extra_args: dict[str, FlagValue] = {}
    """Flags that override `components.kubelet.extraArgs` in this pool."""
    files: tuple[HostFile, ...] = ()
    """Files that all hosts of this pool get, and no others. Each replaces the entry of `files` with the same path."""
    sysctls: dict[str, str | None] = {}
    """Kernel parameters that add to `sysctls` in this pool, or override it. With `null`, the pool's hosts do not get
    the cluster's value."""
    kernel_modules: tuple[str, ...] = ()
    """Kernel modules that this pool loads besides `kernelModules`."""

    @property
    def own_kubelet(self) -> HostKubelet:
        return HostKubelet(self.kubelet, self.kubelet_extra_args)


class Registry(Document, frozen=True):
    """How hosts pull from one image registry."""

    mirrors: tuple[str, ...] = ()
    """URLs to try, in order, before the registry itself."""
    username: str = ""
    """User name."""
    password_file: str = ""
    """File with the password or token, relative to cluster.yaml."""
    ca_file: str = ""
    """PEM file with the CA of the registry's certificate, relative to cluster.yaml."""
    insecure_skip_verify: bool = False
    """Whether to accept any certificate."""
    plain_http: bool = False
    """Whether the registry uses HTTP instead of HTTPS."""


class Proxy(Document, frozen=True):
    """The HTTP proxy for images, charts, downloads and S3."""

    http_proxy: str = ""
    """URL of the proxy for HTTP requests."""
    https_proxy: str = ""
    """URL of the proxy for HTTPS requests."""
    no_proxy: tuple[str, ...] = ()
    """Additional hosts, domains, addresses and CIDRs that bypass the proxy."""
    username: str = ""
    """User name."""
    password_file: str = ""
    """File with the password, relative to cluster.yaml."""


class Setting(NamedTuple):
    """How Kubefort treats a field of Cluster. A field without one is immutable, and only admins see it.

    Attributes:
        change: How `kfctl apply` changes it. "at-once" only records the value. "rollout" gives it to the hosts in
            turn. "operation" needs code of its own in kubefort_coordinator.lifecycle.apply.
        restarts: The components that a rollout restarts on each host.
        hint: Why the setting never changes, or what to do instead. `{}` stands for the new value.
        on_hosts: Whether hosts get the value in their spec. If not, only the coordinator acts on it.
        public: Whether every role sees the value in full, because it cannot hold a credential.
        adopt: Whether `kfctl adopt --config` accepts another value than the one that it discovered.
        kept: Why a list keeps its entries if a complete cluster.yaml omits it. With None, it gets its default.
        affects_pods: Whether a change can break pods even if no component restarts. No value counts as harmless.
    """

    change: Literal["never", "at-once", "rollout", "operation"] = "never"
    restarts: tuple[str, ...] = ()
    hint: str = "the setting is immutable"
    on_hosts: bool = True
    public: bool = False
    adopt: bool = False
    kept: str | None = None
    affects_pods: bool = False


_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
KEEPS_KEYS = "an omission removes no key"
_UNREADABLE_SECRETS = "during the rollout, some API servers could not read the Secrets that others write"


class Cluster(Document, frozen=True):
    """The complete cluster settings: the input of `kfctl init` with defaults applied.

    The defaults of `profiling`, `encryption_at_rest` and `network_policies` are kubeadm's here. A new cluster gets the
    safer ones of kubefort.config.loader.ClusterFile.
    """

    kubernetes_version: Annotated[str, Setting("operation", public=True)]
    """Kubernetes version, such as `v1.36.7`, or `v1.36` for its newest patch. If empty, that of the newest bundle.
    `kfctl apply` [upgrades](../tasks/automation.md#upgrade-kubernetes) to a newer one. With `patches.windows`, a full
    version is a minimum."""
    name: Annotated[str, Setting(public=True)] = "kubernetes"
    """Cluster name in kubeconfigs."""
    domain: Annotated[str, Setting(public=True)] = "cluster.local"
    """DNS domain of Services."""
    endpoint: Annotated[str, Setting("operation", public=True)] = ""
    """`HOST[:PORT]` of the API for clients outside the control plane. If empty, the virtual IP or the first host. The
    port is by default that of the load balancer if there is one, and otherwise 6443."""
    vip: Annotated[VirtualIP | None, Setting("operation", public=True)] = None
    """[Virtual IP](../concepts/virtual-ip.md) of the API, held by one healthy control-plane host at a time. `null`
    removes it.

    Example: {address: 10.0.0.100}
    """
    load_balancer: Annotated[LoadBalancer, Setting("operation", public=True)] = "none"
    """[Load balancer](../tasks/load-balancer.md) in front of the API servers. `haproxy` and `nginx` run on every
    control-plane host. With `local`, HAProxy runs on each worker's loopback address. `external` is your own, at
    `endpoint`."""
    load_balancer_port: Annotated[int, Setting(public=True)] = 8443
    """Port of HAProxy or NGINX, on all addresses of the control-plane hosts."""
    failover: Annotated[Failover, Setting("rollout", public=True, adopt=True)] = Failover()
    """When a [slow server](../concepts/virtual-ip.md#when-the-address-moves) loses its clients. A refused connection or
    a failed host is acted on at once."""
    pod_subnets: Annotated[tuple[str, ...], Setting(public=True, adopt=True)] = ("10.244.0.0/16",)
    """One pod subnet, or one for each IP family. Each host gets a part, of the size in `nodeCidrMaskSize`."""
    service_subnets: Annotated[tuple[str, ...], Setting(public=True)] = ("10.96.0.0/12",)
    """One Service subnet, or one for each IP family."""
    pod_network: Annotated[Literal["routed", "manifest", "external"], Setting(public=True)] = "routed"
    """`routed` adds routes between hosts, through a tunnel if they are [not neighbors](host-network.md#pod-network).
    With `manifest`, an add-on provides the pod network. With `external`, you install one."""
    container_runtime: Annotated[ContainerRuntime, Setting("rollout", ("containerd",), public=True)] = (
        ContainerRuntime()
    )
    """The [container runtime](../tasks/container-runtime.md) of the hosts."""
    key_algorithm: Annotated[KeyAlgorithm, Setting(public=True, adopt=True)] = "ECDSA-P256"
    """Algorithm of all generated keys."""
    encryption_at_rest: Annotated[bool, Setting(public=True, hint=_UNREADABLE_SECRETS)] = False
    """Whether Secrets are encrypted in etcd, with a key that is in the backup. The default is `false` if
    you set the API server's `encryption-provider-config` yourself."""
    cert_sans: Annotated[tuple[str, ...], Setting("operation", public=True, adopt=True)] = ()
    """Additional names and IP addresses for the API server certificates."""
    components: Annotated[dict[str, ComponentSettings], Setting("operation", adopt=True)] = {}
    """Settings by component: `etcd`, `kube-apiserver`, `kube-controller-manager`, `kube-scheduler`, `kube-proxy`,
    `kubelet`, `coredns`, `haproxy` or `nginx`.

    Example: {kube-apiserver: {extraArgs: {audit-log-maxage: "30"},
        extraVolumes: [{name: audit, hostPath: /var/log/audit, mountPath: /var/log/audit, readOnly: false}]}}
    """
    etcd_snapshots: Annotated[EtcdSnapshots, Setting("at-once", adopt=True)] = EtcdSnapshots()
    """Automatic [etcd snapshots](../tasks/backups.md).

    Example: {recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p],
        s3: {bucket: backups, credentialsFile: s3-credentials}}
    """
    reboot_schedule: Annotated[RebootSchedule, Setting("at-once", on_hosts=False, public=True, adopt=True)] = (
        RebootSchedule()
    )
    """Unattended [reboots and package updates](../tasks/reboots.md#on-a-schedule)."""
    certificate_authorities: dict[CAName, ProvidedCA] = {}
    """[Your own CAs](../tasks/external-ca-etcd.md), by name: `kubernetes`, `etcd` or `front-proxy`.

    Example: {etcd: {certFile: /root/etcd-ca.crt}}
    """
    external_etcd: tuple[str, ...] = ()
    """Client URLs of an etcd cluster that you run. Requires `certificateAuthorities.etcd`.

    Example: ["https://10.0.0.21:2379", "https://10.0.0.22:2379", "https://10.0.0.23:2379"]
    """
    store: Annotated[StoreSetting, Setting("operation", on_hosts=False, public=True, adopt=True)] = "auto"
    """Store for the coordinator state. `etcd` runs [a coordinator on every control-plane
    host](../tasks/three-coordinators.md), and `sqlite` runs one. `auto` switches to `etcd` once there are three
    control-plane hosts, unless etcd is external."""
    files: Annotated[tuple[HostFile, ...], Setting("rollout", kept="they can hold keys", affects_pods=True)] = ()
    """[Files](../tasks/files.md) to write on the hosts and mount into components.

    Example: [{path: /etc/kubernetes/audit-policy.yaml, source: audit-policy.yaml}]
    """
    registries: Annotated[dict[str, Registry], Setting("rollout", ("kubelet",))] = {}
    """[Image registries](../tasks/registries-and-proxy.md), by host and optional port. `_default` sets mirrors for all
    others.

    Example: {docker.io: {mirrors: ["https://mirror.example.org"]}}
    """
    proxy: Annotated[Proxy | None, Setting("rollout", ("containerd", "kubelet"))] = None
    """[HTTP proxy](../tasks/registries-and-proxy.md#use-an-http-proxy) for images, charts, downloads and S3.

    Example: {httpsProxy: "http://proxy.example.org:3128", noProxy: [.example.org]}
    """
    kubelet: Annotated[dict[str, object], Setting("rollout", ("kubelet",), adopt=True)] = {}
    """Any [KubeletConfiguration field](../tasks/kubelet.md). `null` removes a default. Kubefort's defaults add graceful
    node shutdown, a limit on the processes of a pod, and a reservation for the system that grows with the host.

    Example: {maxPods: 200, failSwapOn: false}
    """
    kubelet_serving_certificates: Annotated[
        ServingCertificates, Setting("rollout", ("kubelet", "kube-apiserver"), public=True)
    ] = "verified"
    """The kubelets' [serving certificates](../tasks/kubelet.md#serving-certificates). With `signed`, the cluster CA
    signs them. With `verified`, the API servers also verify them. With `unmanaged`, each kubelet provides its own, as
    with kubeadm."""
    kube_proxy: Annotated[dict[str, object], Setting("rollout", ("kube-proxy",))] = {}
    """Any [KubeProxyConfiguration field](../tasks/kube-proxy.md). `mode` is `iptables`, `nftables`, `ipvs` or `none`.

    Example: {mode: nftables}
    """
    dns: Annotated[Literal["coredns", "none"], Setting("rollout", ("coredns",), public=True)] = "coredns"
    """Cluster DNS. With `none`, you install your own."""
    etcd_cert_sans: Annotated[tuple[str, ...], Setting(public=True, adopt=True)] = ()
    """Additional names and IP addresses for etcd's server and peer certificates."""
    trusted_keys: Annotated[
        tuple[str, ...], Setting("at-once", on_hosts=False, public=True, adopt=True, kept=KEEPS_KEYS)
    ] = ()
    """Public keys in PEM. If there are any, bundles and self-upgrade packages must be [signed](../tasks/signing.md)
    with one of them."""
    profile: Annotated[Literal["none", "cis"], Setting("rollout", ("kubelet", *_CONTROL_PLANE), public=True)] = "none"
    """With `cis`, the hosts meet the [CIS Kubernetes Benchmark](cis.md)."""
    profiling: Annotated[bool, Setting("rollout", _CONTROL_PLANE, public=True)] = True
    """Whether the API server, the controller manager and the scheduler serve `/debug/pprof`. Always off with `profile:
    cis`."""
    addons: Annotated[
        tuple[Addon, ...], Setting("operation", on_hosts=False, kept="removing an add-on can delete data")
    ] = ()
    """[Add-ons](../tasks/addons.md): known names, manifests and Helm charts, which are installed in order.
    `kfctl apply` removes an add-on that you delete from the list.

    Example: [{name: web, chart: {repository: "https://charts.example.org", name: web, version: 1.2.3}}]
    """
    service_load_balancer: Annotated[ServiceLoadBalancer | None, Setting("operation", public=True)] = None
    """[Addresses for Services](../tasks/service-addresses.md) of type LoadBalancer.

    Example: {addresses: [10.0.0.200-10.0.0.220]}
    """
    control_plane_workloads: Annotated[bool, Setting("rollout", public=True, adopt=True)] = False
    """Whether [control-plane hosts run workloads](../tasks/small-clusters.md). If so, their nodes have neither the
    control-plane taint nor the label that excludes them from load balancers."""
    bgp: Annotated[Bgp | None, Setting("rollout", public=True)] = None
    """[BGP sessions](../tasks/bgp.md) with your routers, over which hosts announce addresses. `null` removes
    them.

    Example: {localAS: 65010, peers: [{address: 10.0.0.1, as: 65001, bfd: true}]}
    """
    node_cidr_mask_size: Annotated[NodeCidrMaskSize, Setting(public=True)] = NodeCidrMaskSize()
    """[Size of each host's pod range](host-network.md#size-of-the-pod-subnet), which limits the numbers of hosts and of
    pods on each."""
    fencing: Annotated[Fencing, Setting("operation", on_hosts=False, public=True, adopt=True)] = Fencing()
    """Unattended fencing of hosts that have a [BMC](../tasks/power.md)."""
    dead_host_seconds: Annotated[int, Setting("at-once", on_hosts=False, public=True, adopt=True)] = 3
    """How long a host's kernel must leave other hosts unanswered before Services [stop using its pods and its API
    server](../concepts/host-failure.md#services), from 3 to 60. With 0, only Kubernetes does that, after up to 50."""
    pod_tunnel: Annotated[Literal["auto", "always"], Setting(public=True)] = "auto"
    """With `always`, `podNetwork: routed` uses its tunnel between neighbors too. Choose it if the network drops packets
    with the addresses of pods, as a cloud's port security or source check does."""
    pod_mtu: Annotated[int, Setting("rollout", public=True, affects_pods=True)] = 0
    """[MTU of pods](host-network.md#mtu) with `podNetwork: routed`, from 1280 to 65535. With 0, each host derives it
    from its routes, up to 1500."""
    node_pools: Annotated[
        tuple[NodePool, ...], Setting("operation", on_hosts=False, kept="their files can hold keys")
    ] = ()
    """[Pools of workers](../tasks/node-pools.md) with their own labels, taints, files, and kubelet and kernel
    settings.

    Example: [{name: gpu, taints: [{key: gpu, effect: NoSchedule}], kubelet: {maxPods: 30}}]
    """
    sysctls: Annotated[dict[str, str | None], Setting("rollout", public=True, affects_pods=True)] = {}
    """[Kernel parameters](../tasks/kernel-settings.md) that every host sets at once and at each boot. With `null`, a
    parameter is not set, and gets back the value that it had before.

    Example: {vm.max_map_count: "1048576"}
    """
    kernel_modules: Annotated[tuple[str, ...], Setting("rollout", public=True, affects_pods=True)] = ()
    """[Kernel modules](../tasks/kernel-settings.md) that every host loads at once and at each boot, before it sets
    `sysctls`. A module that you remove stays loaded until the next boot.

    Example: [nvme_tcp]
    """
    deny_external_ips: Annotated[bool, Setting("rollout", ("kube-apiserver",), public=True)] = field(
        default=False, name="denyExternalIPs"
    )
    """Whether the API servers refuse new `externalIPs` in a Service, with which its author can
    [take the traffic of any address](../tasks/service-addresses.md#externalips)."""
    network_policies: Annotated[PolicyMode, Setting("rollout", public=True)] = "unmanaged"
    """With `enforced`, Kubefort [enforces NetworkPolicy](../tasks/network-policies.md) on `podNetwork: routed`. With
    `ignored`, you accept that policies have no effect. With `unmanaged`, you provide an enforcer, and `kfctl status`
    reports policies that have none. That is the default with another pod network, or with the add-on
    `kube-network-policies`."""
    patches: Annotated[PatchSettings, Setting("at-once", on_hosts=False, public=True, adopt=True)] = PatchSettings()
    """[Patch releases](../tasks/patches.md) of Kubernetes.

    Example: {windows: ["Sun 02:00-05:00"]}
    """
    notifications: Annotated[NotificationSettings, Setting("at-once", on_hosts=False, adopt=True)] = (
        NotificationSettings()
    )
    """[Notifications](../tasks/notifications.md) and a heartbeat.

    Example: {destinations: [{name: on-call, urlFile: on-call-url}]}
    """

    @property
    def external_cas(self) -> tuple[CAName, ...]:
        """Return the CAs whose private key is not available in the cluster."""
        return tuple(name for name, ca in self.certificate_authorities.items() if not ca.key_file)

    @property
    def all_addons(self) -> tuple[Addon, ...]:
        """Return the add-ons in installation order, with their sources."""
        self_signed = self.kubelet_serving_certificates == "unmanaged" and not self.kubelet.get("serverTLSBootstrap")
        return tuple(
            named_addons.resolve(addon, self_signed_kubelets=self_signed, has_network=self.pod_network != "external")
            for addon in self.addons
        )

    @property
    def with_basic_addons(self) -> tuple[Addon, ...]:
        """Return `addons` together with the basic add-ons that it lacks."""
        listed_names = {addon.name for addon in self.addons}
        basic = tuple(Addon(name) for name in named_addons.BASIC if name not in listed_names)
        has_network_and_services = self.pod_network == "routed" and self.kube_proxy.get("mode") != "none"
        if has_network_and_services:
            # The listed add-ons may need the volumes that a basic one provides.
            return (*basic, *self.addons)
        # The basic add-ons need the network or the Services that a listed one may provide.
        return (*self.addons, *basic)

    @property
    def may_replicate(self) -> bool:
        """Return whether every control-plane host runs a coordinator once there are three."""
        return self.store == "etcd" or (self.store == "auto" and not self.external_etcd)

    @property
    def announces_pods(self) -> bool:
        """Return whether the routers learn the hosts' pod ranges, so that the pod network needs no tunnel."""
        return self.bgp is not None and self.bgp.announce_pod_ranges

    def component(self, name: str) -> ComponentSettings:
        """Return the settings of a component, or the defaults if it has none."""
        return self.components.get(name) or ComponentSettings()

    def node_pool(self, name: str) -> NodePool | None:
        """Return the pool with this name, or None if there is none."""
        return next((pool for pool in self.node_pools if pool.name == name), None)


SETTINGS: dict[str, Setting] = {
    name: getattr(hint, "__metadata__", [Setting()])[0]
    for name, hint in get_type_hints(Cluster, include_extras=True).items()
}
"""Field of Cluster → its declaration."""
