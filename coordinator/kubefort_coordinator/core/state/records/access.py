"""Read and write typed records in the store."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kubefort.errors import KubefortError, Refused
from kubefort.model.document import Document, decode, encode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Event, Facts
from kubefort.model.network.service_addresses import ServiceAddress

from kubefort_coordinator.core.state.records.documents import (
    ClusterRecord,
    CoordinatorSettings,
    CSRRecord,
    FleetCARecord,
    HostRecord,
    OperationRecord,
    OperatorRecord,
    RoutesRecord,
    ServicesRecord,
    TokenRecord,
)
from kubefort_coordinator.core.state.records.host_index import HostIndex, identifiers
from kubefort_coordinator.core.state.records.operations import Operations
from kubefort_coordinator.core.state.records.specs import Specs
from kubefort_coordinator.core.state.store import Store

FEATURE = "feature"
"""The kind under which the store has the records of all features. See Table."""


_CACHED_KINDS = ("cluster", "host", "services")


@dataclass(frozen=True)
class _DecodedRecord[D: Document]:
    """A record and the stored bytes that it was decoded from. It is current while the store has the same bytes."""

    body: bytes
    record: D


class Records:
    """Typed access to the store. Calls `on_change` and all `watchers` with the kind and name after every change.

    A write that changes nothing is skipped, because every change re-runs the waiting phases. Hosts and specs are
    read from the store only once, so nothing else may write them while this object is in use.

    Attributes:
        rollbacks: Increases when a change to the cluster, a host or a spec is rolled back. What was derived from these
            records is then outdated.
    """

    def __init__(self, store: Store, on_change: Callable[[str, str], None] = lambda kind, name: None) -> None:
        self.store = store
        self.on_change = on_change
        self.watchers: list[Callable[[str, str], None]] = []
        self.rollbacks = 0
        self._cached_writes = 0  # counts the writes to records that are cached in memory
        self._host_index: HostIndex | None = None
        self._decoded_specs: Specs | None = None
        self._cluster: _DecodedRecord[ClusterRecord] | None = None
        self._fleet_ca = _DecodedRecord(b"{}", FleetCARecord())
        self._services = _DecodedRecord(b"{}", ServicesRecord())
        self._operations = Operations(store)
        self._depth = 0

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all enclosed writes or none. Transactions nest."""
        self._depth += 1
        cached_writes_before = self._cached_writes
        try:
            with self.store.transaction():
                yield
            if self._depth == 1:
                self._operations.committed()
        except BaseException:
            if self._cached_writes != cached_writes_before:
                # The caches hold changes that the store discards. The next read loads them again.
                self._host_index = None
                self._decoded_specs = None
                self.rollbacks += 1
            if self._depth == 1:
                self._operations.rolled_back()
            raise
        finally:
            self._depth -= 1

    def get[D: Document](self, kind: str, name: str, type_: type[D]) -> D | None:
        """Return any record. Like `put` and `delete`, this is for the methods below and for a Table."""
        body = self.store.get(kind, name)
        return None if body is None else decode(body, type_, f"record {kind}/{name}")

    def put(self, kind: str, name: str, document: Document) -> None:
        body = encode(document)
        if self.store.get(kind, name) == body:
            return
        # NaN and infinity are encoded as null. Decoding raises for them, so no unreadable record is stored.
        if b"null" in body:
            decode(body, type(document), f"cannot store {kind} {name}")
        self.store.put(kind, name, body)
        if isinstance(document, HostRecord):
            self._hosts.put(document)
        self._note_change(kind, name)

    def _note_change(self, kind: str, name: str) -> None:
        if kind in _CACHED_KINDS:
            self._cached_writes += 1
        for notify in (self.on_change, *self.watchers):
            notify(kind, name)

    def _decode_all[D: Document](self, kind: str, type_: type[D]) -> list[D]:
        return [decode(body, type_, f"record {kind}/{name}") for name, body in self.store.items(kind)]

    def delete(self, kind: str, name: str) -> bool:
        existed = self.store.delete(kind, name)
        self._note_change(kind, name)
        return existed

    def read_all(self) -> None:
        """Decode every record but those of the features. Raises InvalidInput for the first that cannot be read."""
        self._decode_all("settings", CoordinatorSettings)
        for read in (self.fleet_ca, self.cluster, self.services, self.routes):
            read()
        for read_list in (self.hosts, self.operators, self.tokens, self.csrs, self.operations):
            read_list()
        self.spec("")  # all specs are decoded together

    def settings(self) -> CoordinatorSettings:
        """Return the coordinator's settings. Raises KubefortError before `setup` has run."""
        settings = self.get("settings", "settings", CoordinatorSettings)
        if settings is None:
            raise KubefortError("the coordinator is not set up", "run `kfctl init` on this host")
        return settings

    def put_settings(self, settings: CoordinatorSettings) -> None:
        self.put("settings", "settings", settings)

    def fleet_ca(self) -> FleetCARecord:
        """Return the state of the fleet CA. The result is cached, because every session reads it constantly."""
        body = self.store.get("fleet-ca", "fleet-ca") or b"{}"
        if self._fleet_ca.body != body:
            self._fleet_ca = _DecodedRecord(body, decode(body, FleetCARecord, "record fleet-ca"))
        return self._fleet_ca.record

    def put_fleet_ca(self, record: FleetCARecord) -> None:
        self.put("fleet-ca", "fleet-ca", record)

    def cluster(self) -> ClusterRecord | None:
        """Return the cluster record, or None before `kfctl init` has run. Cached."""
        body = self.store.get("cluster", "cluster")
        if body is None:
            return None
        if self._cluster is None or self._cluster.body != body:
            self._cluster = _DecodedRecord(body, decode(body, ClusterRecord, "record cluster/cluster"))
        return self._cluster.record

    def require_cluster(self) -> ClusterRecord:
        """Return the cluster record. Raises Refused before `kfctl init` has run."""
        record = self.cluster()
        if record is None:
            raise Refused("there is no cluster yet", "run `kfctl init` on the coordinator host")
        return record

    def require_bootstrapped_cluster(self) -> ClusterRecord:
        """Return the cluster record. Raises Refused unless the bootstrap has succeeded."""
        record = self.require_cluster()
        if not record.bootstrapped:
            raise Refused(
                "the cluster bootstrap has not completed",
                "check `kfctl operation list`, then re-run `kfctl init` on the first host",
            )
        return record

    def require_stacked_etcd(self) -> ClusterRecord:
        """Return the record of a bootstrapped cluster. Raises Refused if it uses an external etcd."""
        record = self.require_bootstrapped_cluster()
        if record.cluster.external_etcd:
            raise Refused("this cluster uses an external etcd, which Kubefort does not manage", "use etcdctl instead")
        return record

    def is_unconfirmed(self) -> bool:
        """Return whether the state is from a backup, and still waits for an operator to confirm it."""
        record = self.cluster()
        return record is not None and record.unconfirmed

    def are_operators_unconfirmed(self) -> bool:
        """Return whether the operators are from a backup. This outlasts `is_unconfirmed` if the cluster is restored."""
        record = self.cluster()
        return record is not None and record.operators_unconfirmed

    def require_confirmed(self) -> None:
        """Raise Refused if `is_unconfirmed`."""
        if self.is_unconfirmed():
            raise Refused(
                "the restored coordinator state has not been confirmed, and may lack keys that the hosts use",
                "confirm it first, with `kfctl restore`",
            )

    def put_cluster(self, record: ClusterRecord) -> None:
        self.put("cluster", "cluster", record)

    def delete_cluster(self) -> None:
        """Delete the cluster record, and those of its CSRs and of all features."""
        with self.transaction():
            for name, _ in list(self.store.items(FEATURE)):
                self.delete(FEATURE, name)
            self.delete_csrs("")
            self.delete_services()
            self.delete("cluster", "cluster")

    def services(self) -> ServicesRecord | None:
        """Return the Service addresses, or None if there is no pool and nothing is left to clean up. Cached."""
        body = self.store.get("services", "services")
        if body is None:
            return None
        if self._services.body != body:
            self._services = _DecodedRecord(body, decode(body, ServicesRecord, "record services"))
        return self._services.record

    def service_addresses(self) -> tuple[ServiceAddress, ...]:
        return (self.services() or ServicesRecord()).addresses

    def put_services(self, record: ServicesRecord) -> None:
        self.put("services", "services", record)

    def delete_services(self) -> None:
        self.delete("services", "services")

    @property
    def _hosts(self) -> HostIndex:
        if self._host_index is None:
            self._host_index = HostIndex(self._decode_all("host", HostRecord))
        return self._host_index

    def hosts(self) -> list[HostRecord]:
        """Return all hosts in enrolment order."""
        return list(self._hosts.all.values())

    def control_plane_hosts(self) -> list[HostRecord]:
        """Return the hosts with the control-plane role, at any stage, in enrolment order."""
        return list(self._hosts.control_planes.values())

    def similar_hosts(self, name: str, address: str, facts: Facts) -> list[HostRecord]:
        """Return the host with this name, then those that share an address, the machine ID or the product UUID."""
        similar = []
        if same_name := self.host(name):
            similar.append(same_name)
        for host in self._hosts.sharing(identifiers(address, facts)):
            if host.name != name:
                similar.append(host)
        return similar

    def host(self, name: str) -> HostRecord | None:
        return self._hosts.all.get(name)

    def require_host(self, name: str) -> HostRecord:
        """Return a host record. Raises Refused for an unknown host."""
        record = self.host(name)
        if record is None:
            raise Refused(f"there is no host {name}", "run `kfctl nodes` to list the hosts")
        return record

    def put_host(self, record: HostRecord) -> None:
        self.put("host", record.name, record)

    def delete_host(self, name: str) -> None:
        """Delete a host's record, its spec and its CSRs."""
        with self.transaction():
            self._cached_writes += 1
            self._hosts.delete(name)
            self.delete("host", name)
            self._specs.delete(name)
            self._note_change("spec", name)
            self.delete_csrs(name)

    @property
    def _specs(self) -> Specs:
        if self._decoded_specs is None:
            self._decoded_specs = Specs(self.store)
        return self._decoded_specs

    def spec(self, host: str) -> NodeSpec | None:
        """Return the spec that was last published for a host, or None."""
        return self._specs.get(host)

    def put_spec(self, spec: NodeSpec) -> None:
        if spec != self.spec(spec.node.name):
            with self.transaction():
                self._cached_writes += 1
                self._specs.put(spec)
            self._note_change("spec", spec.node.name)

    def routes(self) -> RoutesRecord:
        return self.get("routes", "routes", RoutesRecord) or RoutesRecord()

    def put_routes(self, record: RoutesRecord) -> None:
        self.put("routes", "routes", record)

    def operator(self, name: str) -> OperatorRecord | None:
        return self.get("operator", name, OperatorRecord)

    def operators(self) -> list[OperatorRecord]:
        return self._decode_all("operator", OperatorRecord)

    def delete_operator(self, name: str) -> bool:
        return self.delete("operator", name)

    def put_operator(self, record: OperatorRecord) -> None:
        self.put("operator", record.name, record)

    def tokens(self) -> list[TokenRecord]:
        return self._decode_all("token", TokenRecord)

    def token(self, id: str) -> TokenRecord | None:
        return self.get("token", id, TokenRecord)

    def put_token(self, record: TokenRecord) -> None:
        self.put("token", record.id, record)

    def delete_token(self, id: str) -> bool:
        return self.delete("token", id)

    def operations(self) -> list[OperationRecord]:
        """Return all operations, in the order in which they were started or last resumed."""
        return self._operations.all()

    def unreadable_operations(self) -> dict[str, str]:
        """Return ID → error for the operations that have succeeded, and that `operations` omits as unreadable."""
        return self._operations.unreadable()

    def running(self) -> list[OperationRecord]:
        """Return the operations that have the status "running", in the order of `operations`."""
        return [operation for operation in self.operations() if operation.state.status == "running"]

    def operation(self, id: str) -> OperationRecord | None:
        return self._operations.get(id)

    def require_operation(self, id: str) -> OperationRecord:
        """Return an operation record. Raises Refused for an unknown ID."""
        record = self.operation(id)
        if record is None:
            raise Refused(f"there is no operation {id}", "run `kfctl operation list` to list the operations")
        return record

    def put_operation(self, record: OperationRecord) -> None:
        with self.transaction():
            changed = self._operations.put(record)
        if changed:
            self._note_change("operation", record.state.id)

    def delete_operation(self, id: str) -> bool:
        with self.transaction():
            existed = self._operations.delete(id)
        self._note_change("operation", id)
        return existed

    def csrs(self) -> list[CSRRecord]:
        return self._decode_all("request", CSRRecord)

    def csr(self, name: str) -> CSRRecord | None:
        return self.get("request", name, CSRRecord)

    def put_csr(self, record: CSRRecord) -> None:
        self.put("request", record.request.name, record)

    def delete_csrs(self, host: str) -> None:
        """Delete the CSRs of a host. Those of the coordinator itself are stored with the host ""."""
        for record in self.csrs():
            if record.host == host:
                self.delete("request", record.request.name)

    def operation_of(self, host: str) -> OperationRecord | None:
        """Return the newest operation that changes a host, or None."""
        return next((record for record in reversed(self.operations()) if host in record.hosts), None)

    def add_event(self, event: Event) -> None:
        """Store an event, and count it against the quota of its owner."""
        if event.source == "agent":
            owner = event.host
        else:
            # A host can cause some events of the coordinator. With a quota for each reason, those displace no others.
            owner = f"{event.host}/{event.reason}"
        self.store.add_event(encode(event), owner)
        self.on_change("event", "")

    def events(self, after: int = 0) -> list[tuple[int, Event]]:
        """Return (number, event) for each event whose number is greater than `after`."""
        return [(number, decode(body, Event, f"event {number}")) for number, body in self.store.events(after)]
