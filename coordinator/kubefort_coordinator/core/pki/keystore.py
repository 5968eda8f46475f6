"""The coordinator's CAs, keys and secrets on disk, and which hosts may fetch them."""

import base64
import dataclasses
import ipaddress
import os
import re
import secrets
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.certificates import CA_COMMON_NAMES
from kubefort.kubeadm.certificates import CertificateAuthority as CAName
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import CONTROL_PLANE, KeyAlgorithm, Role
from kubefort.model.settings.keys import SECRETS, SIGNING, Key
from kubefort.pki import fleet_ca, identity
from kubefort.pki.ca import CA_LIFETIME, CertificateAuthority
from kubefort.system import file_status, files
from kubefort.system.paths import FLEET_CA, LOCAL_OPERATOR

from kubefort_coordinator.core.state.records.documents import FleetCARecord
from kubefort_coordinator.core.util import encryption, off_loop

SERVICE_KEY = "service-key-"
"""Followed by a version: the secret that authenticates the advertisements of Service addresses."""

_MAX_PREVIEWED_BYTES = 16 << 20
_ENCRYPTION_KEY_NAME = re.compile(r"key(?P<version>[0-9]{1,6})(-[0-9a-f]+)?")
_ENCRYPTION_SECRET = re.compile(r"[A-Za-z0-9+/]{43}=")
_CA_STEMS: dict[CAName, str] = {"kubernetes": "ca", "etcd": "etcd/ca", "front-proxy": "front-proxy-ca"}
_SECRETS_FOR_ALL_HOSTS = ("pki/ca.crt",)
_SECRETS_FOR_CONTROL_PLANES = (
    *_SECRETS_FOR_ALL_HOSTS,
    "pki/ca.key",
    SIGNING,
    "pki/etcd/ca.crt",
    "pki/etcd/ca.key",
    "pki/front-proxy-ca.crt",
    "pki/front-proxy-ca.key",
    "pki/sa.key",
    "pki/sa.pub",
    "encryption-config",
)


class _EncryptionKey(NamedTuple):
    """A key with which the API server encrypts Secrets. `secret` is 32 bytes in base64."""

    name: str
    secret: str


def may_fetch(role: Role, secret: str) -> bool:
    """Return whether a host with this role may fetch the named secret."""
    if role == CONTROL_PLANE:
        return secret in _SECRETS_FOR_CONTROL_PLANES or re.fullmatch(r"(vip|store)-key-[0-9]+", secret) is not None
    return secret in _SECRETS_FOR_ALL_HOSTS


