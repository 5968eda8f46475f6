"""Detached signatures, in the format of `cosign sign-blob --key` and `openssl dgst -sha256 -sign`.

A key is ECDSA P-256, or RSA (PKCS #1 v1.5) with at least 2048 bits, in PEM. The signature covers the SHA-256 of a
file's exact bytes. It is stored next to the file as NAME.sig: in base64, raw, or in a Sigstore bundle (JSON).
"""

import base64
import contextlib
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
lazy from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives import hashes
lazy from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
lazy from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
lazy from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from kubefort.errors import InvalidInput, Refused
from kubefort.system import files, untrusted_files

SUFFIX = ".sig"
MAX_SIGNATURE_BYTES = 64 << 10
MAX_KEY_BYTES = 16 << 10
_EXPECTED = "ECDSA P-256, or RSA with at least 2048 bits"


class _MessageSignature(msgspec.Struct):
    signature: bytes


class _SigstoreBundle(msgspec.Struct, rename="camel"):
    message_signature: _MessageSignature


@dataclass(frozen=True)
class SignedFile:
    """A file and its signature (b"" if it has none), read once, so that what is verified is also what is used."""

    path: Path
    content: bytes
    signature: bytes

    @classmethod
    def read(cls, path: Path, limit: int) -> SignedFile:
        """Read a file of at most `limit` bytes. Raises OSError like kubefort.system.untrusted_files.read."""
        content = untrusted_files.read(path.parent, path.name, limit)
        signature = b""
        with contextlib.suppress(FileNotFoundError):
            signature = untrusted_files.read(path.parent, path.name + SUFFIX, MAX_SIGNATURE_BYTES)
        return cls(path, content, signature)

    def write(self, directory: Path) -> None:
        """Write the signature, if any, and then the file into `directory`."""
        if self.signature:
            files.write(directory / (self.path.name + SUFFIX), self.signature)
        files.write(directory / self.path.name, self.content)

    def verify(self, keys: Sequence[str], hint: str) -> str:
        """Return the fingerprint of the public key that signed the file, or "" if there are no `keys`.

        Raises Refused with `hint` if none of the keys signed it.
        """
        if not keys:
            return ""
        for pem in keys:
            key = public_key(pem)
            if any(_is_valid(key, signature, self.content) for signature in _decodings(self.signature)):
                return fingerprint(pem)
        if self.signature:
            problem = "was changed after it was signed, or was signed with another key"
        else:
            problem = f"is not signed: {self.path.name}{SUFFIX} is missing or empty"
        expected_signers = " or ".join(map(fingerprint, keys))
        raise Refused(f"{self.path} {problem} (expected a signature by {expected_signers})", hint)


def public_key(pem: str) -> EllipticCurvePublicKey | RSAPublicKey:
    """Parse one public key. Raises InvalidInput, which never quotes the text: it may be a private key."""
    key = None
    if len(pem) <= MAX_KEY_BYTES and pem.count("-----BEGIN") == 1:
        with contextlib.suppress(ValueError, UnsupportedAlgorithm):
            key = load_pem_public_key(pem.encode())
    if key is None:
        raise InvalidInput("expected one public key in PEM, starting with -----BEGIN PUBLIC KEY-----")
    if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1):
        return key
    if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048:
        return key
    raise InvalidInput(f"unsupported type of key (expected {_EXPECTED})")


def fingerprint(pem: str) -> str:
    """Return "sha256:" and the first 16 digits of the hash of a public key in DER. Raises InvalidInput."""
    der = public_key(pem).public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return f"sha256:{hashlib.sha256(der).hexdigest()[:16]}"


def _decodings(signature: bytes) -> list[bytes]:
    """Return the signatures that a .sig file may stand for: as it is, in base64, or in a Sigstore bundle."""
    decodings = [signature]
    with contextlib.suppress(ValueError):
        decodings.append(base64.b64decode(b"".join(signature.split()), validate=True))
    with contextlib.suppress(ValueError, msgspec.MsgspecError, RecursionError):
        decodings.append(msgspec.json.decode(signature, type=_SigstoreBundle).message_signature.signature)
    return decodings


def _is_valid(key: EllipticCurvePublicKey | RSAPublicKey, signature: bytes, content: bytes) -> bool:
    try:
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, content, ec.ECDSA(hashes.SHA256()))
        else:
            key.verify(signature, content, padding.PKCS1v15(), hashes.SHA256())
    except InvalidSignature:
        return False
    return True
