"""kfctl package: sign and verify Kubefort's own packages."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.key_options import private_key_option, public_keys_option
from kfctl.cli.options import Output, mutating, output_option


@click.group()
def command() -> None:
    """Sign and verify the packages for a self-upgrade.

    These commands take a directory with the packages of one Kubefort release and their SHA256SUMS. They do not contact
    the coordinator.
    """


@command.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@private_key_option
@mutating()
@output_option
def sign(directory: Path, key: Path, dry_run: bool, output: Output) -> None:
    """Sign the packages of a release with a private key.

    The command verifies the packages in DIR, and writes the signature of SHA256SUMS to SHA256SUMS.sig. The signature
    covers every package that SHA256SUMS lists, including those that are not in DIR.

    \b
    Examples:
      # Sign a release for a cluster that has trustedKeys
      kfctl package sign /root/0.2.0 --key release.key
    """
    from kubefort.model.release import read_release

    from kfctl.bundle import signing
    from kfctl.output.formatting import print_result

    release = read_release(directory)
    for package in release.packages:
        release.verify_package(package)
    signer = signing.sign(release.sums, key, dry_run=dry_run)
    text = f"{'would sign' if dry_run else 'signed'} the packages of Kubefort {release.version} with the key {signer}"
    print_result(output, text, "dry-run" if dry_run else "signed", version=release.version, signer=signer)


@command.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@public_keys_option
@output_option
def verify(directory: Path, keys: tuple[Path, ...], output: Output) -> None:
    """Verify the checksums of a release's packages.

    With --key, also verify the signature of SHA256SUMS.

    \b
    Examples:
      # Verify a release before a self-upgrade
      kfctl package verify /root/0.2.0 --key release.pub
    """
    from kubefort.model.release import read_release

    from kfctl.bundle import signing
    from kfctl.output.formatting import print_result

    release = read_release(directory, signing.public_keys(keys))
    for package in release.packages:
        release.verify_package(package)
    count = len(release.packages)
    text = f"{directory}: verified {count} packages of Kubefort {release.version}; {signing.describe(release.signer)}"
    print_result(output, text, "verified", version=release.version, files=count, signer=release.signer)
