"""Generate keys and CSRs and inspect certificates, in a child process (pki_child)."""

import hashlib
from typing import Any

import msgspec
from kubefort.kubeadm.certificates import Certificate

from kubefort_agent.system.child_process import Child

SPREAD = 0.05
"""Renewals of certificates of the same age are spread over this fraction of their lifetime (18 days of a year),
because a renewal restarts some components."""


def renewal_share(certificate: Certificate, pem: bytes) -> float:
    """Return the remaining fraction of the lifetime at which to renew. kubelet renews its own first, at 10 to 30%."""
    if certificate.name == "kubelet":
        return 0.05
    # A number from 0 to 1 that looks random, but is always the same for one certificate.
    jitter = int.from_bytes(hashlib.sha256(pem).digest()[:4], "big") / 2**32
    return 1 / 3 + SPREAD * jitter


class PkiClient:
    """A client of the PKI child process. Concurrent requests are batched."""

    def __init__(self) -> None:
        self._child = Child("kubefort_agent.system.pki_child")

    async def faults(
        self, pem: bytes, key: bytes, ca: bytes, wanted: Certificate, share: float | None = None
    ) -> tuple[str, ...]:
        """Return a certificate's problems: unreadable, key mismatch, wrong issuer, wrong names or due for renewal.

        Args:
            share: The fraction of the lifetime that must remain. Defaults to `renewal_share`.
        """
        problems = await self._ask(
            "faults",
            wanted,
            pem=pem.decode(errors="replace"),
            key=key.decode(errors="replace"),
            ca=ca.decode(errors="replace"),
            share=renewal_share(wanted, pem) if share is None else share,
        )
        return tuple(problems)

    async def key_and_request(self, wanted: Certificate, algorithm: str) -> tuple[bytes, str]:
        """Return a new key (PEM, traditional format) and a CSR (PEM) for it."""
        key, request = await self._ask("request", wanted, algorithm=algorithm)
        return key.encode(), request

    async def sign(self, request: str, ca: bytes, key: bytes, wanted: Certificate) -> str:
        """Sign a CSR (PEM) with a CA key that is on this host, and return the certificate (PEM)."""
        return str(await self._ask("sign", wanted, request=request, ca=ca.decode(), key=key.decode()))

    async def describe(self, pem: bytes) -> tuple[str, str, float, float]:
        """Return the issuer's common name and key ID prefix, and not_before and not_after as Unix times."""
        issuer, key_id, not_before, not_after = await self._child.ask(
            {"do": "describe", "pem": pem.decode(errors="replace")}
        )
        return issuer, key_id, not_before, not_after

    async def issued_names(self, pem: str, ca: str) -> list[str] | None:
        """Return a certificate's DNS names and IP addresses, or None unless `ca` has signed it."""
        names: list[str] | None = await self._child.ask({"do": "names", "pem": pem, "ca": ca})
        return names

    async def _ask(self, action: str, wanted: Certificate, **fields: object) -> Any:
        return await self._child.ask({"do": action, "wanted": msgspec.to_builtins(wanted, enc_hook=str), **fields})
