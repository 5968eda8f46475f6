"""The options that say where the files of a bundle are downloaded from."""

import functools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import click
from kubefort.model.settings import patches

RELEASES = ("containerd", "runc", "cni-plugins", "crictl", "helm")
"""The projects whose version --release chooses."""


class Sources(NamedTuple):
    """The base URLs to download from.

    Attributes:
        mirrors: (registry, URL) for registries other than registry.k8s.io.
        releases: (name, version) for those of RELEASES that the operator wants in another version than the default.
    """

    registry: str = patches.REGISTRY_URL
    binaries: str = patches.BINARIES_URL
    github: str = patches.GITHUB_URL
    helm: str = "https://get.helm.sh"
    mirrors: tuple[tuple[str, str], ...] = ()
    releases: tuple[tuple[str, str], ...] = ()


def _parse_url(context: click.Context, option: click.Parameter, value: str) -> str:
    if not value.startswith(("https://", "http://")) or "@" in value:
        raise click.BadParameter("expected an http or https URL without a user name or password")
    return value.rstrip("/")


def _parse_mirrors(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> tuple[tuple[str, str], ...]:
    """Parse each HOST=URL into (registry, URL)."""
    mirrors = []
    for value in values:
        registry, _, url = value.partition("=")
        mirrors.append((registry, _parse_url(context, option, url)))
    return tuple(mirrors)


def _parse_releases(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> tuple[tuple[str, str], ...]:
    """Parse each NAME=VERSION into (name, version without "v")."""
    releases = []
    for value in values:
        name, _, version = value.partition("=")
        if name not in RELEASES or not re.fullmatch(r"v?\d+\.\d+\.\d+(-[0-9A-Za-z.]+)?", version):
            raise click.BadParameter(
                f"found {value!r}, expected NAME=VERSION such as runc=1.5.4; the names are {', '.join(RELEASES)}"
            )
        releases.append((name, version.removeprefix("v")))
    return tuple(releases)


def source_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for mirrors and releases, and pass them to `function` as one `sources` argument."""
    official = Sources()
    url_option = functools.partial(click.option, show_default=True, metavar="URL", callback=_parse_url)

    @url_option("--registry", default=official.registry, help="Registry to pull the Kubernetes images from.")
    @url_option("--binaries-url", default=official.binaries, help="Site to download the Kubernetes binaries from.")
    @url_option(
        "--github-url",
        default=official.github,
        help="Site to download the releases of etcd, crictl, containerd, runc and the CNI plugins from.",
    )
    @url_option("--helm-url", default=official.helm, help="Site to download Helm from.")
    @click.option(
        "--registry-mirror",
        multiple=True,
        metavar="HOST=URL",
        callback=_parse_mirrors,
        help="Mirror to download the images of another registry from, such as docker.io. Can be repeated.",
    )
    @click.option(
        "--release",
        "releases",
        multiple=True,
        metavar="NAME=VERSION",
        callback=_parse_releases,
        help="Version of containerd, runc, cni-plugins, crictl or helm to download instead of the default, such as "
        "runc=1.5.4. Can be repeated.",
    )
    @functools.wraps(function)
    def wrapper(*args: Any, **values: Any) -> Any:
        sources = Sources(
            registry=values.pop("registry"),
            binaries=values.pop("binaries_url"),
            github=values.pop("github_url"),
            helm=values.pop("helm_url"),
            mirrors=values.pop("registry_mirror"),
            releases=values.pop("releases"),
        )
        return function(*args, sources=sources, **values)

    return wrapper
