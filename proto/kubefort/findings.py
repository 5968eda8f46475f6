"""The catalogue of findings: everything that `kfctl doctor` can report, with its ID, severity, summary and fixes.

A check refers to its declaration here:

    yield findings.SNAPSHOT_MISSING.report()                       # in the coordinator or kfctl: a Finding
    return (findings.DISK_SPACE.check(message, parameter=path),)   # in an agent: a Check

Hosts are not trusted, so an agent sends a Check, which has no field for a command. The receiver looks up its ID with
`of`, and takes the fixes from the declaration. docs/concepts/health.md describes each ID.
"""

import re
from dataclasses import dataclass

from msgspec.structs import replace

from kubefort.model.hosts.status import Check, Severity
from kubefort.model.network import bgp, policies, tunnel
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes, by_hand, shell
from kubefort.model.reports.health import Finding
from kubefort.system.paths import ETCD_DATA

_SAFE_IN_SHELL = re.compile(r"[\w/][\w/.:-]*", re.ASCII)


@dataclass(frozen=True)
class FindingType:
    """The declaration of a finding.

    Attributes:
        id: The CamelCase word on which scripts and alert rules rely.
        severity: The usual severity.
        summary: What is wrong, in words that fit every occurrence.
        fixes: What to do. They can contain {host}, and {parameter} for one value from an agent, such as a path. Empty
            if the fixes always depend on the evidence, so that the check has to pass them.
        from_agent: Whether agents report it. A host cannot claim any other finding, or select its fixes.
    """

    id: str
    severity: Severity
    summary: str
    fixes: Fixes
    from_agent: bool

    def report(
        self,
        message: str | None = None,
        detail: str = "",
        *,
        fixes: Fixes | None = None,
        hosts: tuple[str, ...] = (),
        severity: Severity | None = None,
        subject: str = "",
        variant: str = "",
        operation: str = "",
    ) -> Finding:
        """Return an occurrence of this finding. Pass the message, fixes or severity only if the evidence decides them.

        They default to the declared ones, with the first of `hosts` as {host}. Finding describes the arguments.
        """
        if message is None:
            message = self.summary
        if fixes is None:
            fixes = self.fixes_for(hosts[0] if hosts else "")
        return Finding(self.id, message, detail, fixes, hosts, severity or self.severity, subject, variant, operation)

    def check(self, message: str, *, parameter: str = "", severity: Severity | None = None) -> Check:
        """Return an occurrence in the form that an agent sends. Pass `severity` only if the evidence decides it."""
        return Check(self.id, severity or self.severity, message, parameter=parameter)

    def fixes_for(self, host: str, parameter: str = "") -> Fixes:
        """Return the fixes for a host. A command whose parameter is not safe in a shell is left to a person."""
        if _SAFE_IN_SHELL.fullmatch(parameter):
            return fixes.filled(self.fixes, host=host, parameter=parameter)
        templates = [replace(fix, kind="by-hand") if "{parameter}" in str(fix) else fix for fix in self.fixes]
        return fixes.filled(templates, host=host, parameter=fixes.UNSAFE_NAME)


CATALOGUE: dict[str, FindingType] = {}
"""All declarations, by ID."""


def declare(id: str, severity: Severity, summary: str, *todo: Fix, from_agent: bool = False) -> FindingType:
    """Add a finding to CATALOGUE, and return it. List the least harmful fix first, and the destructive ones last."""
    assert id not in CATALOGUE, f"{id} is declared twice"
    CATALOGUE[id] = FindingType(id, severity, summary, todo, from_agent)
    return CATALOGUE[id]


def of(check: Check) -> FindingType:
    """Return the declaration of what an agent has reported, or UNKNOWN_FINDING if agents have no such finding."""
    declared = CATALOGUE.get(check.name)
    if declared is None or not declared.from_agent:
        return UNKNOWN_FINDING
    return declared


def describe(check: Check, host: str, separator: str = "; ") -> str:
    """Format a check for a preflight report. `separator` precedes each line of advice."""
    declared = of(check)
    advice = check.hint.splitlines()
    if not advice and declared is not UNKNOWN_FINDING:
        advice = [str(fix) for fix in declared.fixes_for(host, check.parameter)]
    return separator.join((f"[{check.name}] {check.message}", *advice))


def _on_host(description: str, *arguments: str, destructive: bool = False) -> Fix:
    return by_hand(description, *arguments, host="{host}", destructive=destructive)


# Reported by agents: the agent itself.
_AGENT_LOG = fixes.logs("kubefort-agent", "{host}")
_RESTART_AGENT = fixes.run("systemctl", "restart", "kubefort-agent", host="{host}")
WATCHER_FAILED = declare(
    "WatcherFailed",
    "warning",
    "a watcher of the agent keeps failing or hangs",
    _AGENT_LOG,
    _RESTART_AGENT,
    from_agent=True,
)
"""Its parameter is the watcher's name."""
HEALTH_UNKNOWN = declare(
    "HealthUnknown", "warning", "a check timed out, probably because of the load", shell("uptime; top"), from_agent=True
)
CLUSTER_SHUTDOWN = declare(
    "ClusterShutdown",
    "error",
    "`kfctl shutdown` is stopping the host",
    by_hand("wait until {host} is off, then power it on; if it stays on, reboot it"),
    from_agent=True,
)

