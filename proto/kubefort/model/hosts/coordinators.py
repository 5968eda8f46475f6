"""What several coordinators share: coordinators.json, which the agent writes, and the status of each."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from kubefort.model.bounds import Limit, is_address
from kubefort.model.document import Document, decode

MIN_CONTROL_PLANES = 3
ELECTION_S = 15.0
"""Seconds within which another coordinator replaces a leader that has failed."""
STATUS_PATH = b"/replica"
"""The path on the metrics port at which a coordinator serves its ReplicaStatus to control-plane hosts."""


def notice(hosts: Sequence[str]) -> str:
    """Say what the control-plane hosts with these names get when each runs a coordinator."""
    return (
        f"{', '.join(hosts)} will each run a coordinator. Root there is then an admin of Kubefort, and can read its CA "
        "key, the key of all etcd snapshots, the S3 credentials, and the passwords of BMCs and add-ons"
    )


class Coordinators(Document, frozen=True):
    """The settings of a replicated coordinator.

    Attributes:
        epoch: Changes each time the coordinator state is migrated to etcd.
        address: The address of this host.
        addresses: The addresses of all coordinators.
        key: The path of the key that encrypts the coordinator state in etcd.
        etcd: The etcd client URLs.
        etcd_files: The paths of the etcd CA certificate, client certificate and client key.
    """

    epoch: int
    address: str
    addresses: tuple[str, ...]
    key: str
    etcd: tuple[str, ...]
    etcd_files: tuple[str, str, str]


class ReplicaStatus(Document, frozen=True):
    """What one coordinator knows, whether or not any leads.

    Attributes:
        control_planes: Name → address.
        position: The term, the epoch and the last log entry of its copy of the state. A newer copy compares greater.
        keep_off: The control-plane hosts that were revoked, or that a restore has left out.
        sees_leader: It serves, or it has just found another coordinator that does.
        taking_over: An operator has told it to continue as the only coordinator.
        host: The name of its host, if known. That host may answer at the recorded address of another one.
        etcd_free_mib: The free space on the disk of its host's etcd member, or None if that is unknown.
    """

    control_planes: Annotated[dict[str, str], Limit(valid=is_address, expected="an IP address")]
    position: tuple[int, int, int] = (0, 0, 0)
    keep_off: tuple[str, ...] = ()
    sees_leader: bool = False
    taking_over: bool = False
    host: str = ""
    etcd_free_mib: int | None = None


def load(path: Path) -> Coordinators | None:
    """Read the file. Return None if it is missing (a single coordinator) or unreadable. Raises InvalidInput."""
    try:
        return decode(path.read_bytes(), Coordinators, str(path))
    except FileNotFoundError, PermissionError:
        return None
