"""The operator's configuration: the coordinator's address and the operator's client certificate."""

import contextlib
import errno
import socket
import time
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
from kubefort.system import file_status, files, paths, user_files

from kfctl.cli import contexts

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


def admitted(address: str, issued: Identity) -> Operator:
    """Return the configuration for a newly issued certificate, with its renewal time."""
    return Operator(address, issued, renew_from=identity.not_after(issued.certificate) - RENEW_BEFORE_S)


def load(path: Path) -> Operator:
    """Read the configuration like `read`, with the current addresses of all coordinators if this host knows them.

    On the host of one of several coordinators, root needs no kfctl.json, and an expired one is ignored.
    """
    if path != paths.OPERATOR_CONFIG:
        return read(path)
    root_credentials = paths.COORDINATOR / paths.LOCAL_OPERATOR
    try:
        stored = read(path)
    except Unavailable:  # the file does not exist
        if not _exists_for_this_user(root_credentials):
            raise
        stored = admitted(host_port("127.0.0.1", paths.FLEET_PORT), Identity.load(root_credentials))
    current = _after_missed_rotation(stored, root_credentials)
    known_coordinators = coordinators.load(paths.COORDINATORS)
    if known_coordinators:
        addresses = [host_port(address, paths.FLEET_PORT) for address in known_coordinators.addresses]
        current = msgspec.structs.replace(current, address=",".join(addresses))
        if current != stored:
            # The saved addresses are needed after a return to one coordinator, and in copies of the file.
            with contextlib.suppress(OSError):
                save(path, current)
    return _through_loopback(_unless_expired(current, root_credentials))


def _exists_for_this_user(path: Path) -> bool:
    """Return whether one of root's files exists, and this user can reach it. Raises OSError if the disk fails."""
    try:
        return file_status.exists(path)
    except PermissionError:
        return False


def _unless_expired(operator: Operator, root_credentials: Path) -> Operator:
    """Return `operator` or, if its certificate has expired, root's credentials from that directory, if it exists.

    The result is not for saving: the certificate may only seem to have expired, because the clock is wrong.
    """
    is_renewal_due = operator.renew_from <= time.time()  # this saves parsing the certificate
    has_expired = is_renewal_due and operator.identity.lifetime_remaining <= 0
    if has_expired and _exists_for_this_user(root_credentials):
        return admitted(operator.address, Identity.load(root_credentials))
    return operator


def with_coordinators(operator: Operator, addresses: Sequence[str], path: Path) -> Operator:
    """Return `operator` with the addresses (host:port) of all coordinators, and save that to `path` if possible."""
    configured_addresses = set(operator.address.split(","))
    if configured_addresses.issuperset(addresses):
        return operator
    if configured_addresses.isdisjoint(addresses):  # the operator has another route, such as a tunnel
        return operator
    updated = msgspec.structs.replace(operator, address=",".join(addresses))
    with contextlib.suppress(OSError):
        save(path, updated)
    return _through_loopback(updated) if path == paths.OPERATOR_CONFIG else updated


def _through_loopback(operator: Operator) -> Operator:
    """Use loopback instead of this host's address if the host has lost it, so that an operator can repair that."""
    lost_address = _lost_node_address()
    if lost_address is None:
        return operator
    unreachable = host_port(lost_address, paths.FLEET_PORT)
    loopback = host_port("::1" if ":" in lost_address else "127.0.0.1", paths.FLEET_PORT)
    addresses = [loopback if address == unreachable else address for address in operator.address.split(",")]
    return msgspec.structs.replace(operator, address=",".join(addresses))


def _lost_node_address() -> str | None:
    """Return the address in this host's spec if the host can no longer bind to it, otherwise None."""
    try:
        spec = msgspec.json.decode(paths.SPEC.read_bytes())  # untyped, because importing NodeSpec is slow
        address = str(spec["node"]["address"])
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        socket.create_server((address, 0), family=family).close()
    except msgspec.MsgspecError, LookupError, TypeError:
        return None
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            return address
    return None


def _after_missed_rotation(operator: Operator, root_credentials: Path) -> Operator:
    """Return `operator` or, if it missed a rotation of the fleet CA, root's credentials from that directory."""
    try:
        root_ca = (root_credentials / "ca.crt").read_text()
    except OSError:
        # Most hosts and users have no such file. If the coordinator's disk fails, `operator` is needed to repair it.
        return operator
    # A `ca` is PEM text. During a rotation, it has both the old and the new CA.
    operator_trusts_root_ca = root_ca in operator.identity.ca
    if operator_trusts_root_ca:
        return operator
    root_identity = Identity.load(root_credentials)
    is_rotation_in_progress = operator.identity.ca in root_identity.ca
    if is_rotation_in_progress:
        return operator
    # The two have different CAs. The one that expires first is the older, so its holder has missed the rotation.
    root_has_missed_rotation = identity.not_after(root_identity.ca) < identity.not_after(operator.identity.ca)
    if root_has_missed_rotation:
        return operator
    return admitted(operator.address, root_identity)


def read(path: Path) -> Operator:
    """Read kfctl.json. Raises Unavailable if it is missing, and InvalidInput if it is unreadable or invalid."""
    try:
        with path.open("rb") as stream:
            content = user_files.read_stream(stream, user_files.MAX_KEY_BYTES, str(path))
        return msgspec.json.decode(user_files.decode(content, str(path)), type=Operator)
    except FileNotFoundError as error:
        raise Unavailable(
            f"operator configuration {path} not found",
            "run kfctl as root on a control-plane host (with one coordinator, the one that runs it), "
            "or get access from this machine with `kfctl --context NAME operator request`",
        ) from error
    except PermissionError as error:
        hint = "run as root (sudo kfctl ...), or get your own access with `kfctl --context NAME operator request`"
        if _is_own_file(path):
            hint = "make your user the owner of the file"
        raise InvalidInput(f"cannot read {path}: permission denied", hint) from error
    except (msgspec.MsgspecError, InvalidInput) as error:
        hint = "remove the file and run `kfctl init` as root on a host that runs a coordinator, or copy it from there"
        if _is_own_file(path):
            hint = "remove the file and run `kfctl operator request`"
        if isinstance(error, InvalidInput):
            raise InvalidInput(
                f"cannot parse the configuration: {error.message}", f"{error.hint}; or {hint}"
            ) from error
        raise InvalidInput(f"cannot parse {path}: {error}", hint) from error


def _is_own_file(path: Path) -> bool:
    """Return whether the file is the user's, for a remote cluster. The kfctl of the wheel also tries root's file."""
    return contexts.is_remote() and path != paths.OPERATOR_CONFIG


def save(path: Path, operator: Operator) -> None:
    """Write kfctl.json durably, readable only by its owner."""
    files.write(path, msgspec.json.format(document.encode(operator)), 0o600)