# Reported by agents: CPUs, memory, disks and etcd.
NUM_CPU = declare("NumCPU", "error", "the host has too few CPUs", by_hand("add CPUs to {host}"), from_agent=True)
MEM = declare("Mem", "error", "the host has too little memory", by_hand("add memory to {host}"), from_agent=True)
_MOUNT = '"$(findmnt -no TARGET --target {parameter})"'
DISK_SPACE = declare(
    "DiskSpace",
    "warning",
    "a disk is almost full",
    shell(f"df -h {{parameter}}; du -xh --max-depth=3 {_MOUNT} | sort -h | tail", "free up space, or enlarge the disk"),
    shell(f"du -x --inodes --max-depth=3 {_MOUNT} | sort -n | tail", "if few inodes are free"),
    from_agent=True,
)
FREE_MEMORY = declare(
    "FreeMemory",
    "warning",
    "little memory is available",
    shell("ps -eo rss,comm --sort=-rss | head", "find what uses the memory"),
    from_agent=True,
)
ETCD_DISK = declare(
    "EtcdDisk",
    "warning",
    "etcd's disk is slow",
    shell("iostat -x 5", "etcd needs a dedicated disk or an SSD"),
    from_agent=True,
)
ETCD_SPACE = declare(
    "EtcdSpace",
    "warning",
    "etcd's database is close to its quota",
    fixes.kfctl("etcd", "defrag"),
    fixes.inspect("kfctl", "doctor", shows="names the largest kinds, and a higher quota if they need one"),
    from_agent=True,
)
ETCD_FULL = declare("EtcdFull", "error", "etcd is full and rejects writes")
ETCD_FOUNDER = declare(
    "EtcdFounder",
    "warning",
    "etcd still has kubeadm's flags for a new cluster",
    fixes.kfctl("restart", "etcd"),
    from_agent=True,
)
_DELETE_COPY = _on_host(
    "once the cluster is healthy and has the data you expect", "rm", "-r", f"{ETCD_DATA}/NAME", destructive=True
)
ETCD_OLD_DATA = declare("EtcdOldData", "warning", "the host has old etcd data", _DELETE_COPY, from_agent=True)
ETCD_OLD_DATA_LIMIT = declare(
    "EtcdOldDataLimit", "warning", "the host has reached the limit for old etcd data", _DELETE_COPY, from_agent=True
)
ETCD_DATA_WATCHER = "etcd-data"
"""While this watcher fails, the limit may have been reached."""
LARGE_BYTES = 1 << 30
"""Data that only the operator deletes is reported from this size."""
KEPT_DATA_LARGE = declare(
    "KeptDataLarge",
    "warning",
    "old keys, snapshots or files take much space",
    _on_host("once you no longer need a path, or have copied it elsewhere", "rm", "-r", "PATH", destructive=True),
    from_agent=True,
)

# Reported by agents: damage that the agent must leave alone.
_EMPTY_CONTAINERD = fixes.script(
    "systemctl stop kubefort-agent kubelet containerd; "
    "cd {parameter} && mv io.containerd.* $(mktemp -d damaged.XXXX) && systemctl reboot"
)
CONTAINERD_DAMAGED = declare(
    "ContainerdDamaged",
    "error",
    "containerd's data is damaged",
    fixes.run(*_EMPTY_CONTAINERD, when="its users lose all images and containers", host="{host}", destructive=True),
    from_agent=True,
)
DOCKER_DAMAGED = declare(
    "DockerDamaged",
    "error",
    "Docker's data is damaged",
    _on_host(
        "for each damaged file; Docker forgets the networks, volume options, build cache or image names in it",
        *fixes.script("mv FILE FILE.damaged; systemctl restart docker"),
        destructive=True,
    ),
    from_agent=True,
)
_REBOOT = fixes.run("systemctl", "reboot", when="the state is rebuilt when no container runs", host="{host}")
RUNTIME_NEEDS_REBOOT = declare(
    "RuntimeNeedsReboot", "error", "the container runtime's state is damaged", _REBOOT, from_agent=True
)
IMAGE_DAMAGED = declare(
    "ImageDamaged",
    "error",
    "a damaged image cannot be fetched again",
    by_hand("make the image's registry reachable from {host}; the agent tries again by itself"),
    by_hand(
        "if the image needs a pull secret or has no registry, "
        "delete its pods, run `ctr -n k8s.io images rm --sync NAMES` on {host}, and pull or import it again",
        destructive=True,
    ),
    from_agent=True,
)
_STOP_USERS = by_hand(
    "stop the pods on {host} that use the image, or remove what the finding names; the agent repairs it"
)
IMAGE_DAMAGED_IN_USE = declare("ImageDamagedInUse", "error", "a damaged image is in use", _STOP_USERS, from_agent=True)
IMAGE_NOT_CHECKED = declare(
    "ImageNotChecked",
    "warning",
    "an image was not checked for damage",
    _on_host(
        "only if its pods have failed since a power loss",
        "ctr",
        "-n",
        "k8s.io",
        "images",
        "rm",
        "NAMES",
        destructive=True,
    ),
    from_agent=True,
)
_REMOVE_USERS = "`docker rm -f CONTAINER` or `docker rmi IMAGE` for what the finding names; the agent does the rest"
DOCKER_IMAGE_DAMAGED = declare(
    "DockerImageDamaged",
    "error",
    "a damaged Docker image is in use",
    _on_host(_REMOVE_USERS, destructive=True),
    from_agent=True,
)

