"""Keys, CSRs, CA certificate hashes, client certificates on disk, and the gRPC channels that use them.

cryptography and grpc are imported lazily, so that a command that needs neither starts quickly.
"""

import contextlib
import datetime
import hashlib
import json
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

lazy import grpc
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes, serialization
lazy from cryptography.hazmat.primitives.asymmetric import ec, rsa
lazy from cryptography.x509 import Certificate, CertificateSigningRequest, ObjectIdentifier
lazy from cryptography.x509.oid import NameOID

from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable, describe
from kubefort.system import files

SERVER_NAME = "kubefort-coordinator"
AGENTS = "kubefort:agents"
OPERATORS = "kubefort:operators"
PENDING = "pending.json"
"""The file that holds a whole identity while its three files are being replaced."""

NO_RETRY_OPTIONS = ("grpc.enable_retries", 0)
"""Disables gRPC's transparent retries. On a connection that the server is closing, gRPC retries a call endlessly and
without delay, using gigabytes within seconds. Callers have their own retries with backoff."""

PING_S = 10.0
FAILOVER_PING_S = 3.0
"""Seconds of silence after which a client pings a single coordinator, and replicated coordinators."""

_OPTIONS: tuple[tuple[str, int], ...] = (
    NO_RETRY_OPTIONS,
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 200),
    # This is also the connect timeout: a busy host needs more than a second for the TLS handshake.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    ("grpc.max_reconnect_backoff_ms", 5_000),
    ("grpc.max_receive_message_length", 16 << 20),
)

_FAILOVER_OPTIONS = {
    "grpc.keepalive_timeout_ms": 4_000,
    "grpc.http2.ping_timeout_ms": 4_000,
    "grpc.max_reconnect_backoff_ms": 1_000,
}
"""Shorter timeouts for replicated coordinators, so that clients fail over quickly."""

_LARGE_FLEET_OPTIONS = {"grpc.initial_reconnect_backoff_ms": 5_000, "grpc.max_reconnect_backoff_ms": 5_000}
"""gRPC reconnects until its channel is closed. Thousands of busy hosts that are slow to close it would flood a port."""


def new_key(algorithm: str = "ECDSA-P256") -> str:
    """Generate a private key (PKCS #8, PEM). `algorithm` is a KeyAlgorithm, such as RSA-2048."""
    key: Any
    if algorithm in ("ECDSA-P256", "ECDSA-P384"):
        key = ec.generate_private_key(ec.SECP256R1() if algorithm == "ECDSA-P256" else ec.SECP384R1())
    elif algorithm in ("RSA-2048", "RSA-3072", "RSA-4096"):
        key = rsa.generate_private_key(public_exponent=65537, key_size=int(algorithm.removeprefix("RSA-")))
    else:
        raise InvalidInput(
            f"key algorithm {algorithm!r} is not one of ECDSA-P256, ECDSA-P384, RSA-2048, RSA-3072, RSA-4096"
        )
    pem: bytes = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return pem.decode()


def new_csr(key: str, common_name: str) -> str:
    """Return a CSR (PKCS #10, PEM) that proves possession of `key`."""
    private_key: Any = serialization.load_pem_private_key(key.encode(), None)
    # The signer sets the subject, so this one is only a hint. X.509 limits a common name to 64 characters.
    attributes = [x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])] if common_name else []
    subject = x509.Name(attributes)
    request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(private_key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM).decode()


def load_certificate(data: str | bytes) -> Certificate:
    """Parse a certificate from PEM (str) or DER (bytes). Raises InvalidInput."""
    try:
        if isinstance(data, bytes):
            return x509.load_der_x509_certificate(data)
        return x509.load_pem_x509_certificate(data.encode())
    except ValueError as error:
        raise InvalidInput(f"not a certificate: {error}") from error


def public_key_hash(holder: Certificate | CertificateSigningRequest) -> str:
    """Return the public key's hash in kubeadm's format: "sha256:" and the digest of its SubjectPublicKeyInfo."""
    info = holder.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return f"sha256:{hashlib.sha256(info).hexdigest()}"


class SubjectNames(NamedTuple):
    organization: str
    common_name: str


