"""TLS contexts for HTTPS clients."""

import os
import socket
import ssl
from pathlib import Path

lazy from kubefort.system import syscalls


def client_context(ca: Path | str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers as curl and Go do, against a CA file, CAs in PEM, or the host's CAs.

    Python otherwise rejects certificates that lack certain extensions, as those of kubeadm and of many companies
    do. Raises OSError if `ca` cannot be loaded.
    """
    context = ssl.create_default_context(cadata=ca) if isinstance(ca, str) else ssl.create_default_context(cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    return context


def load_client_certificate(context: ssl.SSLContext, certificate_pem: bytes, key_pem: bytes) -> None:
    """Make a context present a certificate. The private key is never written to disk. Raises OSError."""
    # The ssl module loads keys only from files, so use a file that exists only in memory.
    descriptor = syscalls.memfd_create("tls-client")
    try:
        os.write(descriptor, certificate_pem.rstrip() + b"\n" + key_pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def unverified_context() -> ssl.SSLContext:
    """Return a context that accepts any server, for the host's own components, whose certificates are self-signed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def served_certificate(address: str, port: int, client: Path | None = None, timeout: float = 3.0) -> bytes | None:
    """Return a server's unverified certificate (PEM), b"" if the connection fails, or None on a timeout. This blocks.

    `client` is a client certificate, with its .key file next to it.
    """
    context = unverified_context()
    try:
        if client:
            context.load_cert_chain(client, client.with_suffix(".key"))
        with socket.create_connection((address, port), timeout) as plain, context.wrap_socket(plain) as secure:
            der = secure.getpeercert(binary_form=True) or b""
            return ssl.DER_cert_to_PEM_cert(der).encode()
    except TimeoutError:
        return None
    except OSError:
        return b""