# Reported by agents: container runtimes.
CRI = declare(
    "CRI",
    "warning",
    "containerd is not running",
    fixes.run("systemctl", "enable", "--now", "containerd", host="{host}"),
    from_agent=True,
)
_DOCTOR = fixes.inspect("kfctl", "doctor", "{host}")
RUNTIME_UNHEALTHY = declare(
    "ContainerRuntimeUnhealthy", "error", "the container runtime does not respond", _DOCTOR, from_agent=True
)
_DUMP = shell("containerd config dump", "shows the effective configuration")
CONTAINERD_CONFIG = declare(
    "ContainerdConfigIneffective",
    "error",
    "containerd's configuration lacks settings that the cluster needs",
    _DUMP,
    from_agent=True,
)
CONTAINERD_NOT_CHECKED = declare(
    "ContainerdNotChecked", "warning", "containerd's configuration was not checked", _DUMP, from_agent=True
)
CONTAINERD_DROP_IN = declare(
    "ContainerdDropIn",
    "warning",
    "a drop-in overrides containerd's configuration",
    _on_host("move the drop-in's settings into containerd's main configuration file"),
    from_agent=True,
)
_CHOOSE_SOURCE = by_hand("remove the package, or set containerRuntime.source to host or bundle and run `kfctl apply`")
UNUSED_CONTAINERD = declare(
    "UnusedContainerd",
    "warning",
    "the host has its own containerd, but uses the bundle's",
    _CHOOSE_SOURCE,
    from_agent=True,
)
_RAISE_LIMIT = "add LimitNOFILE=1048576 under [Service], then restart containerd and recreate the pods"
OPEN_FILES = declare(
    "OpenFiles",
    "warning",
    "containerd's limit of open files is low",
    _on_host(_RAISE_LIMIT, "systemctl", "edit", "containerd"),
    from_agent=True,
)
APPARMOR = declare(
    "AppArmor",
    "warning",
    "AppArmor denies signals between the processes of a pod",
    by_hand("if containerd lacks the rule", "kfctl", "upgrade", "apply", "--component", "containerd", "VERSION"),
    by_hand("once containerd has the rule", "kfctl", "node", "reboot", "{host}"),
    _on_host("or set kernel.apparmor_restrict_unprivileged_unconfined to 0, which relaxes it for all users"),
    from_agent=True,
)

# Reported by agents: settings of the host's owner.
_REMOUNT = _on_host("also remove noexec from /etc/fstab", *fixes.script(f"mount -o remount,exec {_MOUNT}"))
NO_EXEC = declare(
    "NoExecMount", "error", "binaries are on a file system that is mounted with noexec", _REMOUNT, from_agent=True
)
_ALLOW = "first write the rules to /etc/fapolicyd/rules.d/25-kubefort.rules, one on each line"
FAPOLICYD = declare(
    "Fapolicyd",
    "error",
    "fapolicyd denies the cluster's binaries",
    _on_host(_ALLOW, "fagenrules", "--load"),
    from_agent=True,
)
SYSCTL_OVERRIDE = declare(
    "SysctlOverride",
    "warning",
    "a file overrides a sysctl that the cluster needs",
    _on_host("remove that line from {parameter}"),
    from_agent=True,
)
SETTING_OVERRIDE = declare(
    "SettingOverride",
    "warning",
    "the host overrides a setting of the cluster",
    shell("systemctl cat {parameter}", "lists the drop-ins and environment files"),
    _on_host("remove the other value and restart {parameter}, or make cluster.yaml agree with it"),
    from_agent=True,
)
UNIT_FILE_FAILING = declare(
    "UnitFileFailing",
    "warning",
    "a unit that has a unit file or a drop-in from `files` fails",
    by_hand(
        "correct {parameter} or remove it from `files` in cluster.yaml (`files: []` if it is the last), and apply",
        "kfctl",
        "apply",
        "-f",
        "cluster.yaml",
    ),
    from_agent=True,
)
DUPLICATE_MANIFEST = declare(
    "DuplicateManifest",
    "warning",
    "a second file defines a static pod of the cluster",
    _on_host("move the file out of /etc/kubernetes/manifests; the pod may then restart"),
    from_agent=True,
)

# Reported by agents: DNS and Services.
_FIREWALL = shell("ip route; nft list ruleset", "check the routes to pods, and the firewall")
_DNS = (fixes.system_pods("kube-dns"), fixes.inspect(*fixes.KUBECTL_SYSTEM, "logs", "-l", "k8s-app=kube-dns"))
_PROXY = fixes.system_pods("kube-proxy")
DNS_TIMEOUT = declare("DNSTimeout", "error", "cluster DNS does not respond", *_DNS, _FIREWALL, from_agent=True)
DNS_FAILED = declare("DNSLookupFailed", "error", "cluster DNS lookups fail", *_DNS, from_agent=True)
LOCAL_DNS_FAILED = declare(
    "NodeLocalDNSFailed",
    "error",
    "the DNS server in kubelet's clusterDNS setting fails",
    fixes.system_pods(shows="install or repair the node-local DNS cache"),
    from_agent=True,
)
POD_NAME_SERVERS = declare(
    "PodNameServers",
    "warning",
    "pods cannot use the host's name servers",
    by_hand("set kubelet.resolvConf in cluster.yaml to a file with servers that pods can reach, and apply the change"),
    _on_host("let the resolver serve pods at {parameter}"),
    from_agent=True,
)
SERVICE_UNREACHABLE = declare(
    "ServiceUnreachable", "error", "the kubernetes Service does not respond", _PROXY, _FIREWALL, from_agent=True
)
PROXY_UNHEALTHY = declare(
    "KubeProxyUnhealthy",
    "error",
    "kube-proxy is unhealthy",
    _PROXY,
    by_hand("read the pod's logs, or delete it"),
    from_agent=True,
)
NO_SERVICE_ROUTE = declare(
    "NoRouteToServices",
    "warning",
    "cluster DNS and Services were not checked: no route to the service subnet",
    shell("ip route", "add a default route, or a route to the service subnet"),
    from_agent=True,
)
ADDRESSES_NOT_SERVED = declare(
    "ServiceAddressesNotServed",
    "warning",
    "kubefort-vip does not serve the Service addresses",
    fixes.logs("kubefort-vip", "{host}"),
    from_agent=True,
)
ADDRESSES_DEGRADED = declare(
    "ServiceAddressesDegraded",
    "warning",
    "kubefort-vip warns about the Service addresses",
    fixes.logs("kubefort-vip", "{host}"),
    from_agent=True,
)
_ALLOW_VRRP = by_hand("check that those hosts are up, in the network of {host}, and that IP protocol 112 is allowed")
ADDRESS_PEERS_SILENT = declare(
    "ServiceAddressPeersSilent",
    "warning",
    "nodes that share a Service address are silent",
    _ALLOW_VRRP,
    from_agent=True,
)

