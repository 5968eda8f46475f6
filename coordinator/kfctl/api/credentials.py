"""The operator's configuration: the coordinator's address and the operator's client certificate."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.hosts import coordinators
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

RENEW_BEFORE_S = 120 * 86400.0


class Operator(Document, frozen=True):
    """The content of kfctl.json.

    Attributes:
        address: The host:port of ControlService, or a comma-separated list if there are several coordinators.
        renew_from: The Unix time from which to renew the certificate. Storing it avoids parsing the certificate on
            every command, which takes 40 ms.
    """

    address: str
    identity: Identity
    renew_from: float = 0.0


def admitted(address: str, who: Identity) -> Operator:
    """Return the configuration for a newly issued certificate, with its renewal time."""
    return Operator(address, who, identity.not_after(who.certificate) - RENEW_BEFORE_S)


def load(path: Path) -> Operator:
    """Read the configuration like `read`, with the current addresses of all coordinators if this host knows them.

    On the host of one of several coordinators, root needs no kfctl.json.
    """
    if path != paths.OPERATOR_CONFIG:
        return read(path)
    own = paths.COORDINATOR / paths.LOCAL_OPERATOR
    if not os.path.exists(path) and os.path.exists(own):
        who = admitted(host_port("127.0.0.1", paths.FLEET_PORT), Identity.load(own))
    else:
        who = read(path)
    current = _after_missed_rotation(who, own)
    if known := coordinators.load(paths.COORDINATORS):
        address = ",".join(host_port(each, paths.FLEET_PORT) for each in known.addresses)
        current = msgspec.structs.replace(current, address=address)
        if current != who:
            with contextlib.suppress(OSError):  # needed after a return to one coordinator, and in copies of the file
                save(path, current)
    return _through_loopback(current)


def with_coordinators(who: Operator, addresses: Sequence[str], path: Path) -> Operator:
    """Save the addresses (host:port) of all coordinators, unless `who` has another route to them, such as a tunnel."""
    known = set(who.address.split(","))
    if known >= set(addresses) or known.isdisjoint(addresses):
        return who
    who = msgspec.structs.replace(who, address=",".join(addresses))
    with contextlib.suppress(OSError):
        save(path, who)
    return _through_loopback(who) if path == paths.OPERATOR_CONFIG else who


def _through_loopback(who: Operator) -> Operator:
    """Replace this host's own address if the host no longer has it, so that an operator can repair that."""
    try:
        own = str(msgspec.json.decode(paths.SPEC.read_bytes())["node"]["address"])  # importing NodeSpec is slow
        socket.create_server((own, 0), family=socket.AF_INET6 if ":" in own else socket.AF_INET).close()
    except (msgspec.MsgspecError, LookupError, TypeError):
        pass
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            moved = {
                host_port(own, paths.FLEET_PORT): host_port("::1" if ":" in own else "127.0.0.1", paths.FLEET_PORT)
            }
            return msgspec.structs.replace(who, address=",".join(moved.get(a, a) for a in who.address.split(",")))
    return who


def _after_missed_rotation(who: Operator, own: Path) -> Operator:
    """Return root's credentials in the directory `own` if `who` missed a rotation of the fleet CA, otherwise `who`."""
    if not os.path.exists(own / "ca.crt") or (own / "ca.crt").read_text() in who.identity.ca:
        return who
    local = Identity.load(own)
    if who.identity.ca in local.ca or identity.not_after(local.ca) < identity.not_after(who.identity.ca):
        return who  # the rotation is in progress, or it is this host that missed it
    return admitted(who.address, local)


def read(path: Path) -> Operator:
    """Read kfctl.json. Raises Unavailable if it is missing, and InvalidInput if it is unreadable or invalid."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Operator)
    except FileNotFoundError as error:
        raise Unavailable(
            f"operator configuration {path} not found",
            "run kfctl as root on a control-plane host (with one coordinator, the one that runs it), "
            "or set KUBEFORT_CONFIG and run `kfctl operator request`",
        ) from error
    except PermissionError as error:
        raise InvalidInput(f"cannot read {path}: permission denied", "run as root (sudo kfctl ...)") from error
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(
            f"cannot parse {path}: {error}",
            "remove the file and run `kfctl init` as root on a host that runs a coordinator, or copy it from there",
        ) from error


def save(path: Path, operator: Operator) -> None:
    """Write kfctl.json durably, readable only by its owner."""
    files.write(path, msgspec.json.format(document.encode(operator)), 0o600)
