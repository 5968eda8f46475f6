"""Renew the operator certificate in the last third of its lifetime, and when the fleet CA is rotated."""

import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path

import click
from kubefort.errors import KubefortError, Unavailable
from kubefort.pki import identity
from kubefort.v1.fleet_pb2 import Trust

from kfctl.api import credentials
from kfctl.api.credentials import Operator


async def renew(operator: Operator, sign: Callable[[str], Awaitable[str]], config: Path) -> None:
    """Renew the certificate in kfctl.json. A failure is only a warning.

    `sign` takes a CSR and returns the certificate. The key is reused, so existing copies of the file stay valid.
    """
    current = operator.identity
    try:
        certificate = await sign(identity.new_csr(current.key, current.common_name))
        renewed = dataclasses.replace(current, certificate=certificate)
        credentials.save(config, credentials.admitted(operator.address, renewed))
    except Unavailable:
        return  # the command itself reports that the coordinator is unavailable
    except (KubefortError, OSError) as error:
        _warn(error, config)


async def follow_rotation(
    operator: Operator, trust: Trust, sign: Callable[[str], Awaitable[str]], config: Path
) -> Operator:
    """Save the CAs in `trust` and, if it asks for a new key, a certificate for one. Return the updated operator.

    A failure is only a warning. `sign` takes a CSR and returns the certificate.
    """
    if operator.identity.ca == trust.ca and not trust.new_key:
        return operator
    try:
        # Save the CAs first: the coordinator must not count a new key that this file cannot store.
        operator = credentials.admitted(operator.address, dataclasses.replace(operator.identity, ca=trust.ca))
        credentials.save(config, operator)
        if trust.new_key:
            key = identity.new_key()
            certificate = await sign(identity.new_csr(key, operator.identity.common_name))
            renewed = credentials.admitted(operator.address, identity.Identity(key, certificate, trust.ca))
            credentials.save(config, renewed)
            return renewed
    except Unavailable:
        return operator
    except (KubefortError, OSError) as error:
        _warn(error, config)
    return operator


def _warn(error: KubefortError | OSError, config: Path) -> None:
    reason = error.message if isinstance(error, KubefortError) else f"{config}: {error.strerror}"
    click.echo(f"warning: cannot renew the operator certificate: {reason}", err=True)