# Reported by agents: the network between hosts.
TUNNEL_BLOCKED = declare(
    "TunnelBlocked",
    "error",
    "the tunnel to pods on other subnets is blocked",
    by_hand(f"allow UDP port {tunnel.PORT} between all hosts, both ways, on routers and in host firewalls"),
    fixes.inspect("kfctl", "nodes", shows="a paused or disconnected host does not accept the tunnel from new hosts"),
    from_agent=True,
)
TUNNEL_MTU = declare(
    "TunnelMTUTooSmall",
    "error",
    "the MTU between the subnets is too small for the tunnel",
    by_hand("raise the MTU of the links between the subnets, or lower that of the hosts' interfaces to match"),
    from_agent=True,
)
TUNNEL_NOT_CHECKED = declare(
    "TunnelNotChecked",
    "warning",
    "the tunnel to pods on other subnets could not be checked",
    _on_host("ping the hosts on other subnets; check the routes and the firewalls between the subnets"),
    from_agent=True,
)

# Reasons under which `kfctl doctor` shows a Check, with its name as the subject.
HOST_CHECK_FAILED = declare("HostCheckFailed", "warning", "an agent warns about its host")
PREFLIGHT_FAILED = declare(
    "PreflightFailed",
    "error",
    "a preflight check has failed",
    _on_host("correct the cause; the agent repeats the check"),
)
"""Its fix is for a check without a declaration. Such a check gives its advice in Check.hint, which is only quoted."""
UNKNOWN_FINDING = declare(
    "UnknownFinding",
    "warning",
    "an agent reports an ID that this version does not know",
    _AGENT_LOG,
    by_hand("use the same Kubefort version everywhere"),
)

# A host's identity, connection and power.
IDENTITY_CONTESTED = declare(
    "IdentityContested",
    "error",
    "two machines use this host's client certificate",
    fixes.kfctl(
        "node",
        "revoke",
        "{host}",
        when="readmit the host afterwards only if it is not compromised itself",
        destructive=True,
    ),
)
HOST_REFUSED = declare(
    "HostRefused",
    "error",
    "a machine that uses this host's client certificate was rejected",
    fixes.host_details("{host}"),
)
IDENTITY_INVALID = declare(
    "IdentityInvalid", "error", "the agent's client certificate is invalid", fixes.readmit("{host}")
)
AGENT_DISCONNECTED = declare("AgentDisconnected", "error", "the agent is not connected")
HOST_UNREACHABLE = declare("HostUnreachable", "error", "the host is unreachable")
HOST_OFF = declare("HostPoweredOff", "error", "the host is powered off")
HOST_FENCED = declare("HostFenced", "error", "the host is fenced")
HOST_HELD_OFF = declare(
    "HostHeldOff",
    "error",
    "the host is held off: it failed again after it was powered on, or someone may have switched it off",
)
HOST_REBOOTING = declare(
    "HostRebooting",
    "error",
    "the host is rebooting",
    fixes.wait("wait for the host to start"),
    fixes.kfctl("node", "power", "cycle", "{host}", when="only if the reboot hangs", destructive=True),
)
HOST_NOT_FENCED = declare(
    "HostNotFenced",
    "warning",
    "the host is not fenced or powered on unattended",
    fixes.wait("wait; the coordinator keeps checking"),
)
NO_STATUS = declare("NoStatus", "error", "the agent has not reported yet", *fixes.of_silent_agent("{host}"))

