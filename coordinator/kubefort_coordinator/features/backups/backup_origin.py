"""Tell a backup that the cluster wrote from one that anyone with the operator's public key wrote.

A backup has the private key of every version of the fleet CA, and age lets only a recipient read or change a file. A
backup with the key behind a trusted CA certificate hash was therefore written by someone who had that key. A signature
with the key would prove no more. The certificates in a backup prove nothing, because they are public.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document

from kubefort_coordinator.features.backups.backup_coverage import RECEIPT, Receipt

_KEY = re.compile(r"pki/fleet-ca(\.v[0-9]+)?\.key")


def ca_cert_hashes(state: Mapping[str, bytes]) -> list[str]:
    """Return the hashes of the fleet CAs whose private keys are in a backup, oldest first. Raises InvalidInput."""
    found = []
    for name in sorted(filter(_KEY.fullmatch, state), key=lambda name: (len(name), name)):
        try:  # this also fails if the public key in the file does not belong to the private one
            public = serialization.load_pem_private_key(state[name], None).public_key()
        except (ValueError, TypeError, UnsupportedAlgorithm):
            continue
        info = public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        found.append(f"sha256:{hashlib.sha256(info).hexdigest()}")
    if not found:
        raise InvalidInput("the file is not a backup: it has no valid key of a fleet CA", "use another backup")
    return found


def verify(state: Mapping[str, bytes], name: str, secret: str, trusted: Collection[str]) -> str:
    """Check who wrote the backup `name`, which `secret` has decrypted. Return why that is unknown, or "".

    Raises Refused if it has none of the fleet CAs with the hashes `trusted`. Without any, only a passphrase is proof.
    """
    found = ca_cert_hashes(state)
    if trusted and set(trusted).isdisjoint(found):
        raise Refused(
            f"cannot verify {name}: it has the CA certificate hash {found[-1]}, expected {' or '.join(trusted)}",
            "it is forged, from another cluster, or older than a rotation of the fleet CA; use another backup, or, "
            "only if you know that your cluster had that hash, pass it with --ca-cert-hash",
        )
    if trusted or not secret.startswith("AGE-SECRET-KEY-"):
        return ""
    return (
        f"nothing verifies {name}: anyone with your public key could have written it, and would control the cluster; "
        f"if you have kept a CA certificate hash or a join command, pass --ca-cert-hash (the backup has {found[-1]})"
    )


def created(state: Mapping[str, bytes]) -> float:
    """Return when a backup was saved, in seconds since 1970, whatever its name says. Raises InvalidInput."""
    return document.decode(state.get(RECEIPT, b""), Receipt, "the backup's receipt").created
