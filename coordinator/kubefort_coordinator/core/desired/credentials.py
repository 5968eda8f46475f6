"""Select the CAs and secrets that are in use, and issue the coordinator's own client certificates."""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Callable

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


class VersionedCredentials:
    """Read the keystore by key version. During a key rotation, the versions in use differ from host to host."""

    def __init__(self, records: Records, pki: Pki, clock: Callable[[], float]) -> None:
        self._records = records
        self._pki = pki
        self._clock = clock
        # CA name → ((CA certificate, day of issue), (key, certificate))
        self._issued: dict[str, tuple[tuple[str, int], tuple[str, str]]] = {}

    def secret(self, name: str, host: str) -> bytes:
        """Return the content of a cluster secret, with the key versions that `host` uses."""
        key = key_versions.KEY_OF.get(name)
        if key is None:
            return self._pki.secret(name)
        versions = key_versions.versions(self._records.require_cluster(), key, self._records.require_host(host))
        return self._pki.secret(name, versions)

    def ca(self, name: CAName, host: str = "") -> CertificateAuthority:
        """Return a cluster CA as `host` uses it or, without `host`, as a client of all hosts needs it."""
        record = self._records.require_cluster()
        versions = key_versions.versions(record, name, self._records.require_host(host) if host else None)
        return self._pki.cluster_ca(name, versions)

    def temporary_admin(self, lifetime: datetime.timedelta) -> tuple[bytes, bytes, bytes]:
        """Return `client_tls` with a new key, for a subprocess. With an external CA, the key is the usual one."""
        ca = self.ca("kubernetes")
        if not ca.key:
            return self.client_tls("kubernetes", "system:masters")
        key = identity.new_key()
        certificate = ca.sign(identity.new_csr(key, COMMON_NAME), COMMON_NAME, ("system:masters",), lifetime=lifetime)
        return ca.certificate.encode(), certificate.encode(), key.encode()

    def client_tls(self, name: CAName, *organizations: str) -> tuple[bytes, bytes, bytes]:
        """Return the CA certificate, client certificate and key (all PEM) with which the coordinator connects.

        The client certificate is reissued every day and when the CA changes. With an external CA, this records a CSR
        and raises Unavailable until the signed certificate has been imported.
        """
        ca = self.ca(name)
        if not ca.key:
            key = self._pki.client_key(name, self._records.require_cluster().cluster.key_algorithm)
            template = Certificate(f"coordinator-{name}", name, COMMON_NAME, organizations)
            signed = external_ca.request_certificate(self._records, "", template, csr_for(key, template))
            return ca.certificate.encode(), signed.encode(), key.encode()
        current = (ca.certificate, int(self._clock() // DAY_S))
        cached = self._issued.get(name)
        if cached is None or cached[0] != current:
            key = identity.new_key()
            csr = identity.new_csr(key, COMMON_NAME)
            signer = dataclasses.replace(ca, from_epoch=True)  # the clock may be set back within the same day
            cached = self._issued[name] = (current, (key, signer.sign(csr, COMMON_NAME, organizations)))
        key, certificate = cached[1]
        return ca.certificate.encode(), certificate.encode(), key.encode()
