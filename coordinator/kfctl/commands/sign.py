"""kfctl sign: sign a bundle, or the packages of a Kubefort release."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, mutating, output_option


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--key",
    required=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Private key in PEM: ECDSA P-256 or RSA. If it is encrypted, kfctl reads $KUBEFORT_KEY_PASSWORD or prompts.",
)
@mutating()
@output_option
def command(directory: Path, key: Path, dry_run: bool, output: Output) -> None:
    """Sign a bundle or a Kubefort release with a private key.

    A cluster that has trustedKeys in its cluster.yaml accepts only bundles and packages that one of those keys signed.

    The command verifies the files in DIR. For a bundle, it writes the signature to manifest.json.sig. For a release, it
    writes SHA256SUMS.sig, which covers every package that SHA256SUMS lists, including those that are not in DIR.

    \b
    Examples:
      # Sign a bundle before copying it to the cluster
      kfctl sign /root/bundle --key release.key
      # Sign the packages for a self-upgrade
      kfctl sign /root/0.2.0 --key release.key
    """
    from kfctl.bundle import signing
    from kfctl.bundle.verify import verify_directory
    from kfctl.output.formatting import print_result

    found = verify_directory(directory)
    signer = signing.sign(found.index, key, dry_run=dry_run)
    text = f"{'would sign' if dry_run else 'signed'} the {found} with the key {signer}"
    print_result(
        output, text, "dry-run" if dry_run else "signed", kind=found.kind, version=found.version, signer=signer
    )
