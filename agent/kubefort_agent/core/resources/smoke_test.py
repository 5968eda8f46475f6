"""A smoke test: execute a new binary or image once, before anything depends on it."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Literal

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.model.text import quoted
from kubefort.system import log
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import RemoveContainer, RemoveContainerdContainer, Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, overrides
from kubefort_agent.system.kubelet import own_flags
from kubefort_agent.system.runtimes import docker

TIMEOUT_S = 120.0
"""Printing a version takes about a second, and 15 times as long on an emulated host."""
MAX_DETAIL = 500

_log = log.get("smoke-test")


@dataclass(frozen=True)
class SmokeTest(Resource):
    """Runs `command` once for each `id`. The artifact must exit with 0 and print `artifact.version`, if that is set.

    The result is stored, and a failure remains as the diff. A container gets no network and no files of the host.

    Attributes:
        runner: What executes the artifact; "host" means that it runs directly.
        command: The binary and its arguments. For an image, an empty first word stands for its entrypoint.
        in_use: The image that `artifact` replaces. It is known to work, so it is tried too before a failure counts.
        flags: The flags with which the component will run. It parses them before it prints its version.
        unit: For the kubelet, the text of its unit file. The flags that the host's owner adds to it are tried too.
    """

    id: str
    artifact: Artifact
    runner: Literal["host", "containerd", "docker"]
    command: tuple[str, ...]
    in_use: Artifact | None = None
    flags: tuple[str, ...] = ()
    unit: str = ""
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"smoke-test {self.artifact.name} {self.runner}"

    @property
    def _name(self) -> str:
        """The name of the container and of the result file. It is fixed, so that a retry finds what a crash left."""
        return f"kubefort-smoke-test-{self.artifact.name}-{self.runner}"

    def _result(self, host: Host) -> str | None:
        """Return the stored failure, "" if the smoke test passed, or None if it has not run."""
        id, _, failure = started_with(host, self._name).partition("\n")
        return failure if id == self.id else None

    async def diff(self, host: Host) -> tuple[str, ...]:
        result = self._result(host)
        if result == "":
            return ()
        image = self.runner != "host"
        subject = f"image {self.artifact.ref} in {self.runner}" if image else f"binary {self.artifact.name}"
        return (f"{subject}: {result or 'has not been tried yet'}",)

    def diff_reason(self, host: Host) -> str:
        return reasons.SMOKE_TEST_FAILED if self._result(host) else reasons.OUT_OF_SYNC

    async def apply(self, host: Host) -> None:
        if self._result(host) is None:
            failure, unchecked = await self.verdict(host)
            for each in unchecked:
                host.event("NotChecked", f"the new {self.artifact.name} was not tried with {each}", ())
            record_start(host, self._name, f"{self.id}\n{failure}")

    async def verdict(self, host: Host) -> tuple[str, list[str]]:
        """Run the smoke test. Return the failure or "", and what could not be tried. Raises Unavailable."""
        if failure := await self._confirmed_failure(host):
            return failure, []
        own = own_flags.read(host.root, self.unit) if self.unit else own_flags.OwnFlags()
        # The kubelet replaces $(NAME) when it starts a static pod.
        flags = tuple(flag for flag in self.flags if "$(" not in flag)
        unchecked = [*own.unchecked, *(flag.partition("=")[0] for flag in self.flags if flag not in flags)]
        if self.runner == "host" and not self.unit:
            drop_ins = overrides.command_drop_ins(host.root, f"{self.artifact.name}.service")
            unchecked += (f"the command in {each}" for each in drop_ins)
        try:
            failure = await self._rejection(host, flags, own)
        except Unavailable:
            raise
        except (KubefortError, OSError) as error:
            unchecked.append(f"its flags: {quoted('the error', _brief(str(error)))}")
        if own.only_parsed and not failure:
            unchecked.append(f"the values of {', '.join(own.only_parsed)}, apart from their syntax")
        return failure, unchecked

    async def _rejection(self, host: Host, flags: tuple[str, ...], own: own_flags.OwnFlags) -> str:
        """Return why an artifact that works does not accept its flags, or "". Raises if that stays unknown."""
        try:
            if flags:
                await replace(self, command=(self.command[0], *flags, *self.command[1:]))._execute(host)
        except CommandFailed as error:
            if error.code is None or await self._failure(host):  # the runtime is at fault
                raise
            lines = (error.stderr or error.stdout).strip().splitlines()
            # The error comes before or after the usage text, and can repeat a flag's value.
            output = _brief(" ".join(dict.fromkeys(lines[:1] + lines[-1:])))
            return f"does not accept its flags: {quoted('its output', output)}"
        found = await own_flags.rejected(str(host.path(self.command[0])), flags, own, TIMEOUT_S) if self.unit else ()
        return f"does not start with {', '.join(found)}" if found else ""

    async def _confirmed_failure(self, host: Host) -> str:
        """Return the failure, unless the image in use fails too. Raises CommandFailed if containerd is down.

        ctr ignores the runtime settings of pods, so it starts no container on a host with only crun, for example.
        """
        failure = await self._failure(host)
        if not failure or self.in_use is None:
            return failure
        if not await replace(self, artifact=self.in_use)._failure(host):
            return await self._failure(host)  # the runtime may have been restarting the first time
        if self.runner == "containerd":
            host.containerd.clear_cache()
            await host.containerd.images()
        _log.warning("skipped, because the image in use fails too", image=self.artifact.ref, error=failure)
        return ""

    async def _failure(self, host: Host) -> str:
        try:
            output = await self._execute(host)
        except Unavailable:  # this says nothing about the artifact
            raise
        except CommandFailed as error:
            if error.code is None:
                return f"did not exit within {TIMEOUT_S:.0f} s"
            return f"failed with exit code {error.code}: {_brief(error.stderr or error.stdout)}"
        except (KubefortError, OSError) as error:
            return f"cannot be executed: {_brief(str(error))}"
        expected = _releases(self.artifact.version)[:1]
        if set(expected) <= set(_releases(output)):
            return ""
        return f"reports {_brief(output)!r}, expected version {self.artifact.version}"

    async def _execute(self, host: Host) -> str:
        if self.runner == "containerd":
            return await host.containerd.run_once(self._name, self.artifact.ref, self.command, TIMEOUT_S)
        if self.runner == "docker":
            return await docker.run_once(self._name, self.artifact.ref, self.command, TIMEOUT_S)
        output = await run(str(host.path(self.command[0])), *self.command[1:], timeout=TIMEOUT_S)
        return output.stdout + output.stderr

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        result = RestoreFile(str(RECORDS / self._name))
        if self.runner == "host":
            return (result,)
        return RemoveContainer(self._name) if self.runner == "docker" else RemoveContainerdContainer(self._name), result


def _releases(text: str) -> list[str]:
    """Return the release numbers in the text, without the suffixes that distributions add."""
    return re.findall(r"\d+\.\d+\.\d+", text)


def _brief(text: str) -> str:
    return " ".join(text.split())[:MAX_DETAIL]
