"""What an agent reports: NodeStatus, events and preflight results."""

import enum
import ipaddress
from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec.structs import replace

from kubefort.model.bounds import Address, Addresses, Limit, Short, Word, is_address, is_network
from kubefort.model.document import Document
from kubefort.model.hosts.cluster_shutdown import Step
from kubefort.model.hosts.disks import MissingData
from kubefort.model.network.service_addresses import MAX_POOL
from kubefort.model.text import printable_lines

CONTAINERD_SOCKET = "/run/containerd/containerd.sock"
"""The default path of containerd's socket."""

MAX_LINES = 400
"""The most lines of a diff, in a status or an event."""

Severity = Literal["error", "warning"]
Message = Annotated[str, Limit(text=2000)]
FileContent = Annotated[str, Limit(text=32 << 10, clean=None)]


class AgentReport(Document, frozen=True, forbid_unknown_fields=False):
    """The base of documents sent by agents. Unknown fields are ignored, because an agent can be newer."""


class Facts(AgentReport, frozen=True):
    """Facts about a host. `time` is a Unix time from the host's clock, and `memory` is in bytes.

    `networks` are the subnets of its interfaces and, if `address` is in none, its on-link routes. Only a running agent
    reports them.
    """

    hostname: Short
    machine_id: Word
    address: Address
    addresses: Addresses = ()
    product_uuid: Short = ""
    os: Short = ""
    kernel: Short = ""
    architecture: Word = ""
    cpus: int = 0
    memory: int = 0
    cgroup_version: int = 0
    time: float = 0.0
    cri_socket: str = CONTAINERD_SOCKET
    networks: Annotated[tuple[str, ...], Limit(items=64, valid=is_network, expected="a CIDR")] = ()


class Check(AgentReport, frozen=True):
    """A failed check: its name (kubeadm's, if it has one), and what was found and expected.

    This is all that a host can say about a finding. Hosts are not trusted, so it has no field for a fix.

    If kubefort.findings declares the name, the fixes are there, and `parameter` is a value in them, such as a path.
    Otherwise `hint` has lines of advice. It is the host's text, so show it as a quotation, never as the command to run.
    """

    name: Short
    severity: Severity
    message: Message
    hint: Annotated[str, Limit(text=4000, clean=printable_lines)] = ""
    parameter: Short = ""

    def unless_ignored(self, ignored: Iterable[str]) -> Check:
        """Return the check, as a warning if the names from --ignore-preflight-errors cover it."""
        is_ignored = any(ignored_name.lower() in (self.name.lower(), "all") for ignored_name in ignored)
        return replace(self, severity="warning") if is_ignored else self


class Condition(AgentReport, frozen=True):
    """The health of the component `name`.

    Attributes:
        ok: The component answered that it is healthy.
        unknown: It did not answer in time, but its host is busy. It is neither `ok` nor `failed`.
        since: The Unix time since which it has not been `ok`.
        log: If the component exited, the log lines that explain why. See kubefort.model.reports.crash_signatures.
        restarts: If it is unhealthy and has not run for long, how often it has been restarted. Only an increase has a
            meaning, because the count does not start at a known time.
        data_version: If etcd has exited, the cluster version in its data, such as "3.5.0". Empty if that is unknown.
        process: If it is `ok`, a text that changes whenever its process is replaced. Empty if that is unknown.
    """

    name: Word
    ok: bool
    message: Annotated[str, Limit(text=400)] = ""
    since: float = 0.0
    log: Annotated[tuple[str, ...], Limit(text=500)] = ()
    restarts: int | None = None
    unknown: bool = False
    data_version: Short = ""
    process: Short = ""

    @property
    def failed(self) -> bool:
        return not self.ok and not self.unknown


class CertificateState(AgentReport, frozen=True):
    """A certificate on a host, named after its file or kubeconfig. Times are Unix times.

    Attributes:
        issuer: The common name of the issuing CA.
        issuer_key_id: A prefix of the issuer's key ID, which distinguishes CAs with the same name.
        served: Which certificate the component currently serves, or "" if this is not a serving certificate.
        served_not_after: The expiry of the certificate that is currently served.
        bundled_with: For an additional CA in a CA bundle, the name of the bundle's first CA; otherwise "".
    """

    name: Short
    issuer: Short
    issuer_key_id: Short
    not_before: float
    not_after: float
    served: Literal["", "this", "another", "nothing"] = ""
    served_not_after: float = 0.0
    bundled_with: str = ""


class Pending(AgentReport, frozen=True):
    """One reason why a host has not converged.

    Attributes:
        resource: The key of the agent's resource, such as "static-pod etcd", or "" for the whole host.
        reason: A machine-readable CamelCase word. See kubefort.model.hosts.reasons.
        message: Human-readable text that is complete without `resource`.
    """

    resource: Short
    reason: Word
    message: Message


