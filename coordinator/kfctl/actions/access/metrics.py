"""Create and renew the files with which Prometheus scrapes the coordinators."""

import grp
import json
import os
import shlex
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.coordinators import MIN_CONTROL_PLANES
from kubefort.model.reports.fleet import CONTROL_PLANES
from kubefort.pki import identity
from kubefort.system import file_status, files, paths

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
    """Create or renew the files for Prometheus in `directory`. Raises Refused, InvalidInput or Unavailable.

    The first run uses the credentials in `config` to create a viewer called `name`. Later runs use the viewer's own.
    If `group` is not empty, that group can read the key.
    """
    gid = _group_id(group)
    viewer_config = directory / CONFIG
    try:
        is_new = not file_status.exists(viewer_config)
        if is_new:
            await _create_viewer(config, directory, name, dry_run=dry_run)
        # A dry run uses a plain client, which renews no certificate, unlike `connect`.
        if dry_run and is_new:
            viewer_name = name
            async with Client(credentials.load(config)) as client:
                targets = await _scrape_targets(client)
        elif dry_run:
            async with Client(credentials.load(viewer_config)) as client:
                viewer_name = await _viewer_name(client, viewer_config)
                targets = await _scrape_targets(client)
        else:
            viewer_name, targets = await _refresh_files(directory, gid)
    except OSError as error:
        hint = "run the command as root, or choose another directory"
        raise InvalidInput(f"cannot write to {directory}: {error.strerror}", hint) from error
    return Setup(viewer_name, is_new, targets, scrape_config(directory))


async def _refresh_files(directory: Path, gid: int | None) -> tuple[str, list[str]]:
    """Renew the viewer's certificate if it is due, and write the files. Return the viewer's name and the targets."""
    viewer_config = directory / CONFIG
    async with connect(viewer_config) as client:
        try:
            name = await _viewer_name(client, viewer_config)
            # Read the file, because the client keeps its old certificate after a renewal.
            _write_pem_files(credentials.read(viewer_config).identity, directory, gid)
            targets = await _scrape_targets(client)
        except Refused as error:
            hint = _start_over_hint(directory, client.operator.identity.common_name)
            raise Refused(error.message, hint) from error
    files.write(directory / TARGETS, json.dumps([{"targets": targets}]) + "\n")
    if len(targets) > 1:
        # After a failover or a move, the next run must find the coordinator without other credentials.
        hosts = [target.rpartition(":")[0] for target in targets]
        addresses = ",".join(f"{host}:{paths.FLEET_PORT}" for host in hosts)
        credentials.save(viewer_config, credentials.admitted(addresses, credentials.read(viewer_config).identity))
    return name, targets


def scrape_config(directory: Path) -> str:
    """Return a file for `scrape_config_files`. The shipped alert rules select jobs whose name starts with kubefort."""
    client, ca, targets = (json.dumps(str(directory / name)) for name in (CLIENT, CA, TARGETS))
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


async def _create_viewer(config: Path, directory: Path, name: str, *, dry_run: bool) -> None:
    """Create an operator with the role viewer, and save its credentials in `directory`."""
    for file in (CLIENT, CA, TARGETS):
        if file_status.exists(directory / file) or file_status.is_symlink(directory / file):
            raise Refused(f"{directory / file} already exists, and there is no {CONFIG}", "choose an empty directory")
    key = identity.new_key()
    csr = identity.new_csr(key, name)
    async with connect(config) as client:
        # Let the coordinator refuse the request before the directory is created.
        await client.create_operator(name, "viewer", csr, dry_run=True)
        if dry_run:
            return
        if not file_status.is_dir(directory):
            files.make_directory(directory)
            directory.chmod(0o755)
        if not os.access(directory, os.W_OK):  # checked first, because the viewer's key would be lost
            raise InvalidInput(f"cannot write to {directory}", "run the command as root, or choose another directory")
        certificate = await client.create_operator(name, "viewer", csr, dry_run=False)
        viewer = identity.Identity(key, certificate, client.operator.identity.ca)
        credentials.save(directory / CONFIG, credentials.admitted(client.address, viewer))


async def _viewer_name(client: Client, config: Path) -> str:
    """Return the caller's name. Raises InvalidInput unless it is a viewer, because Prometheus gets its key."""
    caller = next(operator for operator in await client.operators() if operator.caller)
    if caller.role != "viewer":
        raise InvalidInput(
            f"{config} belongs to {caller.name}, who has the role {caller.role}; expected viewer",
            "choose an empty directory, so that Prometheus gets a key of its own",
        )
    return caller.name


async def _scrape_targets(client: Client) -> list[str]:
    """Return the metrics address of the leader and, if the coordinator can be replicated, of each control plane."""
    overview = await client.overview(CONTROL_PLANES)
    addresses = {overview.address}
    if overview.cluster is not None and overview.cluster.may_replicate and len(overview.hosts) >= MIN_CONTROL_PLANES:
        addresses |= {host.address for host in overview.hosts if host.stage == "node"}
    return [host_port(address, paths.METRICS_PORT) for address in sorted(addresses)]


def _write_pem_files(viewer: identity.Identity, directory: Path, gid: int | None) -> None:
    """Write the PEM files. Without `gid`, the key's file keeps its owner and mode."""
    files.write(directory / CA, viewer.ca)
    if gid is None:
        files.rewrite(directory / CLIENT, (viewer.certificate + viewer.key).encode(), 0o600)
    else:
        files.write(directory / CLIENT, viewer.certificate + viewer.key, 0o640, (os.geteuid(), gid))


def _group_id(group: str) -> int | None:
    """Return the ID of a group that is given by name or number, or None if `group` is empty."""
    if not group:
        return None
    if group.isascii() and group.isdigit():
        return int(group)
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise InvalidInput(f"group {group!r} not found", "install Prometheus first, or pass the group's ID") from None


def _start_over_hint(directory: Path, name: str) -> str:
    revoke = shlex.join(("kfctl", "operator", "revoke", name))
    return f"remove {directory}, run `{revoke}` if it is listed, and run this command again"
