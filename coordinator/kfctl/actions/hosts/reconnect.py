"""The steps of `kfctl address reconnect`."""

from __future__ import annotations

import asyncio
import contextlib
import os
from dataclasses import replace
from pathlib import Path

import click
import msgspec
from kubefort.errors import Refused, Unavailable
from kubefort.kubeadm.addresses import host_port, split_endpoint
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.pki import fleet_ca, identity
from kubefort.system import paths

from kfctl.actions.setup.join import when_available
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.cli.options import Output
from kfctl.local import enrolment, this_host
from kfctl.local.enrolment import EnrolledHost
from kfctl.output.formatting import print_result


async def reconnect(config: Path, address: str, wait_s: float, dry_run: bool, output: Output) -> None:
    """Verify the coordinator at `address`, and point this host's agent and kfctl at it.

    A host that has lost its own address does not need an answer: after a move, the coordinator may not serve until
    the cluster is relocated. The agent verifies the coordinator on every connection, and keeps the previous address.
    """
    host, port = enrolment.parse_address(address, "pass the new IP address of the coordinator's host")
    if os.path.exists(config) and not os.path.exists(paths.IDENTITY):
        await _reconnect_operator(config, host, dry_run, output)
        return
    this_host.require_root("address reconnect")
    known = enrolment.enrolled()
    if known is None:
        raise Refused("this host has not joined a cluster", "run `kfctl token create` on a control-plane host")
    member = replace(known, fleet_address=host_port(host, split_endpoint(known.fleet_address)[1]))
    name = member.identity.common_name
    addresses = [member.fleet_address]
    status = "connected"
    text = f"{name} uses the coordinator at {host}."
    try:
        await when_available(
            lambda: _verify(member, host_port(host, port)), wait_s, lambda note: click.echo(note, err=True)
        )
    except Unavailable as error:
        if wait_s or not await enrolment.lost_address():
            raise
        addresses.append(known.fleet_address)
        status = "waiting"
        text = (
            f"{name} will use the coordinator at {host}, which does not respond yet: {error.message}\n"
            f"Run `kfctl address relocate` on that host. If {host} is not its address, run this command again."
        )
    if dry_run:
        status = "dry-run"
        text = f"would connect {name} to the coordinator at {host} and restart kubefort-agent"
    else:
        enrolment.set_coordinator_address(*dict.fromkeys(addresses))
        point_operator_at(config, member)
        await this_host.start_service(enrolment.AGENT, restart=True)
    print_result(output, text, status, host=name, coordinator=host)


async def _reconnect_operator(config: Path, host: str, dry_run: bool, output: Output) -> None:
    """Point kfctl.json at the coordinator, on a machine that is not a host of the cluster."""
    known = credentials.read(config)
    port = split_endpoint(known.address.partition(",")[0])[1]
    operator = msgspec.structs.replace(known, address=host_port(host, port))
    async with Client(operator) as client:
        await client.overview(NO_HOSTS)
    if not dry_run:
        credentials.save(config, operator)
    text = f"{config} {'would use' if dry_run else 'uses'} the coordinator at {host}."
    print_result(output, text, "dry-run" if dry_run else "connected", host="", coordinator=host)


async def _verify(member: EnrolledHost, enrolment_address: str) -> None:
    """Raise Refused unless the server has this host's fleet CA and accepts the host, or Unavailable."""
    for ca in fleet_ca.certificates(member.identity.ca):
        try:
            await asyncio.to_thread(identity.fetch_ca, enrolment_address, identity.certificate_hash(ca))
        except identity.UnknownCA:
            continue
        await enrolment.own_state(member)  # any server can show the CA certificate; this handshake proves the key
        return
    raise Refused(
        f"the server at {enrolment_address} does not have the fleet CA of this host's cluster",
        "check the address; if the fleet CA was rotated while this host was away, run "
        f"`kfctl node readmit {member.identity.common_name}` on a control-plane host",
    )


def point_operator_at(config: Path, member: EnrolledHost) -> None:
    """Write the coordinator's address to kfctl.json, if this host has one for the same cluster."""
    with contextlib.suppress(Unavailable):
        operator = credentials.read(config)
        if fleet_ca.fleet_id(operator.identity.ca) == fleet_ca.fleet_id(member.identity.ca):
            credentials.save(config, msgspec.structs.replace(operator, address=member.fleet_address))
