"""The archive of `kfctl support-bundle`, and its index."""

import io
import json
import tarfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import msgspec
from kubefort import __version__
from kubefort.config.validation import is_host_name
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.hosts.support import FILES, MAX_HOST_BYTES, SupportPart
from kubefort.model.text import printable
from kubefort.redaction.known import KnownValues
from kubefort.system import files

from kfctl.output.formatting import with_defaults

TOP = "kubefort-support"
MAX_BYTES = 256 << 20
"""The limit for the files of all hosts together, before compression."""
MAX_DOCUMENT_BYTES = 16 << 20
_MAX_PROBLEMS = 64
_MAX_PROBLEM_LENGTH = 2000
_MIN_PART_BYTES = 256
"""Each part counts as at least this size, so that a host's limit also bounds the number of its parts."""


@dataclass
class HostFiles:
    """What one host has sent. Nothing in it is trusted.

    Attributes:
        limit: The most bytes that the host may send. `size` is what it has sent so far.
        source: "local" if kfctl has collected the files itself, on that host.
        texts: File name → the parts of its content.
        problems: What is missing from single files.
        error: Why the collection did not finish, or None.
    """

    name: str
    limit: int = MAX_HOST_BYTES
    source: Literal["agent", "local"] = "agent"
    texts: dict[str, list[str]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    error: str | None = None
    size: int = 0

    def add(self, line: str | bytes) -> None:
        """Add an encoded SupportPart. Raises InvalidInput if it is malformed, or if the host has sent too much."""
        encoded = line.encode() if isinstance(line, str) else line
        self.size += max(_MIN_PART_BYTES, len(encoded))
        if self.size > self.limit:
            raise InvalidInput(f"the host has sent more than its limit of {self.limit} bytes")
        try:
            part = document.decode(line, SupportPart, "a file from the host")
        except RecursionError as error:
            raise InvalidInput("a file from the host is nested too deeply") from error

        if part.name not in FILES:
            self._add_problem("a file with an unknown name was left out")
            return
        if part.text:
            self.texts.setdefault(part.name, []).append(part.text)
        if part.problem:
            self._add_problem(f"{part.name}: {part.problem}")

    def _add_problem(self, problem: str) -> None:
        if problem not in self.problems and len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(problem[:_MAX_PROBLEM_LENGTH])

    @property
    def status(self) -> Literal["collected", "partial", "missing"]:
        if not self.error:
            return "collected"
        return "partial" if self.texts else "missing"


@dataclass
class SupportArchive:
    """The content of an archive.

    Attributes:
        documents: The JSON files about the cluster, by name.
        problems: What is missing from the archive, other than the files of one of `hosts`.
        secrets: Values to hide. The hosts and the coordinator have already hidden those that they know.
    """

    documents: dict[str, object] = field(default_factory=dict)
    hosts: list[HostFiles] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    secrets: list[bytes] = field(default_factory=list)


def write(bundle: SupportArchive, path: Path) -> list[str]:
    """Write the archive atomically, readable only by its owner. Return the problems that its index lists."""
    # Hosts have already applied the patterns to their files, so only the known values remain to be hidden there.
    hide_values = KnownValues(bundle.secrets)
    hide_values_and_patterns = KnownValues(bundle.secrets, patterns=True)
    buffer = io.BytesIO()
    now = time.time()
    problems = list(bundle.problems)
    host_entries = []
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=6) as archive:
        for name, value in bundle.documents.items():
            data = hide_values_and_patterns.data(msgspec.to_builtins(with_defaults(value)))
            content = json.dumps(data, indent=1).encode()
            if len(content) > MAX_DOCUMENT_BYTES:
                problems.append(f"{name} was left out: it has more than {MAX_DOCUMENT_BYTES} bytes")
            else:
                _add_file(archive, f"cluster/{name}", content + b"\n", now)

        for number, host in enumerate(bundle.hosts, 1):
            # Only a valid host name is safe in a path.
            directory = f"hosts/{host.name}" if is_host_name(host.name) else f"hosts/_{number}"
            for name, parts in sorted(host.texts.items()):
                lines = hide_values.lines("".join(parts).split("\n"))
                content = "\n".join(_printable_line(line) for line in lines).encode()
                _add_file(archive, f"{directory}/{name}", content[: host.limit], now)
            entry = {"name": host.name, "directory": directory, "source": host.source, "status": host.status}
            entry |= hide_values_and_patterns.data({"error": host.error or "", "problems": host.problems})
            host_entries.append(entry)

        problems = [hide_values_and_patterns.text(problem) for problem in problems]
        index = {"kfctlVersion": __version__, "created": now, "problems": problems, "hosts": host_entries}
        _add_file(archive, "index.json", json.dumps(index, indent=1).encode() + b"\n", now)
    files.write(path, buffer.getvalue(), 0o600)
    host_errors = [f"{entry['name']}: {entry['error']}" for entry in host_entries if entry["error"]]
    return problems + host_errors


def _add_file(archive: tarfile.TarFile, name: str, content: bytes, modified_at: float) -> None:
    entry = tarfile.TarInfo(f"{TOP}/{name}")
    entry.size = len(content)
    entry.mode = 0o600
    entry.mtime = int(modified_at)
    archive.addfile(entry, io.BytesIO(content))


def _printable_line(line: str) -> str:
    """Return a line that cannot control the terminal of the person who reads it. Tabs stay."""
    if line.isprintable():
        return line
    # The limit allows for escape sequences, which are longer than the characters that they replace.
    return "\t".join(printable(part, limit=4 * len(part)) for part in line.split("\t"))
