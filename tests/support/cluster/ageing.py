"""Make a host look as if it had been off for 400 days. Run this file on the host, with the package's interpreter.

Stop the services first. This signs every certificate of one year again, with dates in the past. The CAs
and root's certificate on a coordinator last for ten years, so they stay. Arguments: the directories with the CA keys.
"""

import base64
import datetime
import json
import re
import sqlite3
import sys
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

AGE = datetime.timedelta(days=400)
NOW = datetime.datetime.now(datetime.UTC)
PEM = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n", re.DOTALL)
EMBEDDED = re.compile(r"(?<=client-certificate-data: )\S+")
DIRECTORIES = ("/etc/kubernetes", "/etc/kubefort", "/var/lib/kubelet/pki", "/var/lib/kubefort", "/root/.kube")
OPERATOR_CONFIG = Path("/etc/kubefort/kfctl.json")
MAX_FILE_BYTES = 1 << 16


def read_signers(directories: list[str]) -> dict[x509.Name, Any]:
    """Return the private key of each CA in these directories, by the CA's subject."""
    signers = {}
    for directory in directories:
        for ca_file in Path(directory).rglob("*ca.crt"):
            key_file = ca_file.with_suffix(".key")
            if key_file.exists():
                subject = x509.load_pem_x509_certificate(ca_file.read_bytes()).subject
                signers[subject] = serialization.load_pem_private_key(key_file.read_bytes(), None)
    return signers


def aged_certificate(pem: str, signers: dict[x509.Name, Any]) -> str:
    """Return the certificate as it would be if it had been issued AGE earlier, or as it is if it would outlast that."""
    certificate = x509.load_pem_x509_certificate(pem.encode())
    not_after = certificate.not_valid_after_utc - AGE
    if not_after > NOW or certificate.issuer not in signers:
        return pem
    builder = x509.CertificateBuilder(
        issuer_name=certificate.issuer,
        subject_name=certificate.subject,
        public_key=certificate.public_key(),  # type: ignore[arg-type, unused-ignore]
        serial_number=certificate.serial_number,
        not_valid_before=certificate.not_valid_before_utc - AGE,
        not_valid_after=not_after,
        extensions=list(certificate.extensions),
    )
    signed = builder.sign(signers[certificate.issuer], hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM).decode()


def aged_text(text: str, signers: dict[x509.Name, Any]) -> str:
    """Age the certificates in a PEM file or a kubeconfig."""

    def age_embedded(match: re.Match[str]) -> str:
        pem = base64.b64decode(match[0]).decode()
        return base64.b64encode(aged_certificate(pem, signers).encode()).decode()

    text = PEM.sub(lambda match: aged_certificate(match[0], signers), text)
    return EMBEDDED.sub(age_embedded, text)


def aged_operator(text: str, signers: dict[x509.Name, Any]) -> str:
    config = json.loads(text)
    certificate = aged_certificate(config["identity"]["certificate"], signers)
    if certificate == config["identity"]["certificate"]:
        return text
    config["identity"]["certificate"] = certificate
    config["renewFrom"] -= AGE.total_seconds()
    return json.dumps(config)


def age_files(signers: dict[x509.Name, Any]) -> None:
    """Age the certificates in all small files, including the agent's cache, and print the changed files."""
    for directory in DIRECTORIES:
        for file in sorted(Path(directory).rglob("*")):
            if file.is_symlink() or not file.is_file() or file.stat().st_size > MAX_FILE_BYTES:
                continue
            text = file.read_text(errors="replace")
            if file == OPERATOR_CONFIG:
                new_text = aged_operator(text, signers)
            elif file.suffix == ".json" or "\0" in text:
                continue
            else:
                new_text = aged_text(text, signers)
            if new_text != text:
                file.write_text(new_text)
                print(file)


def age_host_records() -> None:
    """Age the expiry dates that this host's copy of the coordinator state has for the agents' certificates."""
    for database in Path("/var/lib/kubefort/coordinator").glob("*.db"):
        connection = sqlite3.connect(database)
        with connection:
            for name, body in connection.execute("SELECT name, body FROM documents WHERE kind='host'").fetchall():
                record = json.loads(body)
                record["certificateNotAfter"] -= AGE.total_seconds()
                update = "UPDATE documents SET body=? WHERE kind='host' AND name=?"
                connection.execute(update, (json.dumps(record).encode(), name))
        connection.close()


if __name__ == "__main__":
    age_files(read_signers(sys.argv[1:]))
    age_host_records()
