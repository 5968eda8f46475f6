"""The certificate that the coordinator presents on both ports, and the CAs whose clients it accepts."""

from __future__ import annotations

import grpc

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller


class ServerCertificate:
    """Reissued for a new address, and at each step of a rotation of the fleet CA. It lasts as long as that CA."""

    def __init__(self) -> None:
        self._issued_for = "", ""
        self._current = b"", b"", b""

    def refresh(self, coordinator: Coordinator) -> None:
        """Issue the certificate, unless it is current."""
        trusted, address = coordinator.pki.fleet_bundle, coordinator.records.settings().address
        if (trusted, address) != self._issued_for:
            key, chain = coordinator.pki.server(address)
            self._issued_for, self._current = (trusted, address), (key.encode(), chain.encode(), trusted.encode())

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


class Reissuer(Controller):
    name = "server-certificate"
    interval_s = 0.0
    essential = True

    async def check(self) -> None:
        self._seen = self._coordinator.changed.count
        self._coordinator.memory(ServerCertificate).refresh(self._coordinator)

    async def idle(self) -> None:
        await self._coordinator.changed.wait(self._seen)