def subject_names(holder: Certificate | CertificateSigningRequest) -> SubjectNames:
    """Return the subject's first organization and its common name, with "" for a missing attribute."""

    def first_value(oid: ObjectIdentifier) -> str:
        attributes = holder.subject.get_attributes_for_oid(oid)
        return str(attributes[0].value) if attributes else ""

    return SubjectNames(first_value(NameOID.ORGANIZATION_NAME), first_value(NameOID.COMMON_NAME))


def organizations(certificate: Certificate) -> list[str]:
    """Return all organizations of the subject. Kubernetes reads them as the user's groups."""
    attributes = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    return [str(attribute.value) for attribute in attributes]


def certificate_hash(certificate: str) -> str:
    """Return the hash of a PEM certificate's public key, as used by --ca-cert-hash."""
    return public_key_hash(load_certificate(certificate))


def not_after(certificate: str) -> float:
    """Return the expiry of a PEM certificate as a Unix time."""
    return load_certificate(certificate).not_valid_after_utc.timestamp()


class NoHandshake(Unavailable):
    """The server accepted the connection, but closed it or stayed silent, as a busy coordinator does."""


class UnknownCA(Refused):
    """No certificate of the server has the expected hash."""


def fetch_ca(address: str, ca_cert_hash: str, timeout: float = 10.0) -> str:
    """Fetch the PEM CA certificate with the hash `ca_cert_hash` from the server at `address` (host:port). Blocks.

    Raises:
        Refused: No certificate of the server matches, or the local clock is outside their validity period.
        Unavailable: The server does not respond.
    """
    chain = [load_certificate(der) for der in _fetch_unverified_chain(address, timeout)]
    for certificate in chain:
        if public_key_hash(certificate) == ca_cert_hash.lower():
            _check_time(chain)
            return certificate.public_bytes(serialization.Encoding.PEM).decode()
    raise UnknownCA(
        f"cannot verify the coordinator at {address}: no certificate matches the CA certificate hash {ca_cert_hash}",
        "copy the join command from `kfctl token create` again; a rotation of the fleet CA changes the hash. "
        "If it is current, another server is using this address",
    )


