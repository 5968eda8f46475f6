"""The operator's configuration: where the coordinator is, and who the operator is."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.model import coordinators, document
from kubefort.model.document import Document
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

RENEW_BEFORE_S = 120 * 86400.0


class Operator(Document, frozen=True):
    """kfctl.json: `address` is host:port of ControlService; of several, with commas between.

    renew_from   when the certificate is to be renewed, seconds since 1970; before that nobody looks into it, which
                 takes 40 ms
    """

    address: str
    identity: Identity
    renew_from: float = 0.0


def admitted(address: str, who: Identity) -> Operator:
    """The operator who has just got this certificate."""
    return Operator(address, who, identity.not_after(who.certificate) - RENEW_BEFORE_S)


def load(path: Path) -> Operator:
    """As `read`. On the host of one of several coordinators root needs no file, and knows where all of them are."""
    if path != paths.OPERATOR_CONFIG:
        return read(path)
    own = paths.COORDINATOR / paths.LOCAL_OPERATOR
    if not os.path.exists(path) and os.path.exists(own):
        who = admitted(host_port("127.0.0.1", paths.FLEET_PORT), Identity.load(own))
    else:
        who = read(path)
    told = coordinators.load(paths.COORDINATORS)
    address = ",".join(host_port(each, paths.FLEET_PORT) for each in told.addresses) if told else who.address
    if address != who.address:
        who = msgspec.structs.replace(who, address=address)
        with contextlib.suppress(OSError):  # for when one of them is left alone, and for copies of the file
            save(path, who)
    return who


def read(path: Path) -> Operator:
    """Read kfctl.json; raises Unavailable where there is none, InvalidInput where it cannot be read."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Operator)
    except FileNotFoundError as error:
        raise Unavailable(
            f"no operator's configuration in {path}",
            "run kfctl on the host where `kfctl init` ran, or copy that file from there and name it in KUBEFORT_CONFIG",
        ) from error
    except PermissionError as error:
        raise InvalidInput(f"{path} may not be read", "run as root (sudo kfctl ...)") from error
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidInput(
            f"{path} is damaged: {error}",
            "on the coordinator's host, as root, remove it and type `kfctl init`; elsewhere, copy it from there again",
        ) from error


def save(path: Path, operator: Operator) -> None:
    """Write kfctl.json durably, for the owner's eyes only."""
    files.write(path, msgspec.json.format(document.encode(operator)), 0o600)
