"""kfctl bundle: manage bundles of Kubernetes binaries and images."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kfctl.cli.options import Output, mutating, output_option
from kfctl.cli.source_options import Sources, source_options

if TYPE_CHECKING:
    from kubefort.model.releases.bundle import Architecture


@click.group()
def command() -> None:
    """Manage bundles of Kubernetes binaries and images.

    A bundle is a directory with the binaries and container images of one Kubernetes version. Hosts download these files
    from the coordinator, so they do not need internet access. To check a bundle, use `kfctl verify`.
    """


@command.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@mutating()
@output_option
@click.pass_obj
def add(config: Path, directory: Path, dry_run: bool, output: Output) -> None:
    """Add a bundle to the coordinator.

    The command returns when every coordinator has a copy. With --dry-run, it only verifies the files in DIR.

    If the cluster has trustedKeys, the bundle must be signed. A bundle of a version that hosts run may add files, such
    as images, but may not replace or remove any.

    \b
    Examples:
      # Add a bundle before an upgrade
      kfctl bundle add /root/bundle
    """
    from kfctl.actions.upgrades import bundles
    from kfctl.api.client import call
    from kfctl.bundle.verify import verify
    from kfctl.output.formatting import print_result

    if dry_run:
        version = verify(directory).kubernetes_version
        text = f"would add the bundle for {version} to the coordinator; all files verified"
        print_result(output, text, "dry-run", kubernetesVersion=version)
        return
    version = call(config, lambda client: bundles.add(client, directory))
    print_result(output, f"added the bundle for {version}", "added", kubernetesVersion=version)


@command.command("list")
@output_option
@click.pass_obj
def list_bundles(config: Path, output: Output) -> None:
    """List the bundles on the coordinator.

    \b
    Examples:
      # Show which Kubernetes and etcd versions are available
      kfctl bundle list
    """
    from kfctl.api.client import call
    from kfctl.output.formatting import columns, echo_json, size

    bundles = call(config, lambda client: client.bundles())
    if output == "json":
        names = ("kubernetesVersion", "etcdVersion", "artifacts", "size")
        rows = [(b.kubernetes_version, b.etcd_version, b.artifacts, b.size) for b in bundles]
        echo_json([dict(zip(names, row, strict=True)) for row in rows])
    else:
        lines = [(b.kubernetes_version, b.etcd_version, str(b.artifacts), size(b.size)) for b in bundles]
        click.echo(columns([("KUBERNETES", "ETCD", "FILES", "SIZE"), *lines]))


@command.command()
@click.argument("version", default="")
@click.option(
    "--config",
    "cluster_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="cluster.yaml whose add-ons and load balancer to include the charts and images of.",
)
@click.option(
    "--api-versions",
    multiple=True,
    metavar="GROUP/VERSION",
    help="API that a chart needs and no add-on defines, as for helm template. Can be repeated.",
)
@click.option(
    "--base",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Bundle to extend. All its files are kept; if it has another version, only those of its add-ons.",
)
@click.option(
    "--output-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Directory to write the bundle to. Defaults to ./bundle-VERSION.",
)
@click.option(
    "--architecture",
    type=click.Choice(["amd64", "arm64"]),
    help="CPU architecture of the cluster's hosts. Defaults to that of this machine.",
)
@click.option(
    "--image",
    "images",
    multiple=True,
    metavar="IMAGE",
    help="Additional container image to include, by tag or by digest. Can be repeated.",
)
@click.option("--etcd", default="", metavar="VERSION", help="etcd release to include. Defaults to that of kubeadm.")
@click.option("--containerd", default="", metavar="VERSION", help="containerd release to include, or none.")
@click.option("--runc", default="", metavar="VERSION", help="runc release to include with containerd.")
@click.option("--cni-plugins", default="", metavar="VERSION", help="CNI plugins release to include, or none.")
@click.option("--helm", default="", metavar="VERSION", help="Helm 3 or 4 release to include, or none.")
@source_options
@mutating()
@output_option
def create(
    version: str,
    cluster_file: Path | None,
    api_versions: tuple[str, ...],
    base: Path | None,
    output_dir: Path | None,
    architecture: Architecture | None,
    images: tuple[str, ...],
    etcd: str,
    containerd: str,
    runc: str,
    cni_plugins: str,
    helm: str,
    sources: Sources,
    dry_run: bool,
    output: Output,
) -> None:
    """Download a Kubernetes version into a new bundle.

    Run this command on a machine with internet access. VERSION is a release such as v1.36.7, or a minor version such as
    v1.36 for its newest patch. It defaults to the version of --base or --config. Every download is verified against its
    published checksum. If the download is interrupted, run the command again to resume it.

    The bundle also gets containerd, runc, the CNI plugins and Helm, in releases that suit VERSION. Registry credentials
    are read from the files and credential helpers of `docker login` and `skopeo login`.

    \b
    Examples:
      # Create a bundle
      kfctl bundle create v1.36 --output-dir /root/bundle
      # Include the charts and images of the add-ons
      kfctl bundle create v1.36.7 --config cluster.yaml
      # Add those of new add-ons to the bundle that a cluster runs
      kfctl bundle create --config cluster.yaml --base /root/bundle --output-dir /root/bundle-2
      # Include the image for the haproxy load balancer
      kfctl bundle create v1.36.7 --image docker.io/library/haproxy:3.2-alpine
      # Create a bundle with the etcd that must run before etcd 3.7
      kfctl bundle create v1.36.7 --etcd 3.6.16
      # Create a bundle for ARM hosts that have their own containerd
      kfctl bundle create v1.36.7 --architecture arm64 --containerd none
    """
    from kubefort.kubeadm.upgrades import untested_version_warning
    from kubefort.model.releases import outdated
    from kubefort.model.releases.bundle import read_manifest
    from kubefort.model.versions import parse

    from kfctl.bundle.addons import ClusterConfigFile
    from kfctl.bundle.create import BundleContents, create, own_architecture
    from kfctl.bundle.patches import Patches
    from kfctl.bundle.registry import Reference
    from kfctl.output.formatting import print_result

    config = ClusterConfigFile.load(cluster_file, api_versions) if cluster_file else None
    existing = read_manifest(base) if base else None
    version = version or (existing.kubernetes_version if existing else "")
    version = version or (config.cluster.kubernetes_version if config else "")
    if not version:
        raise click.UsageError("pass VERSION, --base, or --config with a kubernetesVersion")
    note = functools.partial(click.echo, err=True)
    version = Patches(sources, note).resolve(version, [existing.kubernetes_version] if existing else [])
    architecture = architecture or (existing.architecture if existing else own_architecture())
    directory = output_dir or Path(f"bundle-{version}")
    contents = BundleContents(version, architecture, images, containerd, runc, cni_plugins, helm, base, config, etcd)
    containerd = (
        "" if existing and existing.kubernetes_version == version else contents.releases().get("containerd", "")
    )
    warnings = (outdated.warning("Kubernetes", version), outdated.warning("containerd", containerd))
    for warning in filter(None, (*warnings, untested_version_warning(parse(version)))):
        note(f"warning: {warning}")
    if dry_run:
        origins: tuple[str, ...] = (sources.registry, sources.binaries, sources.github, sources.helm)
        origins += tuple(str(Reference.parse(image)) for image in images)
        origins += config.repositories if config else ()
        names = ", ".join(
            (f"Kubernetes {version} for {contents.architecture}", *map(" ".join, contents.releases().items()))
        )
        text = f"would download {names} into {directory}, from:"
        print_result(output, "\n  ".join((text, *origins)), "dry-run", directory=str(directory), sources=origins)
        return
    manifest = create(contents, directory, sources, note)
    text = f"created bundle {manifest.kubernetes_version} in {directory} ({len(manifest.artifacts)} files)"
    fields = {
        "directory": str(directory),
        "kubernetesVersion": manifest.kubernetes_version,
        "files": len(manifest.artifacts),
    }
    print_result(output, text, "created", **fields)
