"""TLS contexts for HTTPS clients."""

from __future__ import annotations

import ssl
from pathlib import Path


def client_context(ca: Path | str | None = None) -> ssl.SSLContext:
    """Return a context that verifies servers as curl and Go do, against a CA file, CAs in PEM, or the host's CAs.

    Python 3.13 otherwise rejects certificates that lack certain extensions, as those of kubeadm and of many companies
    do. Raises OSError if `ca` cannot be loaded.
    """
    context = ssl.create_default_context(cadata=ca) if isinstance(ca, str) else ssl.create_default_context(cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    return context
