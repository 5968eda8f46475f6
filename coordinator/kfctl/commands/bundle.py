"""kfctl bundle: manage bundles of Kubernetes binaries and images."""

import functools
from pathlib import Path

import click
lazy from kubefort.kubeadm.upgrades import untested_version_warning
lazy from kubefort.model.releases import outdated
lazy from kubefort.model.releases.bundle import Architecture, Manifest, read_manifest
lazy from kubefort.model.versions import parse

from kfctl.cli import contexts
from kfctl.cli.options import ClusterFileOption, Output, mutating, output_option
from kfctl.cli.source_options import Sources, source_options
lazy from kfctl.actions.upgrades import bundles
lazy from kfctl.api.client import call
lazy from kfctl.bundle.addons import ClusterConfigFile
lazy from kfctl.bundle.create import BundleContents, own_architecture
lazy from kfctl.bundle.create import create as create_bundle
lazy from kfctl.bundle.patches import Patches
lazy from kfctl.bundle.registry import Reference
lazy from kfctl.bundle.verify import verify
lazy from kfctl.output.formatting import columns, echo_json, print_result, size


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
def add(config: Path, *, directory: Path, dry_run: bool, output: Output) -> None:
    """Add a bundle to the coordinator.

    The command returns when every coordinator has a copy. With --dry-run, it only verifies the files in DIR.

    If the cluster has trustedKeys, the bundle must be signed. A bundle of a version that hosts run may add files, such
    as images, but may not replace or remove any.

    \b
    Examples:
      # Add a bundle before an upgrade
      kfctl bundle add /root/bundle
    """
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
    """List the bundles on the coordinator, and why each is kept.

    The coordinator deletes a bundle once nothing needs it.

    \b
    Examples:
      # Show which Kubernetes and etcd versions are available
      kfctl bundle list
    """
    bundles = call(config, lambda client: client.bundles())
    if output == "json":
        echo_json(
            [
                {
                    "kubernetesVersion": bundle.kubernetes_version,
                    "etcdVersion": bundle.etcd_version,
                    "artifacts": bundle.artifacts,
                    "size": bundle.size,
                    "keptFor": list(bundle.kept_for),
                }
                for bundle in bundles
            ]
        )
        return
    rows = [("KUBERNETES", "ETCD", "FILES", "SIZE", "KEPT FOR")]
    for bundle in bundles:
        kept_for = ", ".join(bundle.kept_for) or "<none>"
        rows.append(
            (bundle.kubernetes_version, bundle.etcd_version, str(bundle.artifacts), size(bundle.size), kept_for)
        )
    click.echo(columns(rows))