# A host's last status.
DATA_MISSING = declare("DataMissing", "error", "the disk of a data directory is missing")
ADDRESS_LOST = declare("AddressLost", "error", "the host no longer has its address")
CLOCK_SKEW = declare("ClockSkew", "error", "a clock is wrong", shell("timedatectl", "correct the clock"))
CLOCK_SET_BACK = declare("ClockSetBack", "warning", "a clock was set back, so a component needs a restart")
COMPONENT_UNHEALTHY = declare("ComponentUnhealthy", "error", "a component is unhealthy")
CERTIFICATE_EXPIRING = declare(
    "CertificateExpiring", "warning", "a certificate expires soon", fixes.journal("kubefort-agent", "{host}")
)
SERVED_CERTIFICATE_EXPIRING = declare(
    "ServedCertificateExpiring",
    "error",
    "a served certificate is outdated and expires soon",
    fixes.kfctl("certs", "renew", "--host", "{host}"),
)
CA_ROTATION_UNFINISHED = declare(
    "CARotationUnfinished", "warning", "two CAs are trusted", fixes.kfctl("certs", "rotate", "ca")
)
HOST_PAUSED = declare("HostPaused", "warning", "the host is paused", fixes.kfctl("node", "unpause", "{host}"))
HOST_DIVERGED = declare(
    "HostDiverged",
    "error",
    "the host has diverged from the restored coordinator state",
    fixes.kfctl("restore", "--sync", "{host}", destructive=True),
)
_PLAN = fixes.inspect("kfctl", "plan")
CONVERGING = declare(
    "Converging", "warning", "the host is applying a change", fixes.wait("wait for the agent to finish"), _PLAN
)
NOT_CONVERGED = declare("NotConverged", "error", "the host has not converged", _PLAN)
VERSION_MISMATCH = declare(
    "VersionMismatch",
    "warning",
    "the agent runs a different Kubefort version",
    by_hand("install the same version on both hosts"),
)
NEW_DEFAULTS_PENDING = declare("NewDefaultsPending", "warning", "a newer default is not in force yet")
OPERATION_UNREADABLE = declare(
    "OperationUnreadable",
    "warning",
    "the record of an operation that succeeded cannot be read, so the history omits it",
    by_hand("the cluster needs no repair; report this as a bug in Kubefort"),
)
REBOOT_REQUIRED = declare(
    "RebootRequired", "warning", "a reboot is required", fixes.kfctl("node", "reboot", "--all", "--if-required")
)
REBOOT_UNRESOLVED = declare(
    "RebootUnresolved", "warning", "a reboot is still required after the last one", shell("uname -r; ls /boot")
)
BGP_SESSION_DOWN = declare("BgpSessionDown", "error", "a BGP session is down")
BFD_SESSION_DOWN = declare(
    "BfdSessionDown",
    "warning",
    "BFD does not come up, so the router notices a failure of the host only after the BGP hold time",
)
BGP_NOT_RESPONDING = declare(
    "BgpNotResponding", "error", "BIRD is not responding, or has no peers", fixes.journal(bgp.UNIT, "{host}")
)
BGP_UNREADABLE = declare(
    "BgpStatusUnreadable",
    "error",
    "the agent cannot parse BIRD's reply, so what the host announces is unknown",
    shell("bird --version"),
    by_hand("install BIRD 2.0.8 to 3.1"),
)

# Add-ons.
_APPLY = by_hand("with your cluster.yaml", "kfctl", "apply", "-f", "FILE")
ADDON_CRASH_LOOP = declare("AddonCrashLoop", "error", "a container of an add-on keeps exiting")
ADDON_CANNOT_START = declare("AddonCannotStart", "error", "a container of an add-on cannot start")
ADDON_UNSCHEDULABLE = declare("AddonUnschedulable", "error", "no node accepts the pods of an add-on")
ADDON_NOT_READY = declare("AddonNotReady", "error", "pods of an add-on are not ready")
ADDON_MISSING = declare("AddonMissing", "error", "an object of an add-on does not exist", _APPLY)
ADDON_FAILED = declare("AddonNotInstalled", "error", "an add-on is not installed", _APPLY)
ADDON_MODIFIED = declare("AddonModified", "error", "an add-on was changed outside Kubefort", _APPLY)
PERMISSION_MISSING = declare("PermissionMissing", "error", "a ServiceAccount, role or binding was deleted")

# Nodes and the Kubernetes API.
NODE_NOT_READY = declare("NodeNotReady", "error", "nodes are not Ready")
NODE_CONDITION = declare("NodeCondition", "error", "a node has a condition such as DiskPressure")
NO_SCHEDULABLE_NODE = declare(
    "NoSchedulableNode", "warning", "ordinary pods have nowhere to run: every node is tainted or cordoned"
)
KUBELET_CSR_PENDING = declare("KubeletCSRPending", "warning", "a kubelet's serving certificate waits for approval")
WORKLOADS_NOT_CHECKED = declare("WorkloadsNotChecked", "warning", "some workloads were not checked")
API_SERVICE_UNAVAILABLE = declare("APIServiceUnavailable", "error", "an aggregated API is unavailable")
WEBHOOK_UNAVAILABLE = declare("WebhookUnavailable", "error", "an admission webhook is unavailable")
POD_NOT_REPLACEABLE = declare("PodNotReplaceable", "error", "pods could not be recreated, so no drain evicts them")
NETWORK_PLUGIN_MISSING = declare(
    "NetworkPluginMissing",
    "error",
    "no network plugin runs",
    by_hand("configure it with the pod subnet that `kfctl status` shows", "kubectl", "apply", "-f", "PLUGIN.yaml"),
    fixes.inspect(
        "kubectl", "get", "pods", "--all-namespaces", "-o", "wide", shows="if you have installed one, check its pods"
    ),
)
POLICY_NOT_ENFORCED = declare(
    "NetworkPolicyNotEnforced",
    "error",
    "network policies are not enforced",
    by_hand("set `networkPolicies: enforced`, or `ignored` to accept this", "kfctl", "config", "edit"),
)
POLICY_ENFORCER_DOWN = declare(
    "NetworkPolicyEnforcerDown",
    "warning",
    "the enforcer of network policies does not work",
    fixes.run("kubectl", "-n", "kube-system", "rollout", "restart", f"daemonset/{policies.WORKLOAD}"),
    fixes.inspect("kubectl", "-n", "kube-system", "logs", "--prefix", "-l", f"k8s-app={policies.WORKLOAD}"),
    from_agent=True,
)
POD_SUBNET_LOW = declare(
    "PodSubnetAlmostFull",
    "warning",
    "a pod subnet is almost full",
    by_hand("plan a new cluster with a larger subnet"),
    by_hand("for a host that you do not need", "kfctl", "node", "remove", "NAME", destructive=True),
)

