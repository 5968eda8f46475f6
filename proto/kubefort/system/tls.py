"""TLS for servers outside the cluster, such as download sites and S3."""

from __future__ import annotations

import ssl


def host_context() -> ssl.SSLContext:
    """Return a client context that verifies servers against the host's CAs, as curl does.

    Python 3.13 otherwise rejects a CA that lacks certain extensions, as those of many companies and proxies do.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    return context
