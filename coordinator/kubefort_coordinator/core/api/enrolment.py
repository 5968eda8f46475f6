"""The enrolment service, which exchanges a join token for a client certificate."""

from __future__ import annotations

from typing import Any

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
from kubefort_coordinator.core.api import claims, own_operation
from kubefort_coordinator.core.api.authorization import CALLER
from kubefort_coordinator.core.api.host_input import check_message, enrolment_facts
from kubefort_coordinator.core.checks.preflight import check_clock
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import free_pod_index, pod_cidrs, reaches, second_address
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, TokenRecord

DISCONNECT_TIMEOUT_S = 35.0
"""Seconds to wait for the connection of a stopped or powered-off host to close; longer than the keepalive timeout."""


def check_unique(facts: Facts, hosts: list[HostRecord]) -> HostRecord | None:
    """Return the host's record if it enrolled before. Raises Refused if another has its name, machine-id or address."""
    for other in hosts:
        same = other.name == facts.hostname, bool(facts.machine_id) and other.facts.machine_id == facts.machine_id
        if all(same):
            return other
        if same[0]:
            raise Refused(
                f"another host named {facts.hostname} already exists with a different machine-id",
                f"rename this host, or remove the other one with `kfctl node remove {other.name} --no-drain`",
            )
        if same[1]:
            raise Refused(
                f"this host has the same machine-id as {other.name}",
                "run `rm /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup`, then reboot",
            )
        if canonical(other.address) == canonical(facts.address):
            raise Refused(f"address {facts.address} is already used by {other.name}", "give this host another address")
    return None


def check_families(cluster: Cluster, host: HostRecord) -> None:
    """Raise Refused if the cluster is dual-stack and the host has an address in only one family."""
    if second_address(cluster, host) is None:
        missing = "IPv4" if ":" in host.address else "IPv6"
        raise Refused(
            f"the cluster is dual-stack, but {host.name} has no {missing} address through which to route to its pods",
            "add one that the other hosts can reach: `ip address add ADDRESS/PREFIX dev INTERFACE`",
        )


