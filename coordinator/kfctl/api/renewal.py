"""Renew the operator certificate automatically in the last third of its one-year lifetime."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.pki import identity

from kfctl.api import credentials
from kfctl.api.credentials import Operator


async def renew(operator: Operator, sign: Callable[[str], Awaitable[str]], config: Path) -> None:
    """Renew the certificate in kfctl.json. A failure is only a warning.

    `sign` takes a CSR and returns the certificate. The key is reused, so existing copies of the file stay valid.
    """
    old = operator.identity
    try:
        certificate = await sign(identity.new_csr(old.key, old.common_name))
        credentials.save(
            config, credentials.admitted(operator.address, dataclasses.replace(old, certificate=certificate))
        )
    except Unavailable:
        return  # the command itself reports that the coordinator is unavailable
    except (KubefortError, OSError) as error:
        why = error.message if isinstance(error, KubefortError) else f"{config}: {error.strerror}"
        click.echo(f"warning: cannot renew the operator certificate: {why}", err=True)
