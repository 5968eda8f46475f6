"""Create operators, change their roles and revoke them."""

import re
import secrets

from kubefort.errors import InvalidInput, Refused
from kubefort.model.access import OPERATOR_USER_PREFIX, ROLES, OperatorRole, includes
from kubefort.model.text import printable
from msgspec.structs import replace

from kubefort_coordinator.core.pki.users import MAX_NAME
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperatorRecord

KEYS_KEPT = 8
"""The number of keys that root on the coordinator's host can issue for one name before the oldest stops working."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9@._+-]{0,63}")


def parse_role(role: str) -> OperatorRole:
    """Return `role` as a role. Raises InvalidInput if there is no such role."""
    for valid_role in ROLES:
        if valid_role == role:
            return valid_role
    raise InvalidInput(f"role {printable(role, 64)!r} is not one of {', '.join(ROLES)}")


def check_new(records: Records, name: str) -> None:
    """Raise InvalidInput for an invalid name, and Refused if an operator has it."""
    if not _NAME.fullmatch(name):
        raise InvalidInput(
            f"invalid operator name {printable(name, 80)!r}", "use up to 64 letters, digits and the characters @._+-"
        )
    if records.operator(name) is not None:
        raise Refused(
            f"operator {name} already exists", f"choose another name, or run `kfctl operator revoke {name}` first"
        )


def add_local_admin(records: Records, name: str, key_hash: str) -> None:
    """Accept a key for root on the coordinator's host. Keys that had a lower role under this name stop working."""
    keys = [key_hash]
    kubernetes_user = ""
    existing = records.operator(name)
    if existing is not None and existing.role == "admin":
        keys.extend(existing.key_hashes)
        kubernetes_user = existing.kubernetes_user
    unique_keys = tuple(dict.fromkeys(keys))
    records.put_operator(
        OperatorRecord(name, unique_keys[:KEYS_KEPT], "admin", local_key=key_hash, kubernetes_user=kubernetes_user)
    )


def new_kubernetes_user(name: str) -> str:
    """Return a Kubernetes user name for an operator that no certificate has had before.

    It ends in a random number, because a restore would make a counter repeat itself.
    """
    suffix = f":{secrets.token_hex(6)}"
    # The names that root issues on the coordinator's host are not validated.
    readable_part = OPERATOR_USER_PREFIX + "".join(_NAME.findall(name))
    return readable_part[: MAX_NAME - len(suffix)] + suffix


def kubernetes_admins(records: Records) -> list[str]:
    """Return the sorted Kubernetes user names of the operators whose kubeconfigs must work.

    A backup brings back revoked operators. Until its restore is confirmed, only root on the coordinator's host counts.
    """
    admins = [operator for operator in records.operators() if operator.role == "admin" and operator.kubernetes_user]
    if records.are_operators_unconfirmed():
        admins = [operator for operator in admins if operator.local_key]
    return sorted(operator.kubernetes_user for operator in admins)


def set_role(records: Records, name: str, role: OperatorRole | None, *, force: bool, dry_run: bool) -> list[str]:
    """Change an operator's role, or revoke the operator if `role` is None. Return the IDs of the deleted tokens.

    Lowering the role deletes the tokens that the operator created. A former admin who becomes one again does not get
    the old kubeconfigs back. Raises Refused for an unknown operator, and if no admin would remain. `force` allows that
    if `kfctl init` can create a new one, which needs a single coordinator.
    """
    operator = records.operator(name)
    if operator is None:
        raise Refused(f"operator {printable(name, 80)} not found", "run `kfctl operator list`")
    token_ids: list[str] = []
    is_lowered = not includes(role, operator.role)
    if is_lowered:
        _require_another_admin(records, name, force=force)
        token_ids = [token.id for token in records.tokens() if token.created_by == name]
    if dry_run:
        return token_ids
    with records.transaction():
        for token_id in token_ids:
            records.delete_token(token_id)
        if role is None:
            records.delete_operator(name)
        elif role == "admin" and operator.role != "admin":
            records.put_operator(replace(operator, role=role, kubernetes_user=""))
        else:
            records.put_operator(replace(operator, role=role))
    return token_ids


def _require_another_admin(records: Records, name: str, *, force: bool) -> None:
    """Raise Refused if `name` is the only admin with a key, unless forced and `kfctl init` can create a new one."""
    admins = [operator.name for operator in records.operators() if operator.role == "admin" and operator.key_hashes]
    if admins != [name]:
        return
    cluster = records.cluster()
    is_state_in_etcd = cluster is not None and cluster.store_epoch != 0
    if is_state_in_etcd:
        raise Refused(
            f"{name} is the last admin, and `kfctl init` cannot create one while the coordinator state is in etcd",
            "run `kfctl operator create` to create another admin first",
        )
    if not force:
        raise Refused(
            f"{name} is the last admin",
            "create another admin first; or pass --force, and run `kfctl init` as root on the coordinator's host",
        )
