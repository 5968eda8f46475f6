"""The steps of `kfctl token create`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click
from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Taint

from kfctl.actions.setup import cloud_init
from kfctl.actions.setup.labels import labels_of, taints_of
from kfctl.api.client import Client, connect
from kfctl.output.formatting import duration, echo_json, print_result


@dataclass(frozen=True)
class TokenOptions:
    """The token to create. `labels` and `taints` are in kubectl's syntax."""

    role: str
    lifetime_s: float
    uses: int
    host: str
    labels: tuple[str, ...]
    taints: tuple[str, ...]


@dataclass(frozen=True)
class UserDataOptions:
    """The flags that only `-o cloud-init` has."""

    packages: Path | None = None
    url: str = ""
    preinstalled: bool = False
    hostname_prefix: str = ""
    ignored: tuple[str, ...] = ()


async def create(config: Path, token: TokenOptions, data: UserDataOptions, dry_run: bool, output: str) -> None:
    """Create a token and print it in the format `output`. Invalid options are refused before the token exists."""
    labels, taints = _labels_and_taints(token.labels, token.taints)
    if output == "cloud-init":
        _check(token, data)
    elif data != UserDataOptions():
        raise click.UsageError("the flags for user data need -o cloud-init")
    if dry_run and data.packages is None:
        _print_dry_run(token, output)
        return
    async with connect(config) as client:
        source = await _source(client, data.packages, data.url) if data.packages else None
        if dry_run:
            _print_dry_run(token, output)
            return
        encoded = document.encode(taints) if taints else b""
        made = await client.create_token(token.role, token.lifetime_s, token.uses, token.host, labels, encoded)
    if output == "cloud-init":
        where = (made.address, made.token, made.ca_cert_hash, made.expires, token.lifetime_s)
        click.echo(cloud_init.user_data(cloud_init.Join(*where, source, data.hostname_prefix, data.ignored)), nl=False)
        valid = f"{token.uses} host(s) and {duration(token.lifetime_s)}"
        click.echo(f"Keep the user data secret: it contains token {made.token[:6]}, valid for {valid}.", err=True)
    elif output == "json":
        echo_json({"token": made.token, "joinCommand": made.join_command, "role": token.role, "uses": token.uses})
    else:
        click.echo(made.join_command)


def _print_dry_run(token: TokenOptions, output: str) -> None:
    whom = f" for {token.host}" if token.host else ""
    text = f"would create a {token.role} token{whom}, valid for {duration(token.lifetime_s)} and {token.uses} use(s)"
    print_result("json" if output == "json" else "text", text, "dry-run", role=token.role, uses=token.uses)


def _labels_and_taints(label_words: Sequence[str], words: Sequence[str]) -> tuple[dict[str, str], tuple[Taint, ...]]:
    given, (taints, removed) = labels_of(label_words), taints_of(words)
    labels = {key: value for key, value in given.items() if value is not None}
    problems = [taint.message for taint in check_labels_and_taints("", labels, taints)]
    if removed or labels != given:
        problems.append("a token cannot remove a label or a taint")
    if problems:
        raise InvalidInput("; ".join(problems), "write labels like disk=ssd and taints like dedicated=db:NoSchedule")
    return labels, taints


def _check(token: TokenOptions, data: UserDataOptions) -> None:
    if data.preinstalled and (data.packages or data.url):
        raise click.UsageError("--preinstalled cannot be used with --packages or --package-url")
    if not data.preinstalled and not (data.packages and data.url):
        raise InvalidInput(
            "cannot create user data: the hosts have no source for the Kubefort package",
            "serve the packages of a release from a web server, and pass --package-url URL and --packages DIR (a local "
            "copy, for the checksums); if the hosts' image already has Kubefort, pass --preinstalled",
        )
    if data.hostname_prefix and token.host:
        raise click.UsageError("--hostname-prefix and --host cannot be used together")
    if data.hostname_prefix and not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,51}", data.hostname_prefix):
        raise InvalidInput(
            f'invalid --hostname-prefix "{data.hostname_prefix}" (expected up to 52 of a-z, 0-9 and -)',
            "pass a prefix such as worker",
        )
    if not all(re.fullmatch(r"[ -~]+", name) for name in data.ignored):
        raise InvalidInput("invalid --ignore-preflight-errors (expected the names of checks)", "pass NumCPU,Mem")


async def _source(client: Client, directory: Path, url: str) -> cloud_init.PackageSource:
    overview = await client.overview(NO_HOSTS)
    source = cloud_init.read_source(directory, url, overview.cluster.trusted_keys if overview.cluster else ())
    if source.version != overview.version:
        click.echo(
            f"Warning: the packages are of {source.version}, but the coordinator runs {overview.version}.", err=True
        )
    if missing := [ending for name, ending in cloud_init.PLATFORMS.items() if name not in source.packages]:
        click.echo(f"Warning: {directory} has no *{', *'.join(missing)}; such hosts cannot install Kubefort.", err=True)
    return source
