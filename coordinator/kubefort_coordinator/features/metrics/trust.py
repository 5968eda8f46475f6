"""The TLS settings and the access check of the metrics port. A follower uses its copy of the state for both."""

import contextlib
import os
import ssl
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts.coordinators import STATUS_PATH, ReplicaStatus
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.pki import identity
from kubefort.system import file_status, files, paths

from kubefort_coordinator.core.api.authorization import Caller, check_key, require_role
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.replication import replica_status
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection

RECHECK_S = 1.0
"""A follower looks for a new fleet CA at most this often, because anyone who connects can make it look."""


class Trust:
    """Decides who may use the metrics port. All methods raise KubefortError without a usable copy of the state."""

    def __init__(self, election: LeaderElection) -> None:
        self._election = election
        self._context: ssl.SSLContext | None = None
        self._issued_for: str | None = None  # the fleet CA bundle of `_context`
        self._checked_at = 0.0

    def context(self) -> ssl.SSLContext:
        """Return the TLS settings for a new connection: a current server certificate, and the current fleet CAs."""
        is_follower = self._election.serving is None
        if self._context is not None and is_follower and time.monotonic() - self._checked_at < RECHECK_S:
            return self._context
        with self._open_state() as (records, pki):
            ca_bundle = pki.fleet_bundle
            if self._context is None or ca_bundle != self._issued_for:
                address = self._election.own_address() or records.settings().address
                self._context = _new_tls_context(pki, address)
                self._issued_for = ca_bundle
        self._checked_at = time.monotonic()
        return self._context

    def authorize(self, certificate: bytes, address: str, path: bytes) -> Caller:
        """Return who presented a verified DER certificate. Raises Refused unless that caller may read `path`.

        Operators may read everything, and control-plane hosts the status of this replica.
        """
        presented = identity.load_certificate(certificate)
        organization, name = identity.subject_names(presented)
        caller = Caller(organization, name, address, identity.public_key_hash(presented))
        host_asks_for_status = caller.is_host and path == STATUS_PATH
        if not caller.is_operator and not host_asks_for_status:
            raise Refused(f"{caller.name} is not an operator", "run `kfctl metrics setup` to get a certificate")
        with self._open_state() as (records, _):
            check_key(caller, records)
            if caller.is_operator:
                require_role(caller, "viewer", "reading metrics", records)
            elif records.require_host(caller.name).role != CONTROL_PLANE:
                raise Refused(f"{caller.name} is not a control-plane host")
        return caller

    def status(self) -> ReplicaStatus:
        """Return what this coordinator tells a host that has found no leader."""
        sees_leader = self._election.serving is not None or self._election.sees_leader
        with self._open_state() as (records, _):
            return replica_status.describe(
                records, self._election.directory, sees_leader=sees_leader, own_address=self._election.own_address()
            )

    @contextlib.contextmanager
    def _open_state(self) -> Iterator[tuple[Records, Pki]]:
        """Yield the leader's state, or a follower's copy of it. Raises Unavailable if there is neither.

        Do not await in the block: the election can close or rename the database.
        """
        if (serving := self._election.serving) is not None:
            yield serving.records, serving.pki
            return
        directory = self._election.directory
        no_copy = Unavailable("the coordinator is starting, or has no copy of the state yet")
        has_replica = file_status.exists(directory / paths.REPLICA.name)
        is_standalone = file_status.exists(directory / paths.DATABASE.name)
        if not has_replica or is_standalone:
            raise no_copy
        with contextlib.closing(SqliteStore(directory / paths.REPLICA.name)) as store:
            records = opening.read_only(store)
            if records.cluster() is None:  # an empty copy must not reject the hosts that it does not know
                raise no_copy
            yield records, Pki(directory, records.fleet_ca)


def _new_tls_context(pki: Pki, address: str) -> ssl.SSLContext:
    """Return server TLS settings with a new certificate for `address`, which require a client of the fleet CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0  # a resumed session would skip the check of the certificate's expiry
    context.load_verify_locations(cadata=pki.fleet_bundle)
    # A key of its own, because a follower must not create the files that the leader replicates.
    with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:
        pem_file = Path(directory, "tls.pem")  # the ssl module can load a key only from a file
        pems = pki.server(address, identity.new_key())
        files.write(pem_file, "".join(pems), 0o600)
        context.load_cert_chain(pem_file)
    return context
