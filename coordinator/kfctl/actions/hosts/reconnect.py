"""The steps of `kfctl address reconnect`."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import click
import msgspec
from kubefort.errors import Refused, Unavailable
from kubefort.kubeadm.addresses import host_port, split_endpoint
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.pki import fleet_ca, identity
from kubefort.system import file_status, paths

from kfctl.actions.setup.join import when_available
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.cli import contexts
from kfctl.cli.options import Output
from kfctl.local import enrolment, this_host
from kfctl.local.enrolment import EnrolledHost
from kfctl.output.formatting import print_result


async def reconnect(config: Path, address: str, wait_s: float, output: Output, *, dry_run: bool) -> None:
    """Verify the coordinator at `address`, and point this host's agent and kfctl at it.

    A host that has lost its own address does not need an answer: after a move, the coordinator may not serve until
    its addresses are set. The agent verifies the coordinator on every connection, and keeps the previous address.
    """
    host, enrolment_port = enrolment.parse_address(address, "pass the new IP address of the coordinator's host")
    is_operator_machine = file_status.is_visible(config) and not file_status.is_visible(paths.IDENTITY)
    if is_operator_machine or contexts.is_remote():
        await _reconnect_operator(config, host, output, dry_run=dry_run)
        return
    this_host.require_root("address reconnect")
    stored_member = enrolment.enrolled()
    if stored_member is None:
        raise Refused("this host has not joined a cluster", "run `kfctl token create` on a control-plane host")
    _, fleet_port = split_endpoint(stored_member.fleet_address)
    member = replace(stored_member, fleet_address=host_port(host, fleet_port))
    name = member.identity.common_name
    addresses = [member.fleet_address]
    status = "connected"
    text = f"{name} uses the coordinator at {host}."
    try:
        await when_available(
            lambda: _verify(member, host_port(host, enrolment_port)), wait_s, lambda note: click.echo(note, err=True)
        )
    except Unavailable as error:
        # Go on without an answer only if the operator did not ask to wait for one, and this host has moved too.
        may_skip_answer = not wait_s and await enrolment.lost_address()
        if not may_skip_answer:
            raise
        addresses.append(stored_member.fleet_address)
        status = "waiting"
        text = (
            f"{name} will use the coordinator at {host}, which does not respond yet: {error.message}\n"
            f"Run `kfctl address set --all` on that host. If {host} is not its address, run this command again."
        )
    if dry_run:
        status = "dry-run"
        text = f"would connect {name} to the coordinator at {host} and restart kubefort-agent"
    else:
        distinct_addresses = dict.fromkeys(addresses)
        enrolment.set_coordinator_address(*distinct_addresses)
        point_operator_at(config, member)
        await this_host.start_service(enrolment.AGENT, restart=True)
    print_result(output, text, status, host=name, coordinator=host)


async def _reconnect_operator(config: Path, host: str, output: Output, *, dry_run: bool) -> None:
    """Point kfctl.json at the coordinator, on a machine that is not a host of the cluster."""
    stored_operator = credentials.read(config)
    first_address = stored_operator.address.partition(",")[0]
    _, port = split_endpoint(first_address)
    operator = msgspec.structs.replace(stored_operator, address=host_port(host, port))
    async with Client(operator) as client:
        await client.check_version()
        await client.overview(NO_HOSTS)  # raises unless the coordinator is there and accepts these credentials
    if dry_run:
        print_result(output, f"{config} would use the coordinator at {host}.", "dry-run", host="", coordinator=host)
        return
    credentials.save(config, operator)
    print_result(output, f"{config} uses the coordinator at {host}.", "connected", host="", coordinator=host)


async def _verify(member: EnrolledHost, enrolment_address: str) -> None:
    """Raise Refused unless the server has this host's fleet CA and accepts the host, or Unavailable."""
    for ca in fleet_ca.certificates(member.identity.ca):
        try:
            await asyncio.to_thread(identity.fetch_ca, enrolment_address, identity.certificate_hash(ca))
        except identity.UnknownCA:
            continue
        await enrolment.own_operation(member)  # any server can show the CA certificate; this handshake proves the key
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
