"""A certificate authority outside of the cluster: openssl, with keys that no host ever sees."""

from __future__ import annotations

from pathlib import Path

from tests.lab.shell import run

KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")
SIGNS = ("-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign")


class Outside:
    """A root, or an intermediate of `parent`; `chain` is its certificate and those above."""

    def __init__(self, directory: Path, name: str, parent: Outside | None = None) -> None:
        self.certificate, self.key = directory / f"{name}.crt", directory / f"{name}.key"
        made = ("-subj", f"/CN={name} of Example Inc", "-keyout", self.key, "-out", self.certificate)
        run("openssl", "req", "-x509", "-config", "/dev/null", *KEY, *SIGNS, *made, *(parent._own if parent else ()))
        self.chain: str = self.certificate.read_text() + (parent.chain if parent else "")

    @property
    def _own(self) -> tuple[str | Path, ...]:
        return ("-CA", self.certificate, "-CAkey", self.key)

    def sign(self, request: str, *options: str) -> str:
        """As docs/tasks/external-ca-etcd.md says it."""
        file = self.key.with_suffix(".csr")
        file.write_text(request)
        signed = file.with_suffix(".signed")
        words = ("-in", file, "-out", signed, "-days", "365", "-copy_extensions", "copy")
        run("openssl", "x509", "-req", *self._own, *words, *options)
        return signed.read_text()
