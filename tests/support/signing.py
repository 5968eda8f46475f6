"""Create signing keys, signatures and tiny releases."""

from pathlib import Path

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from kubefort.system import files


def key_pair(path: Path) -> str:
    """Write a new private key to `path`, and return its public key in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    files.write(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def sign(directory: Path, key: Path) -> Path:
    """Sign a bundle or a release, and return its directory."""
    file = next(filter(Path.exists, (directory / "manifest.json", directory / "SHA256SUMS")))
    private_key = load_pem_private_key(key.read_bytes(), password=None)
    assert isinstance(private_key, ec.EllipticCurvePrivateKey)
    files.write(Path(f"{file}.sig"), private_key.sign(file.read_bytes(), ec.ECDSA(hashes.SHA256())))
    return directory


def release(directory: Path, version: str) -> Path:
    """Write a release with a package for each of two architectures, and return its directory."""
    names = [f"kubefort_{version}_{machine}.deb" for machine in ("amd64", "arm64")]
    for name in names:
        files.write(directory / name, name)
    files.write(directory / "SHA256SUMS", "".join(f"{files.sha256(directory / name)}  {name}\n" for name in names))
    return directory
