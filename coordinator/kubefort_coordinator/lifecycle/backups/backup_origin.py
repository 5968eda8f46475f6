"""Tell a backup that the cluster wrote from one that anyone with the operator's public key wrote.

A backup has the private key of every version of the fleet CA, and age lets only a recipient read or change a file. A
backup with the key behind a trusted CA certificate hash was therefore written by someone who had that key. A signature
with the key would prove no more. The certificates in a backup prove nothing, because they are public.
"""

import hashlib
import re
from collections.abc import Collection, Mapping

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document

from kubefort_coordinator.lifecycle.backups.backup_coverage import RECEIPT, Receipt

_FLEET_CA_KEY = re.compile(r"pki/fleet-ca(\.v[0-9]+)?\.key")


def ca_cert_hashes(state: Mapping[str, bytes]) -> list[str]:
    """Return the hashes of the fleet CAs whose private keys are in a backup, oldest first. Raises InvalidInput."""
    key_files = [name for name in state if _FLEET_CA_KEY.fullmatch(name)]
    key_files.sort(key=lambda name: (len(name), name))  # by version: v9 comes before v10
    hashes = []
    for name in key_files:
        try:
            # This also fails if the public key in the file does not belong to the private one.
            public_key = serialization.load_pem_private_key(state[name], None).public_key()
        except ValueError, TypeError, UnsupportedAlgorithm:
            continue
        encoded = public_key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        hashes.append(f"sha256:{hashlib.sha256(encoded).hexdigest()}")
    if not hashes:
        raise InvalidInput("the file is not a backup: it has no valid key of a fleet CA", "use another backup")
    return hashes


def verify(state: Mapping[str, bytes], name: str, secret: str, trusted: Collection[str]) -> str | None:
    """Check that the cluster wrote the backup `name`, which `secret` has decrypted.

    The proof is a fleet CA with one of the hashes in `trusted` or, if that is empty, a passphrase as the `secret`.
    Return None if there is proof, and otherwise a warning. Raises Refused if no hash in `trusted` matches.
    """
    hashes = ca_cert_hashes(state)
    newest_hash = hashes[-1]
    if trusted and set(trusted).isdisjoint(hashes):
        raise Refused(
            f"cannot verify {name}: it has the CA certificate hash {newest_hash}, expected {' or '.join(trusted)}",
            "it is forged, from another cluster, or older than a rotation of the fleet CA; use another backup, or, "
            "only if you know that your cluster had that hash, pass it with --ca-cert-hash",
        )
    is_passphrase = not secret.startswith("AGE-SECRET-KEY-")
    if trusted or is_passphrase:
        return None
    return (
        f"nothing verifies {name}: anyone with your public key could have written it, and would control the cluster; "
        f"if you have kept a CA certificate hash or a join command, pass --ca-cert-hash (the backup has {newest_hash})"
    )


def created(state: Mapping[str, bytes]) -> float:
    """Return when a backup was saved, in seconds since 1970, whatever its name says. Raises InvalidInput."""
    return document.decode(state.get(RECEIPT, b""), Receipt, "the backup's receipt").created
