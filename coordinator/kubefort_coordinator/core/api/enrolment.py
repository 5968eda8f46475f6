"""The enrolment service, which exchanges a join token for a client certificate."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import canonical
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import JoinArguments
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostKubelet
from kubefort.pki import identity
from kubefort.pki.ca import load_csr
from kubefort.system.retry import within
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceServicer

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.agents.sessions import AgentSessions
from kubefort_coordinator.core.api import claims, own_operation
from kubefort_coordinator.core.api.authorization import CALLER
from kubefort_coordinator.core.api.host_input import check_message, enrolment_facts
from kubefort_coordinator.core.clocks import check_clock
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import (
    defaults_for_new_host,
    free_pod_index,
    pod_cidrs,
    reaches,
    second_address,
)
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, TokenRecord

DISCONNECT_TIMEOUT_S = 35.0
"""Seconds to wait for the connection of a stopped or powered-off host to close; longer than the keepalive timeout."""


def _removal_command(name: str, sessions: AgentSessions) -> str:
    """Return the command that removes a host. Without --force, it waits for the agent, which a wiped host has lost."""
    if sessions.session(name).connections > 0:
        return f"kfctl node remove {name} --no-drain"
    return f"kfctl node remove {name} --force --no-drain"


def check_unique(facts: Facts, hosts: list[HostRecord], sessions: AgentSessions) -> HostRecord | None:
    """Return the host's record if it enrolled before. Raises Refused if another has its name, machine-id or address."""
    for host in hosts:
        has_same_name = host.name == facts.hostname
        has_same_machine_id = bool(facts.machine_id) and host.facts.machine_id == facts.machine_id
        if has_same_name and has_same_machine_id:
            return host
        if has_same_name:
            hint = f"rename this host, or remove the other one with `{_removal_command(host.name, sessions)}`"
            if sessions.session(host.name).connections == 0:
                hint += (
                    f"; if this host replaces it, run `kfctl node remove {host.name} --replace-with {host.name}` "
                    "instead, and then the command that it prints"
                )
            raise Refused(f"another host named {facts.hostname} already exists with a different machine-id", hint)
        if has_same_machine_id:
            raise Refused(
                f"this host has the same machine-id as {host.name}",
                "run `rm /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup`, then reboot",
            )
        if canonical(host.address) == canonical(facts.address):
            raise Refused(
                f"address {facts.address} is already used by {host.name}",
                f"give this host another address, or remove {host.name} with `{_removal_command(host.name, sessions)}`",
            )
    return None


def check_families(cluster: Cluster, host: HostRecord) -> None:
    """Raise Refused if the cluster is dual-stack and the host has an address in only one family."""
    if second_address(cluster, host) is None:
        missing = "IPv4" if ":" in host.address else "IPv6"
        raise Refused(
            f"the cluster is dual-stack, but {host.name} has no {missing} address through which to route to its pods",
            "add one that the other hosts can reach: `ip address add ADDRESS/PREFIX dev INTERFACE`",
        )


@dataclass(frozen=True)
class _EnrollingHost:
    """A host that asks to enrol, as its request describes it.

    Attributes:
        token: The join token, not yet checked.
        key_hash: The hash of the public key in the host's CSR.
        is_bare: Whether the host has no cluster state on its disk.
    """

    facts: Facts
    token: str
    key_hash: str
    ignored_checks: tuple[str, ...]
    is_bare: bool

    @property
    def name(self) -> str:
        return self.facts.hostname


class _Authentication(NamedTuple):
    """A valid token. `is_retry` is set if the host has already enrolled with this key, but missed the response."""

    token: TokenRecord
    is_retry: bool


class _EnrolmentResult(NamedTuple):
    """A stored host. `operation_id` names its join, and is None if it does not need one."""

    host: HostRecord
    operation_id: str | None


