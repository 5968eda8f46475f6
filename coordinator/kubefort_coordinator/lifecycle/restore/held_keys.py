"""Rebuild the versions of a cluster key from the files of the control-plane hosts. No I/O.

A host has the private key of its active version only, but the public parts of both versions during a rotation. The
digests in its spec say which file belongs to which version, also if the host has not fetched the newest file yet.
"""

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
    if key == "encryption":
        return _encryption_config_versions(specs, files)
    return _key_pair_versions(key, specs, files)


def _contents_in_spec(spec: NodeSpec, secret_name: str, files: Files) -> list[bytes]:
    """Return the contents of a secret that have the digest that `spec` lists for it."""
    digest = spec.secrets.get(secret_name)
    return [content for name, content in files if name == secret_name and hashlib.sha256(content).hexdigest() == digest]


def _encryption_config_versions(specs: Sequence[NodeSpec], files: Files) -> dict[int, dict[str, bytes]]:
    (secret_name,) = SECRETS["encryption"]
    claims = []
    for spec in specs:
        for content in _contents_in_spec(spec, secret_name, files):
            for version, config in split_encryption_config(content).items():
                claims.append((version, config.encode()))
    configs = _require_agreement("encryption", claims)
    return {version: {secret_name: config} for version, config in configs.items()}


def _key_pair_versions(key: Key, specs: Sequence[NodeSpec], files: Files) -> dict[int, dict[str, bytes]]:
    """Find the private key and the certificate of each version, by the public key that they share."""
    public_name, private_name = SECRETS[key][:2]
    public_keys = _public_key_of_each_version(key, specs, files)
    private_keys = _by_public_key(content for name, content in files if name == private_name)
    public_pems = []
    for name, content in files:
        if name == public_name:
            public_pems += _PEM.findall(content)
    certificates = _by_public_key(public_pems)

    versions = {}
    for version, public_key in public_keys.items():
        if public_key not in private_keys:
            continue
        if key == "service-account":  # it has no certificate, and the keystore derives pki/sa.pub
            versions[version] = {private_name: private_keys[public_key]}
        elif public_key in certificates:
            versions[version] = {private_name: private_keys[public_key], public_name: certificates[public_key]}
    return versions


def _public_key_of_each_version(key: Key, specs: Sequence[NodeSpec], files: Files) -> dict[int, bytes]:
    """Return version → public key (DER), according to the hosts' specs. Raises InvalidInput."""
    public_name, private_name = SECRETS[key][:2]
    claims = []
    for spec in specs:
        versions = spec.key_versions.get(key, (1,))  # the active one is first
        for private_key in _contents_in_spec(spec, private_name, files):
            claims.append((versions[0], _public_key(private_key)))
        # The public file has one PEM block for each version, in the same order.
        for public_file in _contents_in_spec(spec, public_name, files):
            for version, pem in zip(versions, _PEM.findall(public_file), strict=False):
                claims.append((version, _public_key(pem)))
    return _require_agreement(key, claims)


def _require_agreement(key: Key, claims: Sequence[tuple[int, bytes]]) -> dict[int, bytes]:
    """Return pairs of version and content as a dict. Raises InvalidInput if a version has different contents."""
    by_version = dict(claims)
    for version, content in claims:
        if by_version[version] != content:
            raise InvalidInput(f"the hosts have different keys for version {version} of the {key} key")
    return by_version


def _by_public_key(pems: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return public key (DER) → PEM. Leave out what cannot be parsed: a host also sets aside a damaged file."""
    by_public_key = {}
    for pem in set(pems):
        with contextlib.suppress(InvalidInput):
            by_public_key[_public_key(pem)] = pem
    return by_public_key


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