@command.command()
@click.argument("version", required=False)
@click.option(
    "--config",
    "cluster_file",
    cls=ClusterFileOption,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Path to a cluster.yaml. The bundle gets the charts and images that its add-ons and load balancer need.",
)
@click.option(
    "--api-versions",
    multiple=True,
    metavar="GROUP/VERSION",
    help="API version to assume when rendering charts to find their images, as with `helm template "
    "--api-versions`. Can be repeated.",
)
@click.option(
    "--base",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Existing bundle whose files are copied into the new one. If it has another Kubernetes version, only "
    "the files of its add-ons are copied.",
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
    help="CPU architecture of the cluster's hosts. Defaults to that of --base, or else of this machine. If you "
    "installed kfctl as a Python package, you must pass this flag or --base.",
)
@click.option(
    "--image",
    "images",
    multiple=True,
    metavar="IMAGE",
    help="Additional container image to include, by tag or by digest. Can be repeated.",
)
@click.option(
    "--etcd",
    metavar="VERSION",
    help="etcd release to include. Defaults to the newest known patch of the minor version that kubeadm uses.",
)
@click.option("--containerd", metavar="VERSION", help="containerd release to include, or none.")
@click.option("--runc", metavar="VERSION", help="runc release to include with containerd.")
@click.option("--cni-plugins", metavar="VERSION", help="CNI plugins release to include, or none.")
@click.option("--helm", metavar="VERSION", help="Helm 3 or 4 release to include, or none.")
@source_options
@mutating()
@output_option
def create(
    *,
    version: str | None,
    cluster_file: Path | None,
    api_versions: tuple[str, ...],
    base: Path | None,
    output_dir: Path | None,
    architecture: Architecture | None,
    images: tuple[str, ...],
    etcd: str | None,
    containerd: str | None,
    runc: str | None,
    cni_plugins: str | None,
    helm: str | None,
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
      # Create a bundle with another release of etcd
      kfctl bundle create v1.36.7 --etcd 3.6.16
      # Create a bundle for ARM hosts that have their own containerd
      kfctl bundle create v1.36.7 --architecture arm64 --containerd none
    """
    # A laptop's architecture says nothing about that of the hosts.
    if architecture is None and base is None and contexts.is_standalone():
        raise click.UsageError("pass --architecture with the CPU architecture of the cluster's hosts")
    note = functools.partial(click.echo, err=True)
    config = ClusterConfigFile.load(cluster_file, api_versions) if cluster_file else None
    base_manifest = read_manifest(base) if base else None
    versions_at_hand = [base_manifest.kubernetes_version] if base_manifest else []
    wanted_version = version or _default_version(base_manifest, config)
    full_version = Patches(sources, note).resolve(wanted_version, versions_at_hand)
    if architecture is None:
        architecture = base_manifest.architecture if base_manifest else own_architecture()
    directory = output_dir or Path(f"bundle-{full_version}")
    contents = BundleContents(
        version=full_version,
        architecture=architecture,
        images=images,
        containerd=containerd,
        runc=runc,
        cni_plugins=cni_plugins,
        helm=helm,
        base=base,
        config=config,
        etcd=etcd,
    ).with_releases_of(sources)
    for warning in _version_warnings(contents, base_manifest):
        note(f"warning: {warning}")
    if dry_run:
        _print_planned_downloads(contents, directory, sources, output)
        return

    manifest = create_bundle(contents, directory, sources, note)
    file_count = len(manifest.artifacts)
    print_result(
        output,
        f"created bundle {manifest.kubernetes_version} in {directory} ({file_count} files)",
        "created",
        directory=str(directory),
        kubernetesVersion=manifest.kubernetes_version,
        files=file_count,
    )


def _default_version(base: Manifest | None, config: ClusterConfigFile | None) -> str:
    """Return the Kubernetes version of --base, or else of --config."""
    if base and base.kubernetes_version:
        return base.kubernetes_version
    if config and config.cluster.kubernetes_version:
        return config.cluster.kubernetes_version
    raise click.UsageError("pass VERSION, --base, or --config with a kubernetesVersion")


def _version_warnings(contents: BundleContents, base: Manifest | None) -> list[str]:
    """Return warnings about outdated or untested releases that would be downloaded."""
    warnings: list[str | None] = [outdated.warning("Kubernetes", contents.version)]
    # A base bundle of the same version brings its own containerd, runc and etcd.
    keeps_runtime_of_base = base is not None and base.kubernetes_version == contents.version
    if not keeps_runtime_of_base:
        releases = contents.releases()
        warnings.append(outdated.warning("containerd", releases.get("containerd", "")))
        warnings.append(outdated.warning("runc", releases.get("runc", "")))
        warnings.append(outdated.warning("etcd", contents.etcd or ""))
    warnings.append(untested_version_warning(parse(contents.version)))
    return [warning for warning in warnings if warning]


def _print_planned_downloads(contents: BundleContents, directory: Path, sources: Sources, output: Output) -> None:
    origins = [sources.registry, sources.binaries, sources.github, sources.helm]
    origins += [str(Reference.parse(image)) for image in contents.images]
    if contents.config:
        origins += contents.config.repositories
    releases = [f"Kubernetes {contents.version} for {contents.architecture}"]
    releases += [f"{name} {version}" for name, version in contents.releases().items()]
    heading = f"would download {', '.join(releases)} into {directory}, from:"
    print_result(output, "\n  ".join([heading, *origins]), "dry-run", directory=str(directory), sources=origins)