class Pki:
    """The CAs and secrets in the coordinator's directory.

    CAs and encryption keys are created once, by `ensure_fleet_ca` and `ensure_cluster_keys`. After that they are only
    read. A missing file raises KubefortError, because a silently regenerated key would be worse than none.
    """

    def __init__(self, directory: Path, fleet: Callable[[], FleetCARecord] = FleetCARecord) -> None:
        self._directory = directory
        self._fleet_record = fleet
        self._fleet_cas: dict[int, CertificateAuthority] = {}
        self._previewed: dict[str, bytes] = {}  # the latest files of dry runs, by reference

    def ensure_fleet_ca(self) -> CertificateAuthority:
        """Return `fleet_ca`. Create the first version if it is missing."""
        if self._fleet_record().version == 1:
            self._make_ca(FLEET_CA, fleet_ca.FIRST_NAME, from_epoch=True)
        return self.fleet_ca

    def ensure_next_fleet_ca(self) -> None:
        """Create the next version of the fleet CA if it is missing. Nothing uses it until a rotation is recorded."""
        version = self._fleet_record().version + 1
        self._make_ca(_versioned(FLEET_CA, version), fleet_ca.common_name(version, self.fleet_id), from_epoch=True)

    def ensure_cluster_keys(
        self, algorithm: KeyAlgorithm, given: Mapping[CAName, CertificateAuthority] | None = None
    ) -> None:
        """Create the cluster's missing CAs and secrets. Call this only before any host has received them.

        `given` are the CAs that the operator provides. One without a key is an external CA.
        """
        for name in _CA_STEMS:
            if given and name in given:
                self._import_ca(name, given[name], algorithm)
            else:
                self._remove_external_ca(name)
        for key in SECRETS:
            self.ensure_key(key, 1, algorithm)

    def _import_ca(self, name: CAName, ca: CertificateAuthority, algorithm: KeyAlgorithm) -> None:
        self.import_secret(f"pki/{_CA_STEMS[name]}.key", ca.key)
        self.import_secret(f"pki/{_CA_STEMS[name]}.crt", ca.certificate)
        is_external = not ca.key
        # The coordinator is a client of the API server and of etcd. Create its key for each now, because that is slow,
        # and the code that first uses the key cannot wait for a thread.
        if is_external and name != "front-proxy":
            self.client_key(name, algorithm)

    def _remove_external_ca(self, name: CAName) -> None:
        """Delete the files of a CA if an earlier attempt stored an external one there, whose key file is empty."""
        key_file = self._directory / _path_of(f"pki/{_CA_STEMS[name]}.key", 1)
        if file_status.exists(key_file) and not key_file.read_bytes():
            files.remove(key_file.with_suffix(".crt"))
            files.remove(key_file)

    def import_secret(self, name: str, content: str | bytes, version: int = 1) -> None:
        """Store a secret that was created elsewhere. A different one in its place is renamed to NAME.replaced."""
        path = self._directory / _path_of(name, version)
        encoded = content.encode() if isinstance(content, str) else content
        if file_status.exists(path) and path.read_bytes() != encoded:
            files.set_aside(path, f"{path.name}.replaced")
        self._create_if_missing(_path_of(name, version), lambda: content)

    def has_key(self, key: Key, version: int) -> bool:
        """Return whether a version of a cluster key is on disk."""
        derived = (SIGNING, "pki/sa.pub")  # these have no file; see `secret`
        names = [name for name in SECRETS[key] if name not in derived]
        return all(file_status.exists(self._directory / _path_of(name, version)) for name in names)

    def client_key(self, name: CAName, algorithm: KeyAlgorithm) -> str:
        """Return the key for the coordinator's client certificate from an external CA. Create it if it is missing."""
        path = f"pki/cluster/coordinator-{name}.key"
        self._make_key(path, algorithm)
        return self._read(path).decode()

    def ensure_key(self, key: Key, version: int, algorithm: KeyAlgorithm) -> None:
        """Create a version of a cluster key if it is missing. Earlier versions are kept; nothing is overwritten."""
        if key == "service-account":
            self._make_key(_path_of("pki/sa.key", version), algorithm)
        elif key == "encryption":
            self._create_if_missing(
                _path_of("encryption-config", version), lambda: _encryption_config([_new_encryption_key(version)])
            )
        else:
            stem = _path_of(f"pki/{_CA_STEMS[key]}", version)
            self._make_ca(stem, CA_COMMON_NAMES[key], algorithm)

    def _trusted_fleet_cas(self) -> list[CertificateAuthority]:
        """Return the fleet CA that signs the server certificate, followed by its successor during a rotation."""
        record = self._fleet_record()
        versions = (record.version, record.version + 1) if record.step == "use" else (record.version,)
        for version in versions:
            if version not in self._fleet_cas:
                ca = self._load_ca(_versioned(FLEET_CA, version))
                self._fleet_cas[version] = dataclasses.replace(ca, from_epoch=True)
        return [self._fleet_cas[version] for version in versions]

    @property
    def fleet_ca(self) -> CertificateAuthority:
        """The CA that signs the certificates of agents and operators.

        They are valid from 1970. A start time would protect nothing, because access depends on the recorded key, but
        one from a clock that was ahead would lock the owner out after the correction.
        """
        return self._trusted_fleet_cas()[-1]

    @property
    def fleet_bundle(self) -> str:
        """The CA certificates (PEM) that the coordinator and its clients trust. The first one signs the server's."""
        return "".join(ca.certificate for ca in self._trusted_fleet_cas())

    @property
    def ca_cert_hash(self) -> str:
        """The hash with which a joining host verifies the server certificate."""
        return identity.certificate_hash(self._trusted_fleet_cas()[0].certificate)

    @property
    def fleet_id(self) -> str:
        """Identifies this fleet. A rotation of the fleet CA does not change it."""
        return fleet_ca.fleet_id(self.fleet_ca.certificate)

    def all_ca_cert_hashes(self) -> list[str]:
        """Return the `ca_cert_hash` of every version of the fleet CA on disk, oldest first. Needs no store."""
        # Shorter names come first, so that version 10 follows version 9.
        paths = sorted(self._directory.glob(f"{FLEET_CA}*.crt"), key=lambda path: (len(path.name), path.name))
        return [identity.certificate_hash(path.read_text()) for path in paths]

    def cluster_ca(self, name: CAName, versions: Sequence[int] = (1,)) -> CertificateAuthority:
        """Return a cluster CA with the key of the first of `versions` and the certificates of all of them."""
        stem = f"pki/{_CA_STEMS[name]}"
        return CertificateAuthority(
            self.secret(f"{stem}.crt", versions).decode(), self.secret(f"{stem}.key", versions).decode()
        )

    def retire_cluster(self) -> None:
        """Move the cluster's CAs, secrets and snapshots to retired-N after its last host is gone. Deletes nothing."""
        number = 1
        while file_status.exists(self._directory / f"retired-{number}"):
            number += 1
        retired = self._directory / f"retired-{number}"

        # Keep a copy of the snapshot key with the snapshots, because joining other coordinators replaces the key.
        snapshot_key = self._directory / "pki/snapshots.key"
        if file_status.exists(snapshot_key) and any(self._directory.glob("snapshots/*.tar")):
            files.make_directory(retired, 0o700)
            files.write(retired / snapshot_key.name, snapshot_key.read_bytes(), 0o600)

        for name in ("pki/cluster", "secrets", "snapshots"):
            path = self._directory / name
            if file_status.is_dir(path):
                files.make_directory(retired, 0o700)
                os.replace(path, retired / path.name)
                files.sync_directory(retired)
                files.sync_directory(path.parent)

    def server(self, address: str, key: str | None = None) -> tuple[str, str]:
        """Return a server's key and certificate chain (PEM). Without `key`, the one that is stored on disk is used.

        The certificate is valid for as long as its CA, whose key is in the same directory, whatever the clock shows.
        """
        ca = self._trusted_fleet_cas()[0]
        if key is None:
            key = self._ensure_server_key()
        dns = [identity.SERVER_NAME, "localhost", socket.gethostname().lower()]
        addresses = ["127.0.0.1", "::1"]
        try:
            addresses.append(str(ipaddress.ip_address(address)))
        except ValueError:
            dns.append(address)
        request = identity.new_csr(key, identity.SERVER_NAME)
        leaf = ca.sign(
            request,
            identity.SERVER_NAME,
            usages=("server",),
            dns_names=dict.fromkeys(dns),
            ip_addresses=addresses,
            at_least_until=identity.not_after(ca.certificate),
        )
        return key, leaf + ca.certificate

    def _ensure_server_key(self) -> str:
        """Return the stored key of the server. Create it if it is missing or damaged."""
        name = f"{_versioned('pki/server', self._fleet_record().version)}.key"
        path = self._directory / name
        if file_status.exists(path) and files.is_torn(path.read_bytes()):
            files.remove(path)  # clients trust the CA, so any key will do
        self._create_if_missing(name, identity.new_key)
        return self._read(name).decode()

    def secret(self, name: str, versions: Sequence[int] = (1,)) -> bytes:
        """Return a cluster secret (see `may_fetch` for the names). The first of `versions` is the active one.

        During a rotation, certificates, public keys and the encryption configuration combine all of `versions`,
        so that a host accepts each. SIGNING, the certificate that goes with the CA's key, and all other secrets have
        only the first.
        """
        if name == "pki/sa.pub":
            return b"".join(_public_key_pem(self._read(_path_of("pki/sa.key", version))) for version in versions)
        if name == SIGNING:
            return self.secret("pki/ca.crt", versions[:1])
        if name == "encryption-config" and max(versions) > 1:
            return _encryption_config(self._readable_keys(versions)).encode()
        if name.endswith(".crt"):
            return b"".join(self._read(_path_of(name, version)) for version in versions)
        return self._read(_path_of(name, versions[0]))

    def encryption_key_names(self, versions: Sequence[int]) -> set[str]:
        """Return PROVIDER:NAME of each key with which an API server that uses `versions` decrypts Secrets."""
        return {f"secretbox:{key.name}" for key in self._readable_keys(versions)}

    def _readable_keys(self, versions: Sequence[int]) -> list[_EncryptionKey]:
        """Return the encryption keys of `versions`, then all earlier ones, which Secrets in a snapshot may need."""
        paths = [_path_of("encryption-config", version) for version in versions]
        for earlier_version in reversed(range(1, min(versions))):
            path = _path_of("encryption-config", earlier_version)
            if file_status.exists(self._directory / path):
                paths.append(path)
        keys = []
        for path in paths:
            keys += _parse_encryption_keys(yaml.safe_load(self._read(path)))
        return keys

    def ensure_vip_key(self, id: int) -> str:
        """Create the VRRP authentication key `id` if it is missing, and return the name of its secret."""
        name = f"vip-key-{id}"
        self._create_if_missing(f"secrets/{name}", lambda: secrets.token_bytes(32))
        return name

    def ensure_service_key(self, version: int) -> None:
        """Create a version of the key for Service addresses if it is missing."""
        self._create_if_missing(f"secrets/{SERVICE_KEY}{version}", lambda: secrets.token_bytes(32))

    def prune_service_keys(self, version: int) -> None:
        """Delete every key for Service addresses except `version`."""
        for path in (self._directory / "secrets").glob(f"{SERVICE_KEY}*"):
            if path.name != f"{SERVICE_KEY}{version}":
                files.remove(path)

    def ensure_ha_keys(self, epoch: int, operator: str) -> str:
        """Create the key that encrypts the etcd store, and a client certificate for root on the coordinator hosts.

        Root can read the fleet CA key there anyway. Return the hash of the client certificate.
        """
        self._create_if_missing(f"secrets/store-key-{epoch}", lambda: secrets.token_bytes(32))
        new_identity = self._issue_operator(operator, identity.new_key())
        if not file_status.exists(self._directory / LOCAL_OPERATOR / "tls.crt"):
            self.save_local_operator(new_identity)
        return identity.certificate_hash(identity.Identity.load(self._directory / LOCAL_OPERATOR).certificate)

    def _issue_operator(self, name: str, key: str) -> identity.Identity:
        request = identity.new_csr(key, name)
        certificate = self.fleet_ca.sign(request, name, (identity.OPERATORS,), lifetime=CA_LIFETIME)
        return identity.Identity(key, certificate, self.fleet_bundle)

    def _local_operator(self) -> identity.Identity | None:
        directory = self._directory / LOCAL_OPERATOR
        return identity.Identity.load(directory) if file_status.exists(directory / "tls.crt") else None

    def next_local_operator(self) -> identity.Identity | None:
        """Return root's identity (see `ensure_ha_keys`) for the next fleet CA, or None if root has none."""
        current = self._local_operator()
        if current is None:
            return None
        key_name = f"{_versioned('pki/operator', self._fleet_record().version + 1)}.key"
        self._create_if_missing(key_name, identity.new_key)
        key = self._read(key_name).decode()
        return self._issue_operator(current.common_name, key)

    def save_local_operator(self, operator: identity.Identity) -> None:
        operator.save(self._directory / LOCAL_OPERATOR)

    def update_local_operator_ca(self) -> None:
        if (current := self._local_operator()) is not None:
            self.save_local_operator(dataclasses.replace(current, ca=self.fleet_bundle))

    def prune_vip_keys(self, id: int) -> None:
        """Delete every VRRP authentication key except `id`, so that a reused ID gets a new secret."""
        for path in (self._directory / "secrets").glob("vip-key-*"):
            if path.name != f"vip-key-{id}":
                files.remove(path)

    def store_file(self, content: bytes, *, dry_run: bool = False) -> str:
        """Store a file from the operator, and return its reference (see kubefort.model.settings.host_files).

        The reference is random, so that someone who sees the cluster settings cannot test guesses of a password.
        Content that is already stored keeps its reference. With `dry_run`, the file is only kept in memory.
        """
        for path in sorted((self._directory / "secrets").glob(f"{host_files.SECRET_PREFIX}*")):
            if path.stat().st_size == len(content) and path.read_bytes() == content:
                return host_files.STORED + path.name.removeprefix(host_files.SECRET_PREFIX)
        source = host_files.STORED + secrets.token_hex(16)
        if dry_run:
            self._keep_for_preview(source, content)
        else:
            self._create_if_missing(f"secrets/{host_files.secret_name(source)}", lambda: content)
            self._previewed.clear()
        return source

    def _keep_for_preview(self, source: str, content: bytes) -> None:
        """Keep the file of a dry run in memory, and drop the oldest ones beyond _MAX_PREVIEWED_BYTES."""
        self._previewed[source] = content
        while sum(len(file) for file in self._previewed.values()) > _MAX_PREVIEWED_BYTES:
            oldest = next(iter(self._previewed))
            del self._previewed[oldest]

    def stored_file(self, source: str) -> bytes:
        """Return a file from the operator. The files of a dry run are only in memory."""
        return self._previewed[source] if source in self._previewed else self.secret(host_files.secret_name(source))

    def stored_files(self) -> set[str]:
        """Return the secret names of the files from the operator."""
        return {path.name for path in (self._directory / "secrets").glob(f"{host_files.SECRET_PREFIX}*")}

    def prune_files(self, used: set[str]) -> None:
        """Delete the files from the operator whose secret names are not in `used`."""
        for name in self.stored_files() - used:
            files.remove(self._directory / "secrets" / name)

    def ensure_snapshot_key(self) -> None:
        """Create the snapshot encryption key if it is missing. See `snapshots.ensure_key`."""
        self._create_if_missing("pki/snapshots.key", encryption.new_key)

    def rotate_snapshot_key(self) -> None:
        """Create the key for future snapshots. The earlier keys stay, and decrypt the earlier snapshots."""
        files.write(self._directory / "pki/snapshots.key", f"{encryption.new_key()}\n{self.snapshot_key}", 0o600)

    @property
    def snapshot_key(self) -> str:
        """An age identity file with one key on each line. The first key encrypts; all keys decrypt."""
        return self._read("pki/snapshots.key").decode()

    def _create_if_missing(self, name: str, content: Callable[[], bytes | str]) -> None:
        path = self._directory / name
        if not file_status.exists(path):
            files.make_directory(path.parent, 0o700)
            files.write(path, content(), 0o600)

    def _make_key(self, name: str, algorithm: KeyAlgorithm) -> None:
        """Create a private key if it is missing. An RSA key can take seconds."""
        self._create_if_missing(name, lambda: off_loop.result((name, algorithm), lambda: identity.new_key(algorithm)))

    def _read(self, name: str) -> bytes:
        path = self._directory / name
        hint = "restore it from a backup; control-plane hosts keep the cluster's keys in /var/lib/kubefort/secrets"
        try:
            content = path.read_bytes()
        except FileNotFoundError as error:
            raise KubefortError(f"{path} is missing and cannot be regenerated", hint) from error
        if name.startswith("pki/") and content and files.is_torn(content):  # the key of an external CA is empty
            raise KubefortError(f"{path} is damaged and cannot be regenerated", hint)
        return content

    def _make_ca(
        self, stem: str, common_name: str, algorithm: KeyAlgorithm = "ECDSA-P256", *, from_epoch: bool = False
    ) -> CertificateAuthority:
        """Create a CA if it is missing. A key left by a crash is reused; a certificate without its key is an error."""
        if not file_status.exists(self._directory / f"{stem}.crt"):
            self._make_key(f"{stem}.key", algorithm)
            ca = CertificateAuthority.from_key(self._read(f"{stem}.key").decode(), common_name, from_epoch=from_epoch)
            self._create_if_missing(f"{stem}.crt", lambda: ca.certificate)
        return self._load_ca(stem)

    def _load_ca(self, stem: str) -> CertificateAuthority:
        return CertificateAuthority(self._read(f"{stem}.crt").decode(), self._read(f"{stem}.key").decode())


