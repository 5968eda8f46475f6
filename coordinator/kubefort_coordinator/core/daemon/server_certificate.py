"""The certificate that the coordinator presents on both ports, and the CAs whose clients it accepts."""

from __future__ import annotations

import grpc

from kubefort_coordinator.core.context import Coordinator


class ServerCertificate:
    """Reissued for a new address, and at each step of a rotation of the fleet CA. It lasts as long as that CA."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._issued_for = self._wanted()
        self._current = self._issue()

    def _wanted(self) -> tuple[str, str]:
        return self._coordinator.pki.fleet_bundle, self._coordinator.records.settings().address

    def _issue(self) -> tuple[bytes, bytes, bytes]:
        pki = self._coordinator.pki
        key, chain = pki.server(self._coordinator.records.settings().address)
        return key.encode(), chain.encode(), pki.fleet_bundle.encode()

    async def run(self) -> None:
        """Keep the certificate current until cancelled."""
        changed = self._coordinator.changed
        while True:
            seen = changed.count
            if (wanted := self._wanted()) != self._issued_for:
                self._issued_for, self._current = wanted, self._issue()
            await changed.wait(seen)

    def credentials(self, *, mutual: bool) -> grpc.ServerCredentials:
        """Return the credentials for one port. With `mutual`, clients must present a certificate."""
        last = self._current

        def configuration() -> grpc.ServerCertificateConfiguration:
            key, chain, trusted = last
            return grpc.ssl_server_certificate_configuration([(key, chain)], trusted)

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """gRPC calls this on its own thread for every handshake, so it must not use the store."""
            nonlocal last
            if last is self._current:
                return None
            last = self._current
            return configuration()

        return grpc.dynamic_ssl_server_credentials(configuration(), fetch, mutual)  # type: ignore[arg-type]
