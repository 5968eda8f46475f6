"""Create and renew the files with which Prometheus scrapes the coordinators."""

from __future__ import annotations

import grp
import json
import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES
from kubefort.model.reports.fleet import CONTROL_PLANES
from kubefort.pki import identity
from kubefort.system import files, paths

from kfctl.api import credentials
from kfctl.api.client import Client, connect

CONFIG = "kfctl.json"
CLIENT = "client.pem"
CA = "ca.crt"
TARGETS = "targets.json"
"""CLIENT holds the certificate and its key, so that Prometheus never reads one without the other."""


@dataclass(frozen=True)
class Setup:
    """The viewer's name, whether it is new, the coordinators (host:port) and the scrape configuration (YAML)."""

    name: str
    created: bool
    targets: list[str]
    config: str


async def setup(config: Path, directory: Path, name: str, group: str, *, dry_run: bool) -> Setup:
    """Fill `directory`. `config` is used only to create the viewer. Raises Refused, InvalidInput or Unavailable."""
    gid = _group_id(group)
    own = directory / CONFIG
    created = not os.path.exists(own)
    try:
        if created:
            await _create(config, directory, name, dry_run)
        if dry_run:
            async with Client(credentials.load(config if created else own)) as client:  # renews nothing
                name = name if created else await _viewer(client, own)
                return Setup(name, created, await _targets(client), scrape_config(directory))
        async with connect(own) as client:
            try:
                name = await _viewer(client, own)
                # Read the file, because the client keeps its old certificate after a renewal.
                _export(credentials.read(own).identity, directory, gid)
                targets = await _targets(client)
            except Refused as error:
                raise Refused(error.message, _start_again(directory, client.operator.identity.common_name)) from error
        files.write(directory / TARGETS, json.dumps([{"targets": targets}]) + "\n")
        # After a failover or a move, the next run must find the coordinator without other credentials.
        addresses = ",".join(f"{target.rpartition(':')[0]}:{paths.FLEET_PORT}" for target in targets)
        if len(targets) > 1:
            credentials.save(own, credentials.admitted(addresses, credentials.read(own).identity))
    except OSError as error:
        hint = "run the command as root, or choose another directory"
        raise InvalidInput(f"cannot write to {directory}: {error.strerror}", hint) from error
    return Setup(name, created, targets, scrape_config(directory))


def scrape_config(directory: Path) -> str:
    """Return a file for `scrape_config_files`. The shipped alert rules select jobs whose name starts with kubefort."""
    client, ca, targets = (json.dumps(str(directory / each)) for each in (CLIENT, CA, TARGETS))
    return (
        "scrape_configs:\n"
        "  - job_name: kubefort\n"
        "    scheme: https\n"
        "    scrape_interval: 15s\n"
        "    file_sd_configs:\n"
        f"      - files: [{targets}]\n"
        "    tls_config:\n"
        f"      server_name: {identity.SERVER_NAME}\n"
        f"      ca_file: {ca}\n"
        f"      cert_file: {client}\n"
        f"      key_file: {client}\n"
    )


async def _create(config: Path, directory: Path, name: str, dry_run: bool) -> None:
    if taken := [each for each in (CLIENT, CA, TARGETS) if os.path.lexists(directory / each)]:
        raise Refused(f"{directory / taken[0]} already exists, and there is no {CONFIG}", "choose an empty directory")
    key = identity.new_key()
    request = identity.new_csr(key, name)
    async with connect(config) as client:
        await client.create_operator(name, "viewer", request, True)
        if dry_run:
            return
        if not directory.is_dir():
            files.make_directory(directory)
            directory.chmod(0o755)
        if not os.access(directory, os.W_OK):  # checked first, because the viewer's key would be lost
            raise InvalidInput(f"cannot write to {directory}", "run the command as root, or choose another directory")
        who = identity.Identity(
            key, await client.create_operator(name, "viewer", request, False), client.operator.identity.ca
        )
        credentials.save(directory / CONFIG, credentials.admitted(client.address, who))


async def _viewer(client: Client, config: Path) -> str:
    """Return the caller's name. Raises InvalidInput unless it is a viewer, because Prometheus gets its key."""
    caller = next(operator for operator in await client.operators() if operator.caller)
    if caller.role != "viewer":
        raise InvalidInput(
            f"{config} belongs to {caller.name}, who has the role {caller.role}; expected viewer",
            "choose an empty directory, so that Prometheus gets a key of its own",
        )
    return caller.name


async def _targets(client: Client) -> list[str]:
    overview = await client.overview(CONTROL_PLANES)
    addresses = {overview.address}
    if overview.cluster is not None and overview.cluster.may_replicate and len(overview.hosts) >= MIN_CONTROL_PLANES:
        addresses |= {host.address for host in overview.hosts if host.stage == "node"}
    return [host_port(address, paths.METRICS_PORT) for address in sorted(addresses)]


def _export(who: identity.Identity, directory: Path, gid: int | None) -> None:
    """Write the PEM files. Without `gid`, the key's file keeps its owner and mode."""
    files.write(directory / CA, who.ca)
    if gid is None:
        files.rewrite(directory / CLIENT, (who.certificate + who.key).encode(), 0o600)
    else:
        files.write(directory / CLIENT, who.certificate + who.key, 0o640, (os.geteuid(), gid))


def _group_id(group: str) -> int | None:
    if not group or (group.isascii() and group.isdigit()):
        return int(group) if group else None
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise InvalidInput(f"group {group!r} not found", "install Prometheus first, or pass the group's ID") from None


def _start_again(directory: Path, name: str) -> str:
    return f"remove {directory}, run `kfctl operator revoke {name}` if it is listed, and run this command again"