def _fetch_unverified_chain(address: str, timeout: float) -> list[bytes]:
    """Return the certificates (DER) that the server at `address` presents. Raises NoHandshake or Unavailable."""
    host, _, port = address.rpartition(":")
    has_connected = False
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout) as connection:
            has_connected = True
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE  # the caller verifies the hash instead
            context.set_alpn_protocols(["h2"])
            with context.wrap_socket(connection, server_hostname=SERVER_NAME) as tls_connection:
                return tls_connection.get_unverified_chain()
    except (OSError, ValueError) as error:
        message = f"cannot connect to {address}: {describe(error)}"
        hint = "check the address, and run `systemctl status kubefort-coordinator` on that host"
        is_silent_or_closed = isinstance(
            error, (TimeoutError, ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
        )
        if has_connected and is_silent_or_closed:
            raise NoHandshake(message, hint) from error
        raise Unavailable(message, hint) from error


def _check_time(chain: list[Certificate]) -> None:
    """Raise Refused if the local clock is outside a certificate's validity period. TLS would not give the reason."""
    now = datetime.datetime.now(datetime.UTC)
    for certificate in chain:
        begin = certificate.not_valid_before_utc
        end = certificate.not_valid_after_utc
        if not begin <= now <= end:
            raise Refused(
                f"the clock of this host is at {now:%Y-%m-%d %H:%M} UTC, but the coordinator's certificate is valid "
                f"from {begin:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M}",
                "correct the clock, for example with `systemctl restart systemd-timesyncd` or chrony",
            )


@dataclass(frozen=True)
class Identity:
    """A client certificate with its private key and the certificates of the CAs that it trusts, all PEM."""

    key: str
    certificate: str
    ca: str

    @classmethod
    def load(cls, directory: Path) -> Identity:
        """Read the files that `save` wrote. Raises Unavailable if they are missing or damaged."""
        try:
            pems = [(directory / name).read_text(errors="replace") for name in ("tls.key", "tls.crt", "ca.crt")]
            # While `replace` runs, and after it has crashed, those three files may not belong together.
            with contextlib.suppress(FileNotFoundError):
                pems = json.loads((directory / PENDING).read_text())
        except FileNotFoundError as error:
            raise Unavailable(
                f"no client certificate in {directory}", "run `kfctl init` on the first host, or `kfctl join` on others"
            ) from error
        if any(files.is_torn(pem.encode()) for pem in pems):
            raise Unavailable(f"the client certificate in {directory} is damaged", "run `kfctl doctor` for the fix")
        return cls(*pems)

    def save(self, directory: Path) -> None:
        """Write tls.key, tls.crt and ca.crt durably, readable only by the owner."""
        files.make_directory(directory, 0o700)
        files.write(directory / "ca.crt", self.ca, 0o600)
        files.write(directory / "tls.key", self.key, 0o600)
        files.write(directory / "tls.crt", self.certificate, 0o600)
        files.remove(directory / PENDING)

    def replace(self, directory: Path) -> None:
        """Like `save`, but after a crash `load` returns either the previous identity or this one, never a mixture."""
        files.write(directory / PENDING, json.dumps([self.key, self.certificate, self.ca]), 0o600)
        self.save(directory)

    @property
    def key_hash(self) -> str:
        return certificate_hash(self.certificate)

    @property
    def common_name(self) -> str:
        return subject_names(load_certificate(self.certificate)).common_name

    @property
    def expires(self) -> datetime.datetime:
        """Return the certificate's expiry in UTC."""
        return load_certificate(self.certificate).not_valid_after_utc

    @property
    def lifetime_remaining(self) -> float:
        """Return the remaining fraction of the certificate's validity period, which is negative after it expires."""
        certificate = load_certificate(self.certificate)
        lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
        return (certificate.not_valid_after_utc - datetime.datetime.now(datetime.UTC)) / lifetime


def _is_replicated(address: str) -> bool:
    """Return whether `address` lists several coordinators, as IP:port,IP:port."""
    return "," in address


def ping_interval(address: str) -> float:
    """Return the default seconds between pings on a channel to `address`."""
    return FAILOVER_PING_S if _is_replicated(address) else PING_S


def _channel(address: str, credentials: Any, ping_s: float | None = None) -> grpc.aio.Channel:
    """Open a TLS channel that pings every `ping_s` seconds (default: `ping_interval`)."""
    options: dict[str, object] = dict(_OPTIONS)
    options["grpc.ssl_target_name_override"] = SERVER_NAME
    options["grpc.enable_http_proxy"] = 0
    options["grpc.keepalive_time_ms"] = round(1000 * (ping_s or ping_interval(address)))
    target = address
    if _is_replicated(address):
        # With these schemes, gRPC takes a list, and uses the first address that responds.
        scheme = "ipv6" if "[" in address else "ipv4"
        target = f"{scheme}:{address}"
        options.update(_FAILOVER_OPTIONS)
    # The coordinator asks for slower pings if its fleet is large.
    if ping_s is not None and ping_s > PING_S:
        options.update(_LARGE_FLEET_OPTIONS)
    return grpc.aio.secure_channel(target, credentials, options=tuple(options.items()))


def channel(address: str, identity: Identity, ping_s: float | None = None) -> grpc.aio.Channel:
    """Return an mTLS channel to FleetService and ControlService at `address`: host:port, or IP:port,IP:port."""
    credentials = grpc.ssl_channel_credentials(
        identity.ca.encode(), identity.key.encode(), identity.certificate.encode()
    )
    return _channel(address, credentials, ping_s)


def enrolment_channel(address: str, ca: str) -> grpc.aio.Channel:
    """Return a channel to EnrolmentService at `address` (host:port) that verifies the server with `ca` (PEM)."""
    return _channel(address, grpc.ssl_channel_credentials(ca.encode()))


def as_error(error: grpc.aio.AioRpcError) -> KubefortError:
    """Convert a gRPC error to a KubefortError. The details give message and hint; the status code gives the type."""
    code = error.code()
    message, _, hint = (error.details() or code.name).partition("\n")
    if code is grpc.StatusCode.INVALID_ARGUMENT:
        return InvalidInput(message, hint)
    if code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
        return Unavailable(message, hint)
    if code in (
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.FAILED_PRECONDITION,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
    ):
        return Refused(message, hint)
    return KubefortError(message, hint)
