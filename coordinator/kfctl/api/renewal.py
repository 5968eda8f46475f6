"""The operator's certificate renews itself in the last third of its year."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.pki import identity

from kfctl.api import credentials
from kfctl.api.credentials import Operator


async def renew(who: Operator, sign: Callable[[str], Awaitable[str]], config: Path) -> None:
    """Renew the certificate in kfctl.json; what keeps it from that is a warning only.

    `sign` takes a certificate request and gives the certificate. The key stays, so what was handed out stays good.
    """
    old = who.identity
    try:
        certificate = await sign(identity.new_csr(old.key, old.common_name))
        credentials.save(config, credentials.admitted(who.address, dataclasses.replace(old, certificate=certificate)))
    except Unavailable:
        return  # what the operator typed will say so
    except (KubefortError, OSError) as error:
        why = error.message if isinstance(error, KubefortError) else f"{config}: {error.strerror}"
        click.echo(f"warning: the operator's certificate cannot be renewed: {why}", err=True)