class RuntimeStatus(AgentReport, frozen=True):
    """The container runtimes of a host.

    Attributes:
        own_containerd: The version of the containerd that the host has of its own, or "" if it has none.
        bundled_containerd: The version of the bundle's containerd if the host uses that one, otherwise "".
        docker: Whether Docker Engine is installed.
        own_runc, bundled_runc: The same as for containerd. Both are "" from an agent of Kubefort 0.1.0.
    """

    own_containerd: Short = ""
    bundled_containerd: Short = ""
    docker: bool = False
    own_runc: Short = ""
    bundled_runc: Short = ""


class KubeletFiles(AgentReport, frozen=True):
    """The settings of the kubelet that runs on a host before its adoption.

    Attributes:
        config: The text of the file that its --config names.
        flags: The arguments of the process, quoted for a shell.
        lasting: Likewise, the arguments that Kubefort's unit would get from the owner's KUBELET_EXTRA_ARGS.
        drop_ins: The texts of the files in its --config-dir, in order.
        pods: Control-plane component → the UIDs of the static pods in which such a process runs.
    """

    config: FileContent = ""
    flags: FileContent = ""
    lasting: FileContent = ""
    drop_ins: Annotated[tuple[str, ...], Limit(text=32 << 10, clean=None)] = ()
    pods: dict[str, tuple[str, ...]] = {}


_PoolAddresses = Annotated[tuple[str, ...], Limit(items=MAX_POOL, valid=is_address, expected="an IP address")]


class ServiceAddressStatus(AgentReport, frozen=True):
    """What a host does with the Service addresses of its spec. It stands by for an address that is in no list.

    Attributes:
        held: The host answers for these addresses, or offers them to its BGP peers and is not withdrawing them.
        draining: The host has handed these over, still has connections for them, and the drain time is not over. A move
            is complete when the old holder has the address neither in `held` nor here.
        unable: The host cannot take these: kube-proxy has no rules for them, a Service with externalTrafficPolicy Local
            has no ready endpoint here, or the link is down.
        conflicts: Address → the MAC address of a machine that answers for it and is not known to be its holder.
        silent_peers: The nodes that share an address with this host, and from which it receives no advertisements.
        key_ids: The accepted keys. The host signs with `send_key_id`.
    """

    held: _PoolAddresses = ()
    draining: _PoolAddresses = ()
    unable: _PoolAddresses = ()
    conflicts: Annotated[dict[str, str], Limit(items=256, text=64)] = {}
    silent_peers: Addresses = ()
    key_ids: tuple[int, ...] = ()
    send_key_id: int = 0
    warnings: tuple[str, ...] = ()


class BgpFailure(enum.StrEnum):
    """Why a BGP session is down. docs/concepts/health.md describes each cause."""

    LOCAL_AS = "LocalASRejected"
    PEER_AS = "PeerASMismatch"
    NO_ANSWER = "PortNotAnswering"
    UNREACHABLE = "PeerUnreachable"
    NOT_ADJACENT = "PeerNotAdjacent"
    REFUSED = "ConnectionRefused"
    REJECTED = "PeerRejected"
    SHUT_DOWN = "PeerShutDown"
    TIMED_OUT = "SessionTimedOut"
    OTHER = "Other"


class BgpSession(AgentReport, frozen=True):
    """The session with the BGP peer at the address `peer`.

    Attributes:
        state: "connecting" until the session is established or a cause of failure is known.
        failure: Why the session is down, otherwise None. `evidence` is what the host saw.
        bfd: The state of BFD with the peer, or "" if BFD is off. "starting" has not had enough time to come up.
        since: The Unix time at which the agent first saw the session established, or not established.
        exported: The number of routes that the host announces to the peer.
        source: The host's address in the session, or "" if the host has none that leads to the peer.
    """

    peer: Address
    state: Literal["established", "connecting", "down"]
    local_as: int = 0
    peer_as: int = 0
    failure: BgpFailure | None = None
    evidence: Annotated[str, Limit(text=300)] = ""
    bfd: Literal["", "starting", "up", "down"] = ""
    since: float = 0.0
    exported: int = 0
    source: Address = ""

    @property
    def established(self) -> bool:
        return self.state == "established"

    @property
    def is_faulty(self) -> bool:
        return self.state == "down" or (self.established and self.bfd == "down")


_Prefixes = Annotated[tuple[str, ...], Limit(items=MAX_POOL + 8, valid=is_network, expected="a CIDR")]