class Enrolment(EnrolmentServiceServicer):
    """The enrolment service. Callers authenticate with a join token instead of a client certificate."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner

    async def Enrol(self, request: wire.EnrolRequest, context: Any) -> wire.EnrolResponse:
        coordinator = self._coordinator
        check_message(request)
        facts = enrolment_facts(request.facts, CALLER.get().address)
        key_hash = identity.public_key_hash(load_csr(request.csr))
        token, is_retry = self._authenticate(request.token, facts.hostname, key_hash)
        check_clock(facts.hostname, request.time, coordinator.clock())
        check_host_name(facts.hostname)
        version = coordinator.records.require_cluster().cluster.kubernetes_version
        for bundle in coordinator.bundles.all():  # after a restore of the coordinator, there is none yet
            if bundle.kubernetes_version == version:
                bundle.require_architecture(facts.hostname, facts.architecture)
        known = self._known(facts)
        if known is None:
            await claims.check_no_node(coordinator, token, facts.hostname)
        elif not is_retry:
            claims.check_replacement(token, known)
            await self._wait_for_disconnect(facts.hostname)
        # No awaits from here on, so the state cannot change between the checks and the update.
        token, is_retry = self._authenticate(request.token, facts.hostname, key_hash)
        cluster = coordinator.records.require_cluster()
        known = self._known(facts)
        if known is not None and not is_retry:
            claims.check_replacement(token, known)
        if known is not None and (known.leaving or known.stage == "absent"):
            raise Refused(
                f"cannot enrol {known.name}: it is being removed from the cluster",
                f"finish the removal with `kfctl node remove {known.name} --force --no-drain`, then join again",
            )
        certificate = coordinator.pki.fleet_ca.sign(request.csr, facts.hostname, (identity.AGENTS,))
        with coordinator.publisher.transaction():
            if known is not None and is_retry:
                host = known  # a retry repeats the response, and changes nothing that the first call recorded
            else:
                coordinator.tokens.consume(token)
                host = self._record(facts, token, cluster, known, key_hash, tuple(request.ignored_checks))
                check_families(cluster.cluster, host)
                claims.check_addresses(cluster, host, coordinator.records)
            host = msgspec.structs.replace(host, certificate_not_after=identity.not_after(certificate))
            replace_failed = request.bare and not is_retry and self._must_rejoin(cluster, host)
            if replace_failed:
                host = msgspec.structs.replace(host, stage="enrolled", joined=False, etcd=None, adopted=False)
            if host.role == CONTROL_PLANE and (replace_failed or known is None):
                host = self._at_running_version(cluster, host)
            coordinator.records.put_host(host)
            if is_retry:
                operation = self._same_operation(host, tuple(request.ignored_checks))
            else:
                operation = self._operation(cluster, host, replace_failed=replace_failed)
        if not is_retry:
            self._record_event(host, known)
        return wire.EnrolResponse(
            certificate=certificate,
            ca=coordinator.pki.fleet_bundle,
            fleet_address=coordinator.fleet_address,
            operation_id=operation,
            member=host.joined and not operation,
        )

    def _known(self, facts: Facts) -> HostRecord | None:
        return check_unique(facts, self._coordinator.records.similar_hosts(facts.hostname, facts.address, facts))

    def _authenticate(self, token: str, name: str, key_hash: str) -> tuple[TokenRecord, bool]:
        """Return the token's record, and whether the call is a retry. Raises Refused or InvalidInput.

        A caller with the valid key of an enrolled host missed the first response, so its used token is accepted again.
        """
        before = self._coordinator.records.host(name)
        valid = before is not None and before.identity(self._coordinator.clock()) == "valid"
        is_retry = valid and before is not None and key_hash in before.key_hashes
        record = self._coordinator.tokens.check(token, CALLER.get().address, spent_before=is_retry)
        claims.check_token_name(record, name)
        return record, is_retry

    def _same_operation(self, host: HostRecord, ignored: tuple[str, ...]) -> str:
        """Return the ID of the join that the first call started, or "". A retry never starts an operation."""
        latest = self._coordinator.records.operation_of(host.name)
        if host.joined or latest is None or latest.state.kind != "join":
            return ""
        own_operation.resume_join(self._coordinator.records, self._runner, latest, ignored)
        return latest.state.id

    def _record_event(self, host: HostRecord, known: HostRecord | None) -> None:
        who = f"{host.name} ({host.role}, {host.address})"
        where = f"from {CALLER.get().address}"
        if known is None or (not known.certificate_not_after and known.stage == "enrolled"):
            self._coordinator.events.record(host.name, "HostEnrolled", f"{who} enrolled {where}")
        else:
            message = f"{who} re-enrolled {where} with a new key; its previous client certificate is revoked"
            self._coordinator.events.record(host.name, "HostReadmitted", message, warning=True)

    async def _wait_for_disconnect(self, name: str) -> None:
        """Wait for a host to disconnect. Raises Refused if it does not: a token cannot replace a connected host."""
        changed = self._coordinator.changed
        sessions = self._coordinator.sessions

        async def gone() -> None:
            while sessions.session(name).connections > 0:
                await changed.wait(changed.count)

        try:
            await within(DISCONNECT_TIMEOUT_S, gone())
        except TimeoutError as error:
            raise Refused(
                f"cannot enrol {name}: a host with that name is still connected",
                f"if this host is a clone of {name}, change its hostname and machine-id; if the key of {name} is "
                f"compromised, run `kfctl node revoke {name}` first",
            ) from error

    def _at_running_version(self, cluster: ClusterRecord, host: HostRecord) -> HostRecord:
        """Return a new control-plane host with the version of an unfinished upgrade, if all the others run it."""
        coordinator = self._coordinator
        upgrade = cluster.upgrade
        others = [plane.name for plane in coordinator.hosts.control_planes() if plane.name != host.name]
        alive = [name for name in others if not coordinator.sessions.is_overdue(name)]
        if (
            upgrade
            and not upgrade.done
            and {coordinator.hosts.has_version(name, upgrade.new) for name in alive} == {True}
        ):
            return msgspec.structs.replace(host, version=upgrade.new, node_upgrade=None, attempt=None)
        return host

    def _must_rejoin(self, cluster: ClusterRecord, host: HostRecord) -> bool:
        """Return whether a host with no cluster state must rejoin. Raises Refused if it had the only etcd data."""
        if not reaches(host, "prepared") or (not cluster.bootstrapped and cluster.entry(host.name) is not None):
            return False
        others = [plane for plane in self._coordinator.hosts.control_planes("etcd") if plane.name != host.name]
        message = f"{host.name} has lost its cluster state and will rejoin"
        if host.etcd is not None and not others:
            feature.check(self._coordinator, hooks.LostEtcd(host.name))
            message += " after you run `kfctl restore --snapshot SNAPSHOT`"
        self._coordinator.events.record(host.name, "HostLost", message, warning=True)
        return True

    def _record(
        self,
        facts: Facts,
        token: TokenRecord,
        cluster: ClusterRecord,
        known: HostRecord | None,
        key_hash: str,
        ignored: tuple[str, ...],
    ) -> HostRecord:
        entry = cluster.entry(facts.hostname)
        if entry is not None and entry.role != token.role:
            raise Refused(
                f"{facts.hostname} has the role {entry.role} in cluster.yaml, but this token is for a {token.role}",
                f"run `kfctl token create --role {entry.role}`",
            )
        if known is not None:
            if known.role != token.role:
                raise Refused(
                    f"{known.name} is already enrolled as a {known.role}, but this token is for a {token.role}",
                    f"run `kfctl node readmit {known.name}`, or run `kfctl node remove {known.name} --no-drain` first",
                )
            return msgspec.structs.replace(
                known,
                facts=facts,
                key_hashes=(key_hash,),
                replaced_keys=(),
                contested="",
                observed_generation=0,
                ignored_checks=ignored or known.ignored_checks,
            )
        claims.check_labels(cluster, token, facts.hostname)
        claims.check_passwords(cluster, token, facts.hostname, self._coordinator.records)
        index = free_pod_index(self._coordinator.records.hosts())
        pod_cidrs(cluster.cluster, index)
        declared = cluster.labels_and_taints_of(facts.hostname)
        return HostRecord(
            name=facts.hostname,
            role=token.role,
            address=(entry.address if entry and entry.address else facts.address),
            facts=facts,
            pod_index=index,
            key_hashes=(key_hash,),
            labels={**token.labels, **declared.labels},
            taints=tuple({(each.key, each.effect): each for each in (*token.taints, *declared.taints)}.values()),
            untainted=declared.untainted,
            run_modes=entry.run_modes if entry else {},
            kubelet=entry.own_kubelet if entry else HostKubelet(),
            bmc=entry.bmc if entry else None,
            key_step=cluster.rotation.done if cluster.rotation else "",
            overrides=cluster.overrides,
            ignored_checks=ignored,
            enrolled=self._coordinator.clock(),
        )

    def _operation(self, cluster: ClusterRecord, host: HostRecord, *, replace_failed: bool) -> str:
        """Start or resume the host's join operation and return its ID; "" if the host does not need one."""
        if replace_failed:
            return self._runner.begin(
                "join", JoinArguments(host.name), replace_failed=True, requested_by=f"host/{host.name}"
            ).id
        if host.joined or (not cluster.bootstrapped and cluster.entry(host.name) is not None):
            return ""
        latest = self._coordinator.records.operation_of(host.name)
        if latest is not None and latest.state.kind == "restore" and not self._coordinator.hosts.control_planes("node"):
            return ""  # the restore sets the host up
        # This resumes an unfinished join, even an aborted one: an operator created the token for this very host.
        return self._runner.begin("join", JoinArguments(host.name), requested_by=f"host/{host.name}").id