# The health check itself.
_CHECK_AGAIN = fixes.inspect("kfctl", "doctor", shows="checks again, and waits for the result")
API_NOT_CHECKED = declare(
    "APICheckFailed",
    "error",
    "nodes and add-ons could not be checked through the Kubernetes API",
    fixes.logs("kube-apiserver"),
)
AGENT_TIMEOUT = declare("AgentNotResponding", "warning", "kubefort-agent has not answered in time", _CHECK_AGAIN)
CHECK_PENDING = declare("HealthCheckPending", "warning", "the health check has not finished", _CHECK_AGAIN)
CONTROLLER_FAILING = declare(
    "ControllerFailing",
    "warning",
    "background work of the coordinator keeps failing or hangs",
    by_hand("read the log on the leader's host", "journalctl", "-u", "kubefort-coordinator", "-n", "50"),
    by_hand("if the work hangs, restart the leader", "systemctl", "restart", "kubefort-coordinator"),
)

# The connectivity check. In these summaries, {nodes} stands for the nodes on which the step has failed.
POD_NOT_CREATED = declare(
    "PodNotCreated",
    "error",
    "new pods or Services cannot be created",
    fixes.inspect(
        "kubectl",
        "get",
        "validatingwebhookconfigurations,mutatingwebhookconfigurations",
        shows="repair or delete one that fails",
    ),
    fixes.logs("kube-scheduler"),
    fixes.logs("kube-controller-manager"),
)
POD_CANNOT_START = declare(
    "PodCannotStart",
    "error",
    "a new pod does not start on {nodes}",
    _on_host("correct what the kubelet's error names"),
    fixes.logs("containerd", "{host}"),
)
_ROUTES = shell("ip route; nft list ruleset", "check the routes to pods, and the firewalls on the way")
POD_UNREACHABLE = declare(
    "PodUnreachable",
    "error",
    "pods on {nodes} are cut off from other nodes",
    _ROUTES,
    by_hand("if the network drops the addresses of pods, allow them, or create the cluster with podTunnel: always"),
)
NEW_SERVICE_UNREACHABLE = declare(
    "NewServiceUnreachable",
    "error",
    "pods on {nodes} do not reach a new Service",
    fixes.system_pods("kube-proxy", "read the log of the one on {host}"),
)
POD_DNS_FAILED = declare(
    "PodDNSFailed",
    "error",
    "pods on {nodes} cannot resolve the name of a new Service",
    fixes.inspect(*fixes.KUBECTL_SYSTEM, "logs", "-l", "k8s-app=kube-dns"),
)
HOST_PORT_UNREACHABLE = declare("HostPortUnreachable", "error", "host ports do not work on {nodes}", _ROUTES)
KUBELET_UNREACHABLE = declare(
    "KubeletUnreachable",
    "error",
    "the API server does not reach the kubelet on {nodes}, so `kubectl logs` and `kubectl exec` fail",
    _on_host("allow 10250/tcp from the control-plane hosts, in every firewall on the way"),
    fixes.inspect("kubectl", "get", "csr", shows="after a TLS error, approve the node's pending request"),
    fixes.logs("kubelet", "{host}"),
)
CONNECTIVITY_NOT_CHECKED = declare(
    "ConnectivityNotChecked", "warning", "a step of the connectivity check was refused or too slow"
)

# What would go wrong if a host were lost.
DNS_ON_ONE_HOST = declare("DNSOnOneHost", "warning", "cluster DNS depends on one node")
ENDPOINT_ON_ONE_HOST = declare("EndpointOnOneHost", "warning", "the API endpoint is the address of one host")
SINGLE_COORDINATOR = declare("SingleCoordinator", "warning", "the control-plane hosts depend on one coordinator")
EVEN_CONTROL_PLANE_COUNT = declare(
    "EvenControlPlaneCount",
    "warning",
    "the number of control-plane hosts is even",
    by_hand("then run the printed command on a new host", "kfctl", "token", "create", "--role", "control-plane"),
)
BMC_FAILED = declare("BMCFailed", "error", "cannot read the BMC")
BMC_MISMATCH = declare(
    "BMCMismatch",
    "error",
    "the BMC belongs to another machine, so Kubefort does not use it",
    by_hand("correct the host's `bmc.address` in cluster.yaml, and run `kfctl apply`"),
    by_hand("only if you have verified that it is this host's BMC, set `bmc.systemUUID` to its UUID"),
)
BMC_UNVERIFIED = declare("BMCUnverified", "warning", "cannot verify that the BMC belongs to the host")
BMC_NOT_CHECKED = declare(
    "BMCNotChecked",
    "warning",
    "the BMC was not checked",
    fixes.inspect("kfctl", "doctor", shows="continues with these hosts"),
)
BMC_MISSING = declare("BMCMissing", "warning", "fencing is enabled, but hosts have no BMC")
COORDINATOR_NOT_POWERED = declare(
    "CoordinatorCannotBePoweredOn",
    "warning",
    "the host of the only coordinator cannot be powered on unattended",
    by_hand("set that host's firmware to power on after a power loss"),
    by_hand("store: etcd runs a coordinator on each of three control-plane hosts", "kfctl", "config", "edit"),
)

# The virtual IP.
_VIP_STATUS = fixes.inspect("kfctl", "vip", "status")
VIP_NOT_RESPONDING = declare(
    "VipNotResponding",
    "error",
    "kubefort-vip is not responding",
    shell("systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"),
)
VIP_NOT_HELD = declare("VipNotHeld", "error", "no host holds the virtual IP")
VIP_NOT_ANNOUNCED = declare("VipNotAnnounced", "error", "no host announces the virtual IP", _VIP_STATUS)
VIP_HELD_TWICE = declare("VipHeldTwice", "error", "more than one host holds the virtual IP")
VIP_ROUTER_CONFLICT = declare(
    "VipRouterConflict", "warning", "foreign VRRP routers conflict with the virtual IP", _VIP_STATUS
)