class Enrolment(EnrolmentServiceServicer):
    """The enrolment service. Callers authenticate with a join token instead of a client certificate."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner

    async def Enrol(self, request: wire.EnrolRequest, context: Any) -> wire.EnrolResponse:
        coordinator = self._coordinator
        applicant = _parse_request(request)
        await self._check_applicant(applicant, host_time=request.time)

        # The checks have waited, so some are repeated. With no await from here on, the state cannot change again.
        token, is_retry = self._authenticate(applicant)
        cluster = coordinator.records.require_cluster()
        existing = self._find_existing_host(applicant.facts)
        if existing is not None:
            if not is_retry:
                claims.check_replacement(token, existing)
            _check_not_leaving(existing)

        certificate = coordinator.pki.fleet_ca.sign(request.csr, applicant.name, (identity.AGENTS,))
        not_after = identity.not_after(certificate)
        if existing is not None and is_retry:
            host, operation_id = self._repeat_enrolment(applicant, existing, not_after)
        else:
            host, operation_id = self._enrol(applicant, token, cluster, existing, not_after)
            self._record_event(host, existing)
        return wire.EnrolResponse(
            certificate=certificate,
            ca=coordinator.pki.fleet_bundle,
            fleet_address=coordinator.fleet_address,
            operation_id=operation_id or "",
            member=host.joined and operation_id is None,
        )

    async def _check_applicant(self, applicant: _EnrollingHost, host_time: float) -> None:
        """Raise an error if the host may not enrol. Changes nothing, but can wait for the API or a disconnect."""
        coordinator = self._coordinator
        token, is_retry = self._authenticate(applicant)
        check_clock(applicant.name, host_time, coordinator.clock())
        check_host_name(applicant.name)
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        for bundle in coordinator.bundles.all():  # after a restore of the coordinator, there is none yet
            if bundle.kubernetes_version == version:
                bundle.require_architecture(applicant.name, applicant.facts.architecture)
        existing = self._find_existing_host(applicant.facts)
        if existing is None:
            await claims.check_no_node(coordinator, token, applicant.name)
        elif not is_retry:
            claims.check_replacement(token, existing)
            await self._wait_for_disconnect(applicant.name)

    def _find_existing_host(self, facts: Facts) -> HostRecord | None:
        """Return the host's record if it enrolled before. Raises Refused if it conflicts with another host."""
        similar_hosts = self._coordinator.records.similar_hosts(facts.hostname, facts.address, facts)
        return check_unique(facts, similar_hosts, self._coordinator.sessions)

    def _authenticate(self, applicant: _EnrollingHost) -> _Authentication:
        """Check the applicant's token. Raises Refused or InvalidInput.

        A caller with the valid key of an enrolled host missed the first response, so its used token is accepted again.
        """
        coordinator = self._coordinator
        host = coordinator.records.host(applicant.name)
        is_retry = (
            host is not None and host.identity(coordinator.clock()) == "valid" and applicant.key_hash in host.key_hashes
        )
        token = coordinator.tokens.check(applicant.token, CALLER.get().address, spent_before=is_retry)
        claims.check_token_name(token, applicant.name)
        return _Authentication(token, is_retry)

    async def _wait_for_disconnect(self, name: str) -> None:
        """Wait for a host to disconnect. Raises Refused if it does not: a token cannot replace a connected host."""
        changed = self._coordinator.changed
        sessions = self._coordinator.sessions

        async def until_disconnected() -> None:
            while sessions.session(name).connections > 0:
                await changed.wait(changed.count)

        try:
            await within(DISCONNECT_TIMEOUT_S, until_disconnected())
        except TimeoutError as error:
            raise Refused(
                f"cannot enrol {name}: a host with that name is still connected",
                f"if this host is a clone of {name}, change its hostname and machine-id; if the key of {name} is "
                f"compromised, run `kfctl node revoke {name}` first",
            ) from error

    def _repeat_enrolment(self, applicant: _EnrollingHost, existing: HostRecord, not_after: float) -> _EnrolmentResult:
        """Handle a retry: store the new certificate's expiry, and find the join that the first call started.

        A retry changes nothing else that the first call recorded, and never starts an operation.
        """
        records = self._coordinator.records
        host = msgspec.structs.replace(existing, certificate_not_after=not_after)
        with self._coordinator.publisher.transaction():
            records.put_host(host)
            operation = records.operation_of(host.name)
            if host.joined or operation is None or operation.state.kind != "join":
                return _EnrolmentResult(host, operation_id=None)
            own_operation.resume_join(records, self._runner, operation, applicant.ignored_checks)
            return _EnrolmentResult(host, operation.state.id)

    def _enrol(
        self,
        applicant: _EnrollingHost,
        token: TokenRecord,
        cluster: ClusterRecord,
        existing: HostRecord | None,
        not_after: float,
    ) -> _EnrolmentResult:
        """Use up the token, store the host and start its join, in one transaction. Raises Refused."""
        coordinator = self._coordinator
        with coordinator.publisher.transaction():
            coordinator.tokens.consume(token)
            _check_role(applicant.name, token, cluster, existing, self._coordinator.sessions)
            if existing is None:
                claims.check_labels(cluster, token, applicant.name)
                claims.check_passwords(cluster, token, applicant.name, coordinator.records)
                claims.check_pool(cluster, token, applicant.name, coordinator.records)
                host = self._new_host(applicant, token, cluster)
            else:
                claims.check_same_pool(token, existing)
                host = _readmitted_host(existing, applicant)
            check_families(cluster.cluster, host)
            claims.check_addresses(cluster, host, coordinator.records)
            host = msgspec.structs.replace(host, certificate_not_after=not_after)

            # A host that was set up before, but now has no cluster state on its disk, joins again from the start.
            has_lost_state = applicant.is_bare and reaches(host, "prepared") and not _is_in_bootstrap(cluster, host)
            if has_lost_state:
                self._report_lost_state(host)
                host = msgspec.structs.replace(host, stage="enrolled", joined=False, etcd=None, adopted=False)
            if host.role == CONTROL_PLANE and (has_lost_state or existing is None):
                host = self._at_running_version(cluster, host)
            coordinator.records.put_host(host)
            return _EnrolmentResult(host, self._begin_join(cluster, host, has_lost_state=has_lost_state))

    def _new_host(self, applicant: _EnrollingHost, token: TokenRecord, cluster: ClusterRecord) -> HostRecord:
        """Return the record of a host that enrols for the first time. Raises InvalidInput if no pod CIDR is left."""
        pod_index = free_pod_index(self._coordinator.records.hosts())
        pod_cidrs(cluster.cluster, pod_index)  # raises if a pod subnet is exhausted
        entry = cluster.entry(applicant.name)  # None unless cluster.yaml lists the host
        declared = cluster.labels_and_taints_of(applicant.name)
        # A declared label or taint takes precedence over the token's.
        taints = {(taint.key, taint.effect): taint for taint in (*token.taints, *declared.taints)}
        return HostRecord(
            name=applicant.name,
            role=token.role,
            address=entry.address if entry and entry.address else applicant.facts.address,
            facts=applicant.facts,
            pod_index=pod_index,
            key_hashes=(applicant.key_hash,),
            labels={**token.labels, **declared.labels},
            taints=tuple(taints.values()),
            untainted=declared.untainted,
            run_modes=entry.run_modes if entry else {},
            kubelet=entry.own_kubelet if entry else HostKubelet(),
            bmc=entry.bmc if entry else None,
            pool=cluster.cluster.node_pool(token.pool),
            key_step=cluster.rotation.done if cluster.rotation else "",
            overrides=cluster.overrides,
            ignored_checks=applicant.ignored_checks,
            enrolled=self._coordinator.clock(),
            defaults_version=defaults_for_new_host(cluster, self._coordinator.records.control_plane_hosts()),
        )

    def _report_lost_state(self, host: HostRecord) -> None:
        """Record the event that a host must rejoin. A feature can raise Refused if it had the only etcd data."""
        etcd_members = self._coordinator.hosts.control_planes("etcd")
        has_other_members = any(member.name != host.name for member in etcd_members)
        message = f"{host.name} has lost its cluster state and will rejoin"
        if host.etcd is not None and not has_other_members:
            feature.check(self._coordinator, hooks.LostEtcd(host.name))
            message += " after you run `kfctl restore --snapshot SNAPSHOT`"
        self._coordinator.events.record(host.name, "HostLost", message, warning=True)

    def _at_running_version(self, cluster: ClusterRecord, host: HostRecord) -> HostRecord:
        """Return a new control-plane host with the version of an unfinished upgrade, if all the others run it."""
        coordinator = self._coordinator
        upgrade = cluster.upgrade
        if upgrade is None or upgrade.done:
            return host
        live_peers = [
            peer.name
            for peer in coordinator.hosts.control_planes()
            if peer.name != host.name and not coordinator.sessions.is_overdue(peer.name)
        ]
        if live_peers and all(coordinator.hosts.has_version(name, upgrade.new) for name in live_peers):
            return msgspec.structs.replace(host, version=upgrade.new, node_upgrade=None, attempt=None)
        return host

    def _begin_join(self, cluster: ClusterRecord, host: HostRecord, *, has_lost_state: bool) -> str | None:
        """Start or resume the host's join operation and return its ID, or None if the host does not need one."""
        arguments = JoinArguments(host.name)
        requested_by = f"host/{host.name}"
        if has_lost_state:
            return self._runner.begin("join", arguments, replace_failed=True, requested_by=requested_by).id
        if host.joined or _is_in_bootstrap(cluster, host):
            return None
        operation = self._coordinator.records.operation_of(host.name)
        is_in_restore = operation is not None and operation.state.kind == "restore"
        if is_in_restore and not self._coordinator.hosts.control_planes("node"):
            return None  # the restore sets the host up
        # This resumes an unfinished join, even an aborted one: an operator created the token for this very host.
        return self._runner.begin("join", arguments, requested_by=requested_by).id

    def _record_event(self, host: HostRecord, previous: HostRecord | None) -> None:
        """Record that a host has enrolled, or warn that it has replaced the key in its `previous` record."""
        subject = f"{host.name} ({host.role}, {host.address})"
        source = CALLER.get().address
        is_first_certificate = previous is None or (not previous.certificate_not_after and previous.stage == "enrolled")
        if is_first_certificate:
            self._coordinator.events.record(host.name, "HostEnrolled", f"{subject} enrolled from {source}")
        else:
            message = f"{subject} re-enrolled from {source} with a new key; its previous client certificate is revoked"
            self._coordinator.events.record(host.name, "HostReadmitted", message, warning=True)


