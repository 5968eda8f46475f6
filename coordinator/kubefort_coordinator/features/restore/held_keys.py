"""Rebuild the versions of a cluster key from the files of the control-plane hosts. No I/O.

A host has the private key of its active version only, but the public parts of both versions during a rotation. The
digests in its spec say which file belongs to which version, also if the host has not fetched the newest file yet.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterable, Sequence

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.keys import SECRETS, Key

from kubefort_coordinator.core.pki.keystore import split_encryption_config

Files = Sequence[tuple[str, bytes]]
"""The name and a content of each secret. A name can repeat."""

_PEM = re.compile(rb"-----BEGIN [A-Z ]+-----\n[A-Za-z0-9+/=\n]+-----END [A-Z ]+-----\n")


def complete_versions(key: Key, specs: Sequence[NodeSpec], files: Files) -> dict[int, dict[str, bytes]]:
    """Return version → secret name → content, for each version of which `files` has every part.

    Raises InvalidInput if a file cannot be parsed, or if the hosts have different keys for one version.
    """

    def wanted(spec: NodeSpec, name: str) -> list[bytes]:
        digest = spec.secrets.get(name)
        return [each for own, each in files if own == name and hashlib.sha256(each).hexdigest() == digest]

    if key == "encryption":
        (name,) = SECRETS[key]
        configs = (split_encryption_config(each) for spec in specs for each in wanted(spec, name))
        found = _unique(key, [(version, each.encode()) for config in configs for version, each in config.items()])
        return {version: {name: content} for version, content in found.items()}
    public, private = SECRETS[key][:2]
    claims = []
    for spec in specs:
        versions = spec.key_versions.get(key, (1,))
        claims += [(versions[0], _public_key(each)) for each in wanted(spec, private)]
        for bundle in wanted(spec, public):
            claims += zip(versions, map(_public_key, _PEM.findall(bundle)), strict=False)
    parts = {private: _by_public_key(each for name, each in files if name == private)}
    if key != "service-account":  # the keystore derives pki/sa.pub
        parts[public] = _by_public_key(one for name, each in files if name == public for one in _PEM.findall(each))
    return {
        version: {name: known[holder] for name, known in parts.items()}
        for version, holder in _unique(key, claims).items()
        if all(holder in known for known in parts.values())
    }


def _unique(key: Key, claims: Sequence[tuple[int, bytes]]) -> dict[int, bytes]:
    found = dict(claims)
    if disputed := [version for version, content in claims if found[version] != content]:
        raise InvalidInput(f"the hosts have different keys for version {disputed[0]} of the {key} key")
    return found


def _by_public_key(contents: Iterable[bytes]) -> dict[bytes, bytes]:
    """Leave out what cannot be parsed: a host also sets aside a file that was damaged."""
    found = {}
    for each in set(contents):
        with contextlib.suppress(InvalidInput):
            found[_public_key(each)] = each
    return found


def _public_key(pem: bytes) -> bytes:
    """Return the public key (DER) of a certificate, a public key or a private key."""
    try:
        if pem.startswith(b"-----BEGIN PUBLIC KEY"):
            public = serialization.load_pem_public_key(pem)
        elif b"-----BEGIN CERTIFICATE" in pem:
            public = x509.load_pem_x509_certificate(pem).public_key()
        else:
            public = serialization.load_pem_private_key(pem, None).public_key()
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidInput("a file is not a PEM certificate or key") from error
    return public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
