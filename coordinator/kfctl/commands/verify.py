"""kfctl verify: verify a bundle, or the packages of a Kubefort release."""

from pathlib import Path

import click

from kfctl.cli.options import Output, output_option
lazy from kfctl.bundle import signing
lazy from kfctl.bundle.verify import verify_directory
lazy from kfctl.output.formatting import print_result


@click.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option(
    "--key",
    "keys",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Public key in PEM that must have made the signature. Can be repeated to accept any of several keys.",
)
@output_option
def command(directory: Path, keys: tuple[Path, ...], output: Output) -> None:
    """Verify the files of a bundle or a Kubefort release.

    The command compares each file in DIR with its checksum in manifest.json or SHA256SUMS. With --key, it also verifies
    the signature. It does not contact the coordinator.

    \b
    Examples:
      # Verify a bundle after copying it
      kfctl verify /root/bundle
      # Verify the packages for a self-upgrade, and who signed them
      kfctl verify /root/0.2.0 --key release.pub
    """
    verified = verify_directory(directory, signing.public_keys(keys))
    text = f"{directory}: verified {verified.files} files of the {verified}; {signing.describe(verified.signer)}"
    print_result(
        output,
        text,
        "verified",
        kind=verified.kind,
        version=verified.version,
        files=verified.files,
        signer=verified.signer,
    )
