"""TLS contexts for HTTPS clients."""

import socket
import ssl
from pathlib import Path


def client_context(ca: Path | str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers as curl and Go do, against a CA file, CAs in PEM, or the host's CAs.

    Python otherwise rejects certificates that lack certain extensions, as those of kubeadm and of many companies
    do. Raises OSError if `ca` cannot be loaded.
    """
    context = ssl.create_default_context(cadata=ca) if isinstance(ca, str) else ssl.create_default_context(cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    return context


def served_certificate(address: str, port: int, client: Path | None = None, timeout: float = 3.0) -> bytes | None:
    """Return a server's unverified certificate (PEM), b"" if the connection fails, or None on a timeout. This blocks.

    `client` is a client certificate, with its .key file next to it.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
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
