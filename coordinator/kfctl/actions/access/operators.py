"""Give a new operator access. The private key is created on that operator's machine and never leaves it."""

from collections.abc import Sequence
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.pki import identity
from kubefort.pki.ca import load_csr
from kubefort.system import file_status, files, user_files

from kfctl.actions.access import addresses
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.cli import contexts

_OTHER_DIRECTORY_HINT = "set XDG_CONFIG_HOME to a directory that you can write to, or KUBEFORT_CONFIG to a file in one"


class Grant(document.Document, frozen=True):
    """What an admin returns to a new operator: the coordinator's address and two PEM certificates. It is not secret."""

    address: str
    certificate: str
    ca: str


def key_file(config: Path) -> Path:
    """Return the file that holds the private key between `request` and `accept`."""
    return config.absolute().with_name(f"{config.name}{contexts.KEY_SUFFIX}")


def request(config: Path, *, dry_run: bool) -> str:
    """Return a CSR, and create its key unless an earlier request did. Raises Refused if `config` exists."""
    _require_absent(config)
    path = key_file(config)
    if _is_taken(path):
        return identity.new_csr(user_files.read_text(path), "operator")
    key = identity.new_key()
    if not dry_run:
        try:
            if not file_status.is_dir(path.parent):
                files.make_directory(path.parent, 0o700)
            files.write(path, key, 0o600)
        except OSError as error:
            raise InvalidInput(f"cannot write {path}: {error.strerror}", _OTHER_DIRECTORY_HINT) from error
    return identity.new_csr(key, "operator")


async def create(client: Client, name: str, role: str, csr: Path, *, dry_run: bool) -> Grant:
    """Create an operator for the key in the file `csr`. With `dry_run`, the grant has no certificate."""
    certificate = await client.create_operator(name, role, user_files.read_text(csr), dry_run=dry_run)
    return Grant(client.address, certificate, client.operator.identity.ca)


def accept(config: Path, grant_file: Path, coordinators: Sequence[str] = (), *, dry_run: bool) -> str:
    """Write `config` from a grant and the requested key, and return the operator's name.

    `coordinators` are the values of --address. If there are any, they replace the address in the grant.
    """
    _require_absent(config)
    grant = document.decode(user_files.read_text(grant_file), Grant, str(grant_file))
    address = addresses.of_coordinators(coordinators) if coordinators else grant.address
    key_path = key_file(config)
    if not file_status.exists(key_path):
        raise Refused(
            f"the private key {key_path} does not exist", "run `kfctl operator request` on this machine first"
        )
    key = user_files.read_text(key_path)
    own_public_key_hash = identity.public_key_hash(load_csr(identity.new_csr(key, "")))
    if identity.certificate_hash(grant.certificate) != own_public_key_hash:
        raise Refused(
            f"the certificate in {grant_file} is not for the key in {key_path}",
            "run `kfctl operator request`, and send its output to an admin",
        )
    operator = identity.Identity(key, grant.certificate, grant.ca)
    if not dry_run:
        credentials.save(config.absolute(), credentials.admitted(address, operator))
        files.remove(key_path)
    return operator.common_name


def _require_absent(config: Path) -> None:
    if _is_taken(config):
        hint = "for another cluster, pass a new name with --context; to replace these credentials, remove the file"
        raise Refused(f"{config} already exists", hint)


def _is_taken(path: Path) -> bool:
    """Return whether there is a file at `path`, or a link to one that may return. Raises InvalidInput if unknown."""
    try:
        return file_status.exists(path) or file_status.is_symlink(path)
    except PermissionError as error:
        raise InvalidInput(f"cannot access {path}: {error.strerror}", _OTHER_DIRECTORY_HINT) from error
