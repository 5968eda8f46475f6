"""An external CA, implemented with openssl. Its keys never reach a host."""

from pathlib import Path

from tests.lab.shell import run

KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")
CA_EXTENSIONS = ("-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign")


class ExternalCA:
    """A root CA, or an intermediate CA under `parent`. `chain` is its certificate followed by its issuers'."""

    def __init__(self, directory: Path, name: str, parent: ExternalCA | None = None) -> None:
        self.certificate, self.key = directory / f"{name}.crt", directory / f"{name}.key"
        subject_and_files = ("-subj", f"/CN={name} of Example Inc", "-keyout", self.key, "-out", self.certificate)
        run(
            "openssl",
            "req",
            "-x509",
            "-config",
            "/dev/null",
            *KEY,
            *CA_EXTENSIONS,
            *subject_and_files,
            *(parent._signing_options if parent else ()),
        )
        self.chain: str = self.certificate.read_text() + (parent.chain if parent else "")

    @property
    def _signing_options(self) -> tuple[str | Path, ...]:
        return ("-CA", self.certificate, "-CAkey", self.key)

    def sign(self, request: str, *options: str) -> str:
        """Sign a CSR as described in docs/tasks/external-ca-etcd.md."""
        file = self.key.with_suffix(".csr")
        file.write_text(request)
        signed = file.with_suffix(".signed")
        arguments = ("-in", file, "-out", signed, "-days", "365", "-copy_extensions", "copy")
        run("openssl", "x509", "-req", *self._signing_options, *arguments, *options)
        return signed.read_text()
