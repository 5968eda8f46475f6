"""kfctl bundle: Kubernetes' binaries and images, for hosts without internet."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, config_of, example, mutating, output_option


@click.group()
def command() -> None:
    """Kubernetes' binaries and images for hosts without internet."""


@command.command(epilog=example("kfctl bundle add /root/bundle"))
@click.argument("folder", type=click.Path(path_type=Path))
@mutating()
@output_option
@click.pass_context
def add(context: click.Context, folder: Path, dry_run: bool, output: Output) -> None:
    """Give the coordinator the bundle in FOLDER, a folder on the coordinator's host."""
    from kfctl.api.client import ask
    from kfctl.bundle.verify import verify
    from kfctl.output.formatting import conclude

    if dry_run:
        version = verify(folder).kubernetes_version
        text = f"would give the coordinator the bundle of {version}; its files are in order"
        conclude(output, text, "dry-run", kubernetesVersion=version)
        return
    version = ask(config_of(context), lambda client: client.add_bundle(str(folder.absolute())))
    conclude(output, f"the coordinator has the bundle of {version}", "added", kubernetesVersion=version)


@command.command("list", epilog=example("kfctl bundle list"))
@output_option
@click.pass_context
def list_bundles(context: click.Context, output: Output) -> None:
    """The bundles that the coordinator has."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import columns, echo_json, size

    found = ask(config_of(context), lambda client: client.bundles())
    if output == "json":
        names = ("kubernetesVersion", "etcdVersion", "artifacts", "size")
        rows = [(b.kubernetes_version, b.etcd_version, b.artifacts, b.size) for b in found]
        echo_json([dict(zip(names, row, strict=True)) for row in rows])
    else:
        lines = [(b.kubernetes_version, b.etcd_version, str(b.artifacts), size(b.size)) for b in found]
        click.echo(columns([("KUBERNETES", "ETCD", "FILES", "SIZE"), *lines]))


@command.command(epilog=example("kfctl bundle verify /root/bundle"))
@click.argument("folder", type=click.Path(path_type=Path))
@output_option
def verify(folder: Path, output: Output) -> None:
    """Check every file of the bundle in FOLDER by size and checksum."""
    from kfctl.bundle.verify import verify
    from kfctl.output.formatting import conclude

    manifest = verify(folder)
    version, count = manifest.kubernetes_version, len(manifest.artifacts)
    text = f"{folder}: {count} files of Kubernetes {version} are as they should be"
    conclude(output, text, "verified", kubernetesVersion=version, files=count)


@command.command(epilog=example("kfctl bundle create v1.36.2 --output-dir /root/bundle"))
@click.argument("version")
@click.option("--output-dir", "folder", type=click.Path(path_type=Path), help="Where; default: ./bundle-VERSION.")
@click.option("--architecture", default="amd64", show_default=True, help="CPU architecture of the cluster hosts.")
@click.option("--registry", default="https://registry.k8s.io", show_default=True, help="Where images come from.")
@click.option(
    "--binaries-url", "downloads", default="https://dl.k8s.io", show_default=True, help="Where binaries come from."
)
@click.option(
    "--github-url", "github", default="https://github.com", show_default=True, help="Where crictl and etcd come from."
)
@click.option("--image", "images", multiple=True, metavar="REF", help="One more image; may be repeated.")
@mutating()
@output_option
def create(
    version: str,
    folder: Path | None,
    architecture: str,
    registry: str,
    downloads: str,
    github: str,
    images: tuple[str, ...],
    dry_run: bool,
    output: Output,
) -> None:
    """Download what Kubernetes VERSION (like v1.36.2) needs, checked by checksums. Typed again, it goes on."""
    from kfctl.bundle.create import Sources, create
    from kfctl.output.formatting import conclude

    where = folder or Path(f"bundle-{version}")
    if dry_run:
        origins = (registry, downloads, github, *images)
        text = f"would download Kubernetes {version} for {architecture} into {where}, from:"
        conclude(output, "\n  ".join((text, *origins)), "dry-run", folder=str(where), sources=origins)
        return
    sources = Sources(registry=registry, downloads=downloads, github=github, architecture=architecture)
    made = create(version, where, sources, images)
    text = f"{where} is the bundle of Kubernetes {made.kubernetes_version}: {len(made.artifacts)} files"
    known = {"folder": str(where), "kubernetesVersion": made.kubernetes_version, "files": len(made.artifacts)}
    conclude(output, text, "created", **known)