def _parse_request(request: wire.EnrolRequest) -> _EnrollingHost:
    """Validate and decode a request. Raises InvalidInput."""
    check_message(request)
    return _EnrollingHost(
        facts=enrolment_facts(request.facts, CALLER.get().address),
        token=request.token,
        key_hash=identity.public_key_hash(load_csr(request.csr)),
        ignored_checks=tuple(request.ignored_checks),
        is_bare=request.bare,
    )


def _check_not_leaving(host: HostRecord) -> None:
    if host.leaving or host.stage == "absent":
        raise Refused(
            f"cannot enrol {host.name}: it is being removed from the cluster",
            f"finish the removal with `kfctl node remove {host.name} --force --no-drain`, then join again",
        )


def _check_role(
    name: str, token: TokenRecord, cluster: ClusterRecord, existing: HostRecord | None, sessions: AgentSessions
) -> None:
    """Raise Refused if the token's role differs from the host's role in cluster.yaml or in its existing record."""
    entry = cluster.entry(name)
    if entry is not None and entry.role != token.role:
        raise Refused(
            f"{name} has the role {entry.role} in cluster.yaml, but this token is for a {token.role}",
            f"run `kfctl token create --role {entry.role}`",
        )
    if existing is not None and existing.role != token.role:
        raise Refused(
            f"{name} is already enrolled as a {existing.role}, but this token is for a {token.role}",
            f"run `kfctl node readmit {name}`, or run `{_removal_command(name, sessions)}` first",
        )


def _readmitted_host(existing: HostRecord, applicant: _EnrollingHost) -> HostRecord:
    """Return the record of an enrolled host with its new key, which revokes all earlier ones."""
    return msgspec.structs.replace(
        existing,
        facts=applicant.facts,
        key_hashes=(applicant.key_hash,),
        replaced_keys=(),
        contested="",
        observed_generation=0,
        ignored_checks=applicant.ignored_checks or existing.ignored_checks,
    )


def _is_in_bootstrap(cluster: ClusterRecord, host: HostRecord) -> bool:
    """Return whether the unfinished bootstrap sets the host up, so that it needs no join of its own."""
    return not cluster.bootstrapped and cluster.entry(host.name) is not None
