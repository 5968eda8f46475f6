"""The archive of `kfctl support-bundle`, and its index."""

from __future__ import annotations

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


@dataclass
class HostFiles:
    """What one host has sent. Nothing in it is trusted."""

    name: str
    limit: int = MAX_HOST_BYTES
    source: Literal["agent", "local"] = "agent"
    texts: dict[str, list[str]] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    error: str = ""
    size: int = 0

    def add(self, line: str | bytes) -> None:
        """Add an encoded SupportPart. Raises InvalidInput if it is malformed, or if the host has sent too much."""
        self.size += max(256, len(line.encode() if isinstance(line, str) else line))
        if self.size > self.limit:
            raise InvalidInput(f"the host has sent more than its limit of {self.limit} bytes")
        try:
            part = document.decode(line, SupportPart, "a file from the host")
        except RecursionError as error:
            raise InvalidInput("a file from the host is nested too deeply") from error
        problem = part.problem and f"{part.name}: {part.problem}"
        if part.name not in FILES:
            problem = "a file with an unknown name was left out"
        elif part.text:
            self.texts.setdefault(part.name, []).append(part.text)
        if problem and problem not in self.problems and len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(problem[:2000])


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
    known = KnownValues(bundle.secrets)
    everything = KnownValues(bundle.secrets, patterns=True)
    buffer = io.BytesIO()
    now = time.time()
    problems = list(bundle.problems)
    hosts = []
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=6) as archive:

        def add(name: str, content: bytes) -> None:
            entry = tarfile.TarInfo(f"{TOP}/{name}")
            entry.size = len(content)
            entry.mode = 0o600
            entry.mtime = int(now)
            archive.addfile(entry, io.BytesIO(content))

        for name, value in bundle.documents.items():
            content = json.dumps(everything.data(msgspec.to_builtins(with_defaults(value))), indent=1).encode()
            if len(content) > MAX_DOCUMENT_BYTES:
                problems.append(f"{name} was left out: it has more than {MAX_DOCUMENT_BYTES} bytes")
            else:
                add(f"cluster/{name}", content + b"\n")
        for number, host in enumerate(bundle.hosts, 1):
            directory = f"hosts/{host.name if is_host_name(host.name) else f'_{number}'}"
            for name, parts in sorted(host.texts.items()):
                lines = known.lines("".join(parts).split("\n"))
                add(f"{directory}/{name}", "\n".join(map(_harmless, lines)).encode()[: host.limit])
            status = "collected" if not host.error else "partial" if host.texts else "missing"
            told = everything.data({"error": host.error, "problems": host.problems})
            hosts.append({"name": host.name, "directory": directory, "source": host.source, "status": status, **told})
        problems = list(map(everything.text, problems))
        index = {"kfctlVersion": __version__, "created": now, "problems": problems, "hosts": hosts}
        add("index.json", json.dumps(index, indent=1).encode() + b"\n")
    files.write(path, buffer.getvalue(), 0o600)
    return [*problems, *(f"{each['name']}: {each['error']}" for each in hosts if each["error"])]


def _harmless(line: str) -> str:
    """Return a line that cannot control the terminal of the person who reads it."""
    return line if line.isprintable() else "\t".join(printable(part, 4 * len(part)) for part in line.split("\t"))
