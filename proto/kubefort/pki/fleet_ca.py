"""The names of the versions of a fleet CA, and the CA bundles that clients trust while it is rotated."""

import hashlib
import re

from kubefort.pki import identity

FIRST_NAME = "kubefort-fleet-ca"


def common_name(version: int, fleet: str) -> str:
    """Return the common name of a later version of the CA. It carries the `fleet_id` of the first version."""
    return f"{FIRST_NAME}-{fleet}-v{version}"


def fleet_id(ca: str) -> str:
    """Return 12 hex digits that all versions of a fleet CA (PEM) share. They guard against mistakes, not attacks."""
    name = identity.subject_names(identity.load_certificate(ca)).common_name
    later_version = re.fullmatch(rf"{FIRST_NAME}-(?P<fleet>[0-9a-f]{{12}})-v[0-9]+", name)
    if later_version is not None:
        return later_version["fleet"]
    return identity.certificate_hash(ca)[-12:]


def certificates(bundle: str) -> list[str]:
    """Return the certificates in a PEM bundle, in order."""
    end = "-----END CERTIFICATE-----\n"
    return [part + end for part in bundle.split(end) if part.strip()]


def digest(bundle: str) -> str:
    """Return the SHA-256 (hex) with which an agent reports the bundle that it trusts."""
    return hashlib.sha256(bundle.encode()).hexdigest()
