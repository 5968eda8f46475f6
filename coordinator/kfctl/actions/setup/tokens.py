"""The steps of `kfctl token create`."""

import re
from dataclasses import dataclass
from pathlib import Path

import click
from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import WORKER, Taint
from kubefort.v1.control_pb2 import CreateTokenResponse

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
    pool: str | None = None


@dataclass(frozen=True)
class UserDataOptions:
    """The flags that only `-o cloud-init` has."""

    packages: Path | None = None
    url: str = ""
    preinstalled: bool = False
    hostname_prefix: str = ""
    ignored: tuple[str, ...] = ()


async def create(config: Path, token: TokenOptions, data: UserDataOptions, output: str, *, dry_run: bool) -> None:
    """Create a token and print it in the format `output`. Invalid options are refused before the token exists."""
    labels, taints = _parse_labels_and_taints(token)
    if token.pool and token.role != WORKER:
        raise click.UsageError("--pool cannot be used with --role control-plane: only workers can be in a pool")
    if output == "cloud-init":
        _require_valid_user_data(token, data)
    elif data != UserDataOptions():
        raise click.UsageError("the flags for user data need -o cloud-init")
    if dry_run and data.packages is None:  # a dry run needs the coordinator only to verify packages
        _print_dry_run(token, output)
        return
    async with connect(config) as client:
        source = await _read_packages(client, data.packages, data.url) if data.packages else None
        if dry_run:
            _print_dry_run(token, output)
            return
        encoded_taints = document.encode(taints) if taints else None
        created = await client.create_token(
            token.role, token.lifetime_s, token.uses, token.host, labels=labels, taints=encoded_taints, pool=token.pool
        )
    if output == "cloud-init":
        _print_user_data(created, token, data, source)
    elif output == "json":
        echo_json({"token": created.token, "joinCommand": created.join_command, "role": token.role, "uses": token.uses})
    else:
        click.echo(created.join_command)


def _print_user_data(
    created: CreateTokenResponse, token: TokenOptions, data: UserDataOptions, source: cloud_init.PackageSource | None
) -> None:
    join = cloud_init.Join(
        address=created.address,
        token=created.token,
        ca_cert_hash=created.ca_cert_hash,
        expires=created.expires,
        lifetime_s=token.lifetime_s,
        source=source,
        hostname_prefix=data.hostname_prefix,
        ignored=data.ignored,
    )
    click.echo(cloud_init.user_data(join), nl=False)
    token_id = created.token[:6]
    validity = f"{token.uses} host(s) and {duration(token.lifetime_s)}"
    click.echo(f"Keep the user data secret: it contains token {token_id}, valid for {validity}.", err=True)


def _print_dry_run(token: TokenOptions, output: str) -> None:
    whom = f" for {token.host}" if token.host else ""
    if token.pool:
        whom += f" in the pool {token.pool}"
    text = f"would create a {token.role} token{whom}, valid for {duration(token.lifetime_s)} and {token.uses} use(s)"
    print_result("json" if output == "json" else "text", text, "dry-run", role=token.role, uses=token.uses)


def _parse_labels_and_taints(token: TokenOptions) -> tuple[dict[str, str], tuple[Taint, ...]]:
    """Return the labels and taints that the token gives its hosts. Raises InvalidInput."""
    label_changes = labels_of(token.labels)
    taint_changes = taints_of(token.taints)
    labels = {key: value for key, value in label_changes.items() if value is not None}
    problems = [problem.message for problem in check_labels_and_taints("", labels, taint_changes.added)]
    removes_label = None in label_changes.values()
    if removes_label or taint_changes.removed:
        problems.append("a token cannot remove a label or a taint")
    if problems:
        raise InvalidInput("; ".join(problems), "write labels like disk=ssd and taints like dedicated=db:NoSchedule")
    return labels, taint_changes.added


def _require_valid_user_data(token: TokenOptions, data: UserDataOptions) -> None:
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
    printable_ascii = r"[ -~]+"
    if not all(re.fullmatch(printable_ascii, name) for name in data.ignored):
        raise InvalidInput("invalid --ignore-preflight-errors (expected the names of checks)", "pass NumCPU,Mem")


async def _read_packages(client: Client, directory: Path, url: str) -> cloud_init.PackageSource:
    """Verify the release in `directory`. Warn if it is not the coordinator's version, or lacks a platform."""
    overview = await client.overview(NO_HOSTS)
    trusted_keys = overview.cluster.trusted_keys if overview.cluster else ()
    source = cloud_init.read_source(directory, url, trusted_keys)
    if source.version != overview.version:
        click.echo(
            f"Warning: the packages are of {source.version}, but the coordinator runs {overview.version}.", err=True
        )
    missing = [f"*{ending}" for platform, ending in cloud_init.PLATFORMS.items() if platform not in source.packages]
    if missing:
        click.echo(f"Warning: {directory} has no {', '.join(missing)}; such hosts cannot install Kubefort.", err=True)
    return source
