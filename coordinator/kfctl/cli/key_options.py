"""The flags that name the keys for signed bundles and packages."""

from __future__ import annotations

from pathlib import Path

import click

PASSWORD_VARIABLE = "KUBEFORT_KEY_PASSWORD"  # noqa: S105

private_key_option = click.option(
    "--key",
    required=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help=f"Private key in PEM: ECDSA P-256 or RSA. If it is encrypted, kfctl reads ${PASSWORD_VARIABLE} or prompts.",
)
public_keys_option = click.option(
    "--key",
    "keys",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Public key in PEM that must have made the signature. Can be repeated to accept any of several keys.",
)