# Service addresses. All IDs but the last are also reasons of Events on the Service. What any author of a Service can
# cause is only a warning.
POOL_EXHAUSTED = declare(
    "AddressPoolExhausted",
    "warning",
    "an address pool has no free address",
    by_hand("add addresses to serviceLoadBalancer in cluster.yaml, and run `kfctl apply`"),
)
UNKNOWN_POOL = declare("UnknownAddressPool", "warning", "a Service asks for an unknown address pool")
ADDRESS_IN_USE = declare("AddressInUse", "warning", "a Service asks for an address that is in use")
ADDRESS_NOT_IN_POOL = declare("AddressNotInPool", "warning", "a Service asks for an address that is in no pool")
INVALID_ADDRESS_REQUEST = declare("InvalidAddressRequest", "warning", "a Service's request for an address is invalid")
LEFT_TO_OTHER = declare("LeftToOtherLoadBalancer", "warning", "a Service is left to another load balancer")
NO_ELIGIBLE_NODE = declare("NoEligibleNode", "warning", "no eligible node has a ready endpoint of a Service")
ADDRESS_CONFLICT = declare(
    "AddressConflict",
    "error",
    "another machine answers for a Service address",
    by_hand("find the machine with this MAC address"),
    by_hand("switch off a removed or revoked host, and uninstall a former load balancer"),
)
ADDRESS_NOT_HELD = declare(
    "AddressNotHeld", "error", "no node holds a Service address", _VIP_STATUS, fixes.logs("kubefort-vip")
)
ADDRESS_HELD_TWICE = declare(
    "AddressHeldTwice",
    "error",
    "more than one node holds a Service address",
    _VIP_STATUS,
    by_hand("check that VRRP (IP protocol 112) passes between these nodes"),
)
SERVICES_NOT_WATCHED = declare(
    "ServicesNotWatched",
    "warning",
    "changes to Services of type LoadBalancer are not applied",
    fixes.logs("kube-apiserver"),
)

# Operations, and what they have left unfinished.
OPERATION_FAILED = declare(
    "OperationFailed", "error", "an operation has failed", fixes.inspect("kfctl", "operation", "list")
)
OPERATION_PAUSED = declare("OperationPaused", "warning", "an operation is paused")
OPERATION_WAITING = declare("OperationWaiting", "warning", "an operation has been waiting for long")
OPERATION_IN_PROGRESS = declare("OperationInProgress", "warning", "an operation is changing a host")
OPERATION_BLOCKED = declare("OperationBlocked", "warning", "an operation is queued and cannot start")
UPGRADE_UNFINISHED = declare("UpgradeUnfinished", "warning", "an upgrade is not finished")
REBOOT_STOPPED = declare("RebootStopped", "warning", "the reboot schedule is suspended")
NODE_LEFT_CORDONED = declare("NodeLeftCordoned", "warning", "a node is still cordoned")
JOIN_UNFINISHED = declare("JoinUnfinished", "warning", "the host has not finished joining")
REMOVAL_UNFINISHED = declare(
    "RemovalUnfinished",
    "error",
    "the host was reset, but not removed",
    fixes.kfctl("node", "remove", "{host}", "--force", "--no-drain", when="to finish its removal"),
)
KEY_ROTATION_UNFINISHED = declare("KeyRotationUnfinished", "warning", "a key rotation is not finished")

# etcd, snapshots and backups.
ETCD_QUORUM_LOST = declare("EtcdQuorumLost", "error", "etcd has no quorum")
ETCD_DATA_UNEXPECTED = declare("EtcdDataUnexpected", "error", "etcd has older data, or another cluster's")
ETCD_MEMBERS_DIFFER = declare("EtcdMemberListDiffers", "warning", "etcd's members do not match the control-plane hosts")
ETCD_MEMBER_STOPPED = declare(
    "EtcdMemberStopped", "error", "the host has no etcd member", fixes.kfctl("etcd", "rebuild", "{host}")
)
_SAVE_SNAPSHOT = fixes.kfctl("etcd", "snapshot", "save")
SNAPSHOT_MISSING = declare("SnapshotMissing", "warning", "no verified etcd snapshot exists", _SAVE_SNAPSHOT)
SNAPSHOT_TOO_OLD = declare("SnapshotTooOld", "warning", "the newest verified etcd snapshot is overdue", _SAVE_SNAPSHOT)
SNAPSHOT_NOT_UPLOADED = declare(
    "SnapshotNotUploaded", "warning", "the newest etcd snapshot has not been uploaded to S3", _SAVE_SNAPSHOT
)
SNAPSHOTS_LARGE = declare(
    "SnapshotsLarge",
    "warning",
    "etcd snapshots that never expire take much space",
    by_hand("for each that you no longer need", "kfctl", "etcd", "snapshot", "delete", "NAME", destructive=True),
)
BACKUP_MISSING = declare("BackupMissing", "warning", "no backup is recorded")
BACKUP_OUTDATED = declare("BackupOutdated", "warning", "the backup is out of date")