def _path_of(name: str, version: int) -> str:
    """Return the relative path of a version of a secret. Version 1 has no directory of its own."""
    directory = "pki/cluster" if name.startswith("pki/") else "secrets"
    if version != 1:
        directory += f"/version-{version}"
    return f"{directory}/{name.removeprefix('pki/')}"


def _versioned(stem: str, version: int) -> str:
    """Return the stem of a file that belongs to a version of the fleet CA."""
    return stem if version == 1 else f"{stem}.v{version}"


def _public_key_pem(key: bytes) -> bytes:
    public = serialization.load_pem_private_key(key, None).public_key()
    return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def _new_encryption_key(version: int) -> _EncryptionKey:
    # A restored coordinator may repeat a version, so part of the name is random.
    name = f"key{version}-{secrets.token_hex(4)}"
    return _EncryptionKey(name, base64.b64encode(secrets.token_bytes(32)).decode())


def split_encryption_config(config: bytes) -> dict[int, str]:
    """Return version → the configuration with only that key, for each key that has the form of `_new_encryption_key`.

    Raises InvalidInput if `config` has no list of secretbox keys.
    """
    configs: dict[int, str] = {}
    try:
        for key in _parse_encryption_keys(yaml.safe_load(config)):
            name_match = _ENCRYPTION_KEY_NAME.fullmatch(key.name)
            secret_match = _ENCRYPTION_SECRET.fullmatch(key.secret)
            if name_match and secret_match:
                configs[int(name_match["version"])] = _encryption_config([key])
    except (yaml.YAMLError, LookupError, TypeError, RecursionError) as error:
        raise InvalidInput("the encryption configuration has no list of secretbox keys") from error
    return configs


def _parse_encryption_keys(config: Any) -> list[_EncryptionKey]:
    """Return the keys of a parsed EncryptionConfiguration that `_encryption_config` has written."""
    secretbox = config["resources"][0]["providers"][0]["secretbox"]
    return [_EncryptionKey(key["name"], key["secret"]) for key in secretbox["keys"]]


def _encryption_config(keys: Iterable[_EncryptionKey]) -> str:
    """Return an API server EncryptionConfiguration. The first key encrypts; all keys decrypt."""
    lines = "".join(f"      - name: {name}\n        secret: {secret}\n" for name, secret in keys)
    return (
        "apiVersion: apiserver.config.k8s.io/v1\n"
        "kind: EncryptionConfiguration\n"
        "resources:\n"
        "- resources: [secrets]\n"
        "  providers:\n"
        "  - secretbox:\n"
        "      keys:\n"
        f"{lines}"
        "  - identity: {}\n"
    )
