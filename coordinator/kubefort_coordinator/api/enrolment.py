"""Enrolment: a token for an identity."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.cluster import Cluster
from kubefort.model.operation import JoinArguments
from kubefort.model.status import Facts
from kubefort.pki import identity
from kubefort.pki.ca import load_csr
from kubefort.system.retry import within
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceServicer

from kubefort_coordinator.api.authorization import CALLER
from kubefort_coordinator.cluster.preflight import check_clock
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import free_pod_index, pod_cidrs, reaches, second_address
from kubefort_coordinator.engine.runner import Runner
from kubefort_coordinator.state.records import ClusterRecord, HostRecord, TokenRecord

GONE_S = 35.0
"""How long a host that stopped its agent, or lost its power, may still look connected: longer than keepalive takes."""


def check_unique(facts: Facts, hosts: list[HostRecord]) -> HostRecord | None:
    """The record of this very host where it enrolled before; raises Refused where another one is like it."""
    for other in hosts:
        same = other.name == facts.hostname, bool(facts.machine_id) and other.facts.machine_id == facts.machine_id
        if all(same):
            return other
        if same[0]:
            raise Refused(
                f"there is another host named {facts.hostname} (its machine-id is not this one's)",
                f"give this host another name, or remove the other one with `kfctl reset {other.name}`",
            )
        if same[1]:
            raise Refused(
                f"this host has the machine-id of {other.name}",
                "make a new one: `rm /etc/machine-id /var/lib/dbus/machine-id; systemd-machine-id-setup`, then reboot",
            )
        if other.address == facts.address:
            raise Refused(f"{other.name} has the address {facts.address} already", "give this host another address")
    return None


def check_families(cluster: Cluster, host: HostRecord) -> None:
    """Raises Refused where pods have IPv4 and IPv6 addresses, and the host has only one of both."""
    if second_address(cluster, host) is None:
        missing = "IPv4" if ":" in host.address else "IPv6"
        raise Refused(
            f"pods have IPv4 and IPv6 addresses, and {host.name} has no {missing} address by which others reach them",
            "give it one in the network that its other address is in: `ip address add ADDRESS/PREFIX dev INTERFACE`",
        )


class Enrolment(EnrolmentServiceServicer):
    """Served without client certificates."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner

    async def Enrol(self, request: wire.EnrolRequest, context: Any) -> wire.EnrolResponse:
        coordinator = self._coordinator
        facts = document.decode(request.facts, Facts, "the host's facts")
        # Whoever shows the key of the host that enrolled with it lost our answer: his token is good once more.
        before = coordinator.records.host(facts.hostname)
        pin = identity.public_key_hash(load_csr(request.csr))
        again = before is not None and pin in before.key_hashes
        check_token = partial(coordinator.tokens.check, request.token, CALLER.get().address, spent_before=again)
        check_token()
        check_clock(facts.hostname, request.time, coordinator.clock())
        check_host_name(facts.hostname)
        coordinator.records.require_cluster()
        if check_unique(facts, coordinator.records.hosts()) is not None and not again:
            await self._until_gone(facts.hostname)
        # Nothing is awaited from here on: what is found now stays so.
        token, cluster = check_token(), coordinator.records.require_cluster()
        known = check_unique(facts, coordinator.records.hosts())
        certificate = coordinator.pki.fleet_ca.sign(request.csr, facts.hostname, (identity.AGENTS,))
        with coordinator.publisher.transaction():
            if not again:
                coordinator.tokens.consume(token)
            host = self._record(facts, token, cluster, known, pin, tuple(request.ignored_checks))
            host = msgspec.structs.replace(host, certificate_not_after=identity.not_after(certificate))
            check_families(cluster.cluster, host)
            replace_failed = request.bare and not again and self._lost(cluster, host)
            if replace_failed:
                host = msgspec.structs.replace(host, stage="enrolled", joined=False, etcd=None, adopted=False)
            coordinator.records.put_host(host)
            operation = self._operation(cluster, host, replace_failed=replace_failed)
        self._tell(host, known, again=again)
        return wire.EnrolResponse(
            certificate=certificate,
            ca=coordinator.pki.fleet_ca.certificate,
            fleet_address=coordinator.fleet_address,
            operation_id=operation,
            member=host.joined and not operation,
        )

    def _tell(self, host: HostRecord, known: HostRecord | None, *, again: bool) -> None:
        who, where = f"{host.name} ({host.role}, {host.address})", f"from {CALLER.get().address}"
        if known is None or again:
            self._coordinator.events.record(host.name, "HostEnrolled", f"{who} enrolled {where}")
        else:
            message = f"{who} was admitted again {where}: its key is a new one, the one before is worthless"
            self._coordinator.events.record(host.name, "HostReadmitted", message, warning=True)

    async def _until_gone(self, name: str) -> None:
        """Raises Refused where a host stays connected: a token does not take the place of one that is there."""
        changed, sessions = self._coordinator.changed, self._coordinator.sessions

        async def gone() -> None:
            while sessions.session(name).connections > 0:
                await changed.wait(changed.count)

        try:
            await within(GONE_S, gone())
        except TimeoutError as error:
            raise Refused(
                f"{name} is connected with the identity it has, and a token does not replace that",
                f"if this is a copy of {name}, give it another name and machine-id; if the key of {name} is in strange "
                f"hands, make it worthless first: `kfctl node revoke {name}`",
            ) from error

    def _lost(self, cluster: ClusterRecord, host: HostRecord) -> bool:
        """Whether a host that has nothing of the cluster any more had something; raises Refused where that was all."""
        if not reaches(host, "prepared") or (not cluster.bootstrapped and cluster.entry(host.name) is not None):
            return False
        others = [each for each in self._coordinator.hosts.control_planes("etcd") if each.name != host.name]
        message = f"{host.name} was a member and has nothing of the cluster any more: it joins anew"
        if host.etcd is not None and not others:
            if not any(each.verified for each in self._coordinator.records.snapshots()):
                raise Refused(
                    f"{host.name} had the only etcd member, and its data are gone: so is the cluster",
                    f"forget it with `kfctl reset {host.name} --force`, then make another one with `kfctl init`",
                )
            message += ", when `kfctl etcd restore SNAPSHOT` has brought back etcd's data"
        self._coordinator.events.record(host.name, "HostLost", message, warning=True)
        return True

    def _record(
        self,
        facts: Facts,
        token: TokenRecord,
        cluster: ClusterRecord,
        known: HostRecord | None,
        pin: str,
        ignored: tuple[str, ...],
    ) -> HostRecord:
        entry = cluster.entry(facts.hostname)
        if entry is not None and entry.role != token.role:
            raise Refused(
                f"{facts.hostname} is a {entry.role} in cluster.yaml, and this token is for a {token.role}",
                f"make one with `kfctl token create --role {entry.role}`",
            )
        if known is not None:
            if known.role != token.role:
                raise Refused(
                    f"{known.name} is a {known.role} already, and this token is for a {token.role}",
                    f"make one with `kfctl token create --role {known.role}`, or `kfctl reset {known.name}` first",
                )
            return msgspec.structs.replace(
                known,
                facts=facts,
                key_hashes=(pin,),
                observed_generation=0,
                ignored_checks=ignored or known.ignored_checks,
            )
        index = free_pod_index(self._coordinator.records.hosts())
        pod_cidrs(cluster.cluster, index)
        marks = cluster.labels_and_taints_of(facts.hostname)
        return HostRecord(
            name=facts.hostname,
            role=token.role,
            address=(entry.address if entry and entry.address else facts.address),
            facts=facts,
            pod_index=index,
            key_hashes=(pin,),
            labels=marks.labels,
            taints=marks.taints,
            run_modes=entry.run_modes if entry else {},
            key_step=cluster.rotation.done if cluster.rotation else "",
            overrides=cluster.overrides,
            ignored_checks=ignored,
            enrolled=self._coordinator.clock(),
        )

    def _operation(self, cluster: ClusterRecord, host: HostRecord, *, replace_failed: bool) -> str:
        """The id of the operation that makes the host a member, begun where there is none yet, or `anew`."""
        if replace_failed:
            return self._runner.begin(
                "join", JoinArguments(host.name), replace_failed=True, requested_by=f"host/{host.name}"
            ).id
        if host.joined or (not cluster.bootstrapped and cluster.entry(host.name) is not None):
            return ""
        latest = self._coordinator.records.operation_of(host.name)
        if latest is not None and latest.state.kind == "join" and latest.state.status in ("failed", "aborted"):
            return self._runner.resume(latest.state.id).id
        return self._runner.begin("join", JoinArguments(host.name), requested_by=f"host/{host.name}").id
