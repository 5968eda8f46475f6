"""Files that hold what the operator provides. Their content is never shown, because it can include passwords."""

import base64
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol
from urllib.parse import quote

from kubefort.config import bgp
from kubefort.errors import InvalidInput
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, restore_step, write_generated
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreLogin, read_logins, write_logins
from kubefort_agent.system import Host


class Part(Protocol):
    """A part of a file that only the host knows."""

    def read(self, host: Host) -> bytes: ...


@dataclass(frozen=True)
class Insert:
    """A part of a file that is filled in from the secret with the name `secret` in the host's cache.

    Attributes:
        form: "raw" inserts the secret unchanged. The other forms treat it as a password: "basic" inserts the HTTP Basic
            credentials of `username`, "url" the user information of a URL, and "bgp" a validated BGP password.
    """

    secret: str
    form: Literal["raw", "basic", "url", "bgp"] = "raw"
    username: str = ""

    def read(self, host: Host) -> bytes:
        content = host.path(CACHE_DIRECTORY / self.secret).read_bytes()
        password = content.rstrip(b"\r\n")
        if self.form == "basic":
            return base64.b64encode(self.username.encode() + b":" + password)
        if self.form == "url":
            return f"{quote(self.username, safe='')}:{quote(password, safe='')}".encode()
        if self.form == "bgp":
            if not bgp.is_password(password):
                raise InvalidInput("the password of a BGP peer is not valid", f"use {bgp.PASSWORD_RULE}")
            return password
        return content


@dataclass(frozen=True)
class OperatorFile(Resource):
    """A file that consists of text and secrets. A Secret resource must have fetched each secret before.

    Attributes:
        is_generated: Kubefort generates the text, so the file gets a header. An entry of `files` gets none.
    """

    path: Path
    parts: tuple[str | Part, ...]
    mode: int = 0o600
    is_generated: bool = False

    @property
    def key(self) -> str:
        return f"file {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    def content(self, host: Host) -> bytes:
        return b"".join(part.encode() if isinstance(part, str) else part.read(host) for part in self.parts)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            content = self.content(host)
        except FileNotFoundError:
            return (f"{self.path}: its content has not been fetched yet",)
        return difference(host.path(self.path), self.path, content, self.mode, secret=True)

    async def apply(self, host: Host) -> None:
        if self.is_generated:
            write_generated(host, self.path, self.content(host), self.mode)
        else:
            files.write(host.path(self.path), self.content(host), self.mode)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (restore_step(host, self.path),)


@dataclass(frozen=True)
class RegistryLogin(Resource):
    """The credentials for one registry in a Docker config.json. The rest of the file is the owner's."""

    path: Path
    registry: str
    login: Insert

    @property
    def key(self) -> str:
        return f"credentials for {self.registry} in {self.path}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        if not file_status.exists(host.path(CACHE_DIRECTORY / self.login.secret)):
            return (f"{self.path}: the password for {self.registry} has not been fetched yet",)
        if read_logins(host, self.path)["auths"].get(self.registry) != self._entry(host):
            return (f"{self.path}: the credentials for {self.registry} are missing or different",)
        if host.path(self.path).stat().st_mode & 0o077:
            return (f"{self.path}: other users can access it",)
        return ()

    def _entry(self, host: Host) -> dict[str, str]:
        return {"auth": self.login.read(host).decode()}

    async def apply(self, host: Host) -> None:
        config = read_logins(host, self.path)
        config["auths"][self.registry] = self._entry(host)
        write_logins(host, self.path, config)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        try:
            entry = read_logins(host, self.path)["auths"].get(self.registry)
        except InvalidInput:  # `diff` reports this
            entry = None
        return (RestoreLogin(str(self.path), self.registry, entry),)
