"""Select the CAs and secrets that are in use, and issue the coordinator's own client certificates."""

import dataclasses
import datetime
from collections.abc import Callable
from typing import NamedTuple

from kubefort.kubeadm.certificates import Certificate
from kubefort.kubeadm.certificates import CertificateAuthority as CAName
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority, csr_for

from kubefort_coordinator.core.desired import key_versions
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.access import Records

COMMON_NAME = "kubefort-coordinator"
DAY_S = 86400


class ClientPems(NamedTuple):
    """What the coordinator needs to connect to an API server or to etcd."""

    ca: bytes
    certificate: bytes
    key: bytes

    @classmethod
    def of(cls, ca: CertificateAuthority, certificate: str, key: str) -> ClientPems:
        return cls(ca.certificate.encode(), certificate.encode(), key.encode())


class _IssuedClient(NamedTuple):
    """A client certificate that the coordinator issued to itself. `day` counts the days since 1970."""

    day: int
    pems: ClientPems


class VersionedCredentials:
    """Read the keystore by key version. During a key rotation, the versions in use differ from host to host."""

    def __init__(self, records: Records, pki: Pki, clock: Callable[[], float]) -> None:
        self._records = records
        self._pki = pki
        self._clock = clock
        self._issued: dict[CAName, _IssuedClient] = {}

    def secret(self, name: str, host: str) -> bytes:
        """Return the content of a cluster secret, with the key versions that `host` uses."""
        key = key_versions.KEY_OF.get(name)
        if key is None:
            return self._pki.secret(name)
        versions = key_versions.versions(self._records.require_cluster(), key, self._records.require_host(host))
        return self._pki.secret(name, versions)

    def ca(self, name: CAName, host: str | None = None) -> CertificateAuthority:
        """Return a cluster CA as `host` uses it or, without `host`, as a client of all hosts needs it."""
        record = self._records.require_cluster()
        versions = key_versions.versions(record, name, self._records.require_host(host) if host else None)
        return self._pki.cluster_ca(name, versions)

    def temporary_admin(self, lifetime: datetime.timedelta) -> ClientPems:
        """Return `client_tls` with a new key, for a subprocess. With an external CA, the key is the usual one."""
        ca = self.ca("kubernetes")
        if not ca.key:
            return self.client_tls("kubernetes", "system:masters")
        key = identity.new_key()
        certificate = ca.sign(identity.new_csr(key, COMMON_NAME), COMMON_NAME, ("system:masters",), lifetime=lifetime)
        return ClientPems.of(ca, certificate, key)

    def client_tls(self, name: CAName, *organizations: str) -> ClientPems:
        """Return the CA certificate, client certificate and key (all PEM) with which the coordinator connects.

        The client certificate is reissued every day and when the CA changes. With an external CA, this records a CSR
        and raises Unavailable until the signed certificate has been imported.
        """
        ca = self.ca(name)
        if not ca.key:  # an external CA
            key = self._pki.client_key(name, self._records.require_cluster().cluster.key_algorithm)
            template = Certificate(f"coordinator-{name}", name, COMMON_NAME, organizations)
            certificate = external_ca.request_certificate(self._records, "", template, csr_for(key, template))
            return ClientPems.of(ca, certificate, key)
        today = int(self._clock() // DAY_S)
        issued = self._issued.get(name)
        if issued is None or issued.day != today or issued.pems.ca != ca.certificate.encode():
            key = identity.new_key()
            signer = dataclasses.replace(ca, from_epoch=True)  # the clock may be set back within the same day
            certificate = signer.sign(identity.new_csr(key, COMMON_NAME), COMMON_NAME, organizations)
            issued = _IssuedClient(today, ClientPems.of(ca, certificate, key))
            self._issued[name] = issued
        return issued.pems