# The coordinator and the cluster as a whole.
NO_CLUSTER = declare("NoCluster", "error", "no cluster exists yet", by_hand("", "kfctl", "init", "--bundle", "DIR"))
HANDED_BACK = declare(
    "HandedBack",
    "error",
    "the cluster was handed back to kubeadm, so Kubefort no longer checks it",
    by_hand("remove the package kubefort from every host"),
    by_hand("to have Kubefort manage the cluster again", "kfctl", "adopt", "--bundle", "DIR"),
)
NO_BUNDLE = declare("NoBundle", "error", "the coordinator has no bundle", by_hand("", "kfctl", "bundle", "add", "DIR"))
COORDINATOR_UNAVAILABLE = declare("CoordinatorUnavailable", "error", "no coordinator is available")
STATE_MAY_BE_OUTDATED = declare(
    "StateMayBeOutdated",
    "warning",
    "cannot know whether a restore has left out any of the hosts that are down",
    by_hand("if anyone has run `kfctl restore`, start only the host that it ran on, and ask it"),
)
RESTORE_NOT_CONFIRMED = declare("RestoreNotConfirmed", "error", "the restored coordinator state has not been confirmed")
OPERATORS_NOT_CONFIRMED = declare(
    "OperatorsNotConfirmed", "warning", "the operators and hosts are from a backup, and have not been confirmed"
)
ENDPOINT_REMOVED = declare(
    "EndpointRemoved",
    "error",
    "the API endpoint is the address of a host that was removed",
    by_hand('with endpoint: "", which selects the virtual IP or another host', "kfctl", "apply", "-f", "FILE"),
)
EXTERNAL_CSR_PENDING = declare(
    "ExternalCSRPending",
    "warning",
    "CSRs are waiting to be signed by the external CA",
    by_hand("then have them signed, and import them", "kfctl", "certs", "csr", "--output-dir", "DIR"),
)
_ROTATE_FLEET_CA = fixes.kfctl("certs", "rotate", "fleet-ca")
FLEET_CA_EXPIRING = declare("FleetCAExpiring", "warning", "the fleet CA expires soon", _ROTATE_FLEET_CA)
FLEET_CA_ROTATION_UNFINISHED = declare(
    "FleetCARotationUnfinished", "warning", "the rotation of the fleet CA is not finished", _ROTATE_FLEET_CA
)
KUBERNETES_OUTDATED = declare(
    "KubernetesOutdated",
    "warning",
    "a Kubernetes version should be replaced",
    fixes.inspect("kfctl", "upgrade", "plan"),
)
CONTAINERD_OUTDATED = declare(
    "ContainerdOutdated",
    "warning",
    "a containerd version should be replaced",
    fixes.inspect("kfctl", "nodes", shows="shows the hosts"),
    by_hand("", "kfctl", "upgrade", "apply", "--component", "containerd", "VERSION"),
)
RUNC_OUTDATED = declare(
    "RuncOutdated",
    "warning",
    "a runc version should be replaced",
    by_hand("if the hosts have their own runc, update its package"),
    by_hand("if they have the bundle's", "kfctl", "upgrade", "apply", "--component", "containerd", "VERSION"),
)
ETCD_OUTDATED = declare(
    "EtcdOutdated",
    "warning",
    "the etcd version should be replaced",
    fixes.inspect("kfctl", "upgrade", "plan"),
    by_hand(
        "with a new bundle of another patch release", "kfctl", "upgrade", "apply", "--component", "etcd", "VERSION"
    ),
)
PATCH_AVAILABLE = declare("PatchAvailable", "warning", "a patch release of Kubernetes is available")
PATCH_BLOCKED = declare("PatchBlocked", "warning", "the schedule cannot install a patch release")
PATCH_SCHEDULE_SUSPENDED = declare("PatchScheduleSuspended", "warning", "the patch schedule is suspended")
PATCH_CHECK_FAILED = declare(
    "PatchCheckFailed",
    "warning",
    "cannot look up the newest patch release",
    by_hand("check the network, `proxy` and `patches.binariesUrl`; the leader asks again within an hour"),
    by_hand("to stop asking, set `patches.check: false`", "kfctl", "config", "edit"),
)
NOTIFICATION_FAILING = declare(
    "NotificationFailing",
    "warning",
    "a destination does not accept notifications",
    by_hand("repair the destination; the leader tries again within five minutes"),
    by_hand("if its URL is wrong, correct the file, and apply cluster.yaml again", "kfctl", "apply", "-f", "FILE"),
)
HEARTBEAT_FAILING = declare(
    "HeartbeatFailing",
    "warning",
    "cannot send the heartbeat",
    by_hand("check the network and `proxy`; the leader tries again within a minute"),
    by_hand("if the URL is wrong, correct the file, and apply cluster.yaml again", "kfctl", "apply", "-f", "FILE"),
)
OUTDATED_RUNTIMES = (CONTAINERD_OUTDATED.id, RUNC_OUTDATED.id)
OUTDATED = (KUBERNETES_OUTDATED.id, ETCD_OUTDATED.id, *OUTDATED_RUNTIMES)

# The machine on which kfctl runs.
UNIT_NOT_RUNNING = declare("UnitNotRunning", "error", "a Kubefort service is not running on this host")
FILE_DAMAGED = declare("FileDamaged", "error", "files on this host are damaged")
DISK_FULL = declare("DiskFull", "error", "a disk of this host is full")
CERTIFICATE_EXPIRED = declare("CertificateExpired", "error", "certificates on this host have expired")
OPERATOR_CERTIFICATE_EXPIRED = declare("OperatorCertificateExpired", "error", "the operator certificate has expired")
OPERATOR_CERTIFICATE_EXPIRING = declare(
    "OperatorCertificateExpiring", "warning", "the operator certificate expires soon"
)