class BgpStatus(AgentReport, frozen=True):
    """What BIRD does on a host. Without sessions and without `unknown`, BIRD is not running or has no peers.

    Attributes:
        normal: The CIDRs that BIRD exports on at least one established session, with the normal preference. Those
            with another preference are in `reduced` or `leaving` instead.
        unknown: BIRD did not answer in time. The other fields are from its last answer.
        unreadable: The part of BIRD's reply that the agent cannot parse, or "". `unknown` is then set too.
    """

    sessions: tuple[BgpSession, ...] = ()
    normal: _Prefixes = ()
    reduced: _Prefixes = ()
    leaving: _Prefixes = ()
    unknown: bool = False
    unreadable: Annotated[str, Limit(text=300)] = ""

    @property
    def established(self) -> tuple[BgpSession, ...]:
        return tuple(session for session in self.sessions if session.established)

    @property
    def announced(self) -> tuple[str, ...]:
        return (*self.normal, *self.reduced, *self.leaving)

    def announces(self, address: str) -> bool:
        """Return whether the host announces the IP address to a peer, with any preference."""
        return host_route(address) in self.announced


def host_route(address: str) -> str:
    """Return the CIDR that contains only the IP address."""
    return str(ipaddress.ip_network(address.partition("/")[0]))


class ShutdownStatus(AgentReport, frozen=True):
    """A host's progress in `kfctl shutdown`: the last step that it has finished, and what went wrong so far.

    `empty_tiers` are those in which the host has no pod, once it has prepared.
    """

    done: Step | None = None
    warnings: Annotated[tuple[Message, ...], Limit(items=16)] = ()
    empty_tiers: Annotated[tuple[Step, ...], Limit(items=8)] = ()


class NodeStatus(AgentReport, frozen=True):
    """The state of a host at generation `observed_generation`.

    Attributes:
        converged: The host was observed to match the spec.
        pending: Why the host has not converged: an error first, then work in progress, then the remaining diff.
        preflight: The failed checks at the stage "enrolled", or None if they have not run for this generation.
        vip_unknown: `vip` is empty only because kubefort-vip did not answer in time on a busy host.
        warnings: Problems that do not make the host unhealthy yet.
        kubelet: Reported only while a host waits to be adopted.
        service_addresses: None if the spec has no Service addresses, or if kubefort-vip does not respond.
        service_networks: The CIDRs in which the host can hold addresses of the pool, or None without a pool.
        booted: The Unix time at which the boot with the ID `boot_id` began, or 0 if it is unknown.
        reboot_required: Each reason why the host requires a reboot, or None if that is not known yet.
        restore_check: The token of the spec's restore check, once that has passed.
        checks: What failed in the agent's last health check, or None before the first. It does not affect `healthy`.
        busy: The host is overloaded, which may explain a timeout.
        bgp: None if the host has no BGP peer. It does not affect `healthy`.
        missing_data: The directories whose disks the host waits for.
        shutdown: None unless the host has heard of a shutdown of the cluster in this boot.
        etcd_free_mib: The free space on the disk of etcd's data directory, or None if that is unknown.
        doubtful_since: The Unix time since which there is a sign that pods do not work on the host, or 0.
    """

    observed_generation: int
    converged: bool
    facts: Facts
    conditions: tuple[Condition, ...] = ()
    pending: Annotated[tuple[Pending, ...], Limit(items=MAX_LINES)] = ()
    preflight: tuple[Check, ...] | None = None
    version: Short = ""
    vip: dict[str, object] = {}
    certificates: Annotated[tuple[CertificateState, ...], Limit(items=256)] = ()
    warnings: tuple[Check, ...] = ()
    runtime: RuntimeStatus | None = None
    kubelet: KubeletFiles | None = None
    service_addresses: ServiceAddressStatus | None = None
    service_networks: Annotated[tuple[str, ...] | None, Limit(items=256, valid=is_network, expected="a CIDR")] = None
    boot_id: Word = ""
    booted: float = 0.0
    reboot_required: tuple[str, ...] | None = None
    restore_check: Word = ""
    checks: tuple[Check, ...] | None = None
    vip_unknown: bool = False
    busy: bool = False
    bgp: BgpStatus | None = None
    missing_data: Annotated[tuple[MissingData, ...], Limit(items=16)] = ()
    shutdown: ShutdownStatus | None = None
    doubtful_since: float = 0.0
    etcd_free_mib: int | None = None

    def condition(self, name: str) -> Condition | None:
        """Return the named condition, or None."""
        return next((condition for condition in self.conditions if condition.name == name), None)

    def pending_with(self, reason: str) -> tuple[Pending, ...]:
        """Return the pending entries that have this reason."""
        return tuple(entry for entry in self.pending if entry.reason == reason)

    @property
    def healthy(self) -> bool:
        return self.converged and all(condition.ok for condition in self.conditions)


class Event(AgentReport, frozen=True):
    """An event at the Unix time `time`. As in Kubernetes events, `reason` is one CamelCase word.

    The coordinator sets `source`. An event from an agent is only what its host claims.
    """

    time: float
    host: Short
    reason: Word
    message: Message
    kind: Literal["Normal", "Warning"] = "Normal"
    diff: Annotated[tuple[str, ...], Limit(items=MAX_LINES)] = ()
    source: Literal["coordinator", "agent"] = "coordinator"
