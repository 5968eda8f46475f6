"""A smoke test: execute a new binary or image once, before anything depends on it."""

import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.model.text import quoted
from kubefort.system import files, log
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import RemoveContainer, RemoveContainerdContainer, Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, overrides
from kubefort_agent.system.kubelet import own_flags
from kubefort_agent.system.runtimes import docker

TIMEOUT_S = 120.0
"""Printing a version takes about a second, and 15 times as long on an emulated host."""
MAX_DETAIL = 500

_log = log.get("smoke-test")


class SmokeTestVerdict(NamedTuple):
    """`failure` is None if the smoke test passed. `unchecked` names what could not be tried."""

    failure: str | None
    unchecked: list[str]


class ConfigCheck(NamedTuple):
    """A configuration file that an image must accept.

    Attributes:
        arguments: Followed by `path`, they make the binary check the file and exit.
        host_files: The host's files that the configuration names. They must hold no secret.
    """

    arguments: tuple[str, ...]
    path: Path
    content: bytes
    host_files: tuple[Path, ...] = ()


@dataclass(frozen=True)
class SmokeTest(Resource):
    """Runs `command` once for each `id`. The artifact must exit with 0 and print `artifact.version`, if that is set.

    The result is stored, and a failure remains as the diff. A container gets no network, and of the host's files
    only those that `config` names, for reading.

    Attributes:
        runner: What executes the artifact; "host" means that it runs directly.
        command: The binary and its arguments. For an image, an empty first word stands for its entrypoint.
        in_use: The image that `artifact` replaces. It is known to work, so it is tried too before a failure counts.
        flags: The flags with which the component will run. It parses them before it prints its version.
        unit: For the kubelet, the text of its unit file. The flags that the host's owner adds to it are tried too.
        config: For an image, the configuration file with which the component will run.
    """

    id: str
    artifact: Artifact
    runner: Literal["host", "containerd", "docker"]
    command: tuple[str, ...]
    in_use: Artifact | None = None
    flags: tuple[str, ...] = ()
    unit: str | None = None
    config: ConfigCheck | None = None
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"smoke-test {self.artifact.name} {self.runner}"

    @property
    def _name(self) -> str:
        """The name of the container and of the result file. It is fixed, so that a retry finds what a crash left."""
        return f"kubefort-smoke-test-{self.artifact.name}-{self.runner}"

    def _read_record(self, host: Host) -> tuple[str, str]:
        """Return the ID of the smoke test that ran last, and the text of its failure. Either may be empty."""
        record = read_record(host, self._name) or ""
        id, _, failure = record.partition("\n")
        return id, failure

    async def diff(self, host: Host) -> tuple[str, ...]:
        recorded_id, failure = self._read_record(host)
        if self.runner == "host":
            subject = f"binary {self.artifact.name}"
        else:
            subject = f"image {self.artifact.ref} in {self.runner}"
        if recorded_id != self.id:
            return (f"{subject}: has not been tried yet",)
        if failure:
            return (f"{subject}: {failure}",)
        return ()

    def diff_reason(self, host: Host) -> str:
        recorded_id, failure = self._read_record(host)
        has_failed = recorded_id == self.id and failure
        return reasons.SMOKE_TEST_FAILED if has_failed else reasons.OUT_OF_SYNC

    async def apply(self, host: Host) -> None:
        recorded_id, _ = self._read_record(host)
        if recorded_id == self.id:
            return
        verdict = await self.verdict(host)
        for untried in verdict.unchecked:
            host.event("NotChecked", f"the new {self.artifact.name} was not tried with {untried}", ())
        write_record(host, self._name, f"{self.id}\n{verdict.failure or ''}")

    async def verdict(self, host: Host) -> SmokeTestVerdict:
        """Run the artifact, first alone and then with its flags and configuration. Raises Unavailable.

        What could not be tried is no failure. The verdict lists it as unchecked, in phrases such as
        "--bind-address" or "the command in PATH".
        """
        failure = await self._confirmed_failure(host)
        if failure:
            return SmokeTestVerdict(failure, unchecked=[])

        owners_flags = own_flags.read(host.root, self.unit) if self.unit else own_flags.OwnFlags()
        # A flag with $(NAME) cannot be tried: the kubelet fills that in when it starts a static pod.
        testable_flags = tuple(flag for flag in self.flags if "$(" not in flag)
        unchecked = list(owners_flags.unchecked)
        unchecked += [flag.partition("=")[0] for flag in self.flags if flag not in testable_flags]
        if self.runner == "host" and not self.unit:
            drop_ins = overrides.command_drop_ins(host.root, f"{self.artifact.name}.service")
            unchecked += [f"the command in {drop_in}" for drop_in in drop_ins]
        try:
            failure = await self._try_with_flags(host, testable_flags, owners_flags)
        except Unavailable:
            raise
        except (KubefortError, OSError) as error:
            unchecked.append(f"its flags: {quoted('the error', _shorten(str(error)))}")
        if owners_flags.only_parsed and not failure:
            unchecked.append(f"the values of {', '.join(owners_flags.only_parsed)}, apart from their syntax")
        if self.config and not failure:
            try:
                failure = await self._try_config(host, self.config)
            except Unavailable:
                raise
            except (KubefortError, OSError) as error:
                unchecked.append(f"its configuration: {quoted('the error', _shorten(str(error)))}")
        return SmokeTestVerdict(failure, unchecked)

    async def _try_config(self, host: Host, config: ConfigCheck) -> str | None:
        """Return why a working image rejects its configuration, or None if it does not. Raises if that is unknown."""
        check = replace(self, command=(self.command[0], *config.arguments, str(config.path)))
        with tempfile.TemporaryDirectory(prefix="kubefort-smoke-test-") as directory:
            copy = Path(directory, config.path.name)
            files.write(copy, config.content, 0o644)
            mounts = {config.path: copy} | {path: host.path(path) for path in config.host_files}
            try:
                await check._execute(host, mounts)
            except CommandFailed as error:
                timed_out = error.code is None
                if timed_out or await self._try_once(host):
                    raise
                if self.in_use is not None:
                    # This raises if the image in use fails too, which shows that the check cannot run here.
                    await replace(check, artifact=self.in_use)._execute(host, mounts)
                output = _shorten(error.stderr or error.stdout)
                return f"does not accept {config.path}: {quoted('its output', output)}"
        return None

    async def _try_with_flags(self, host: Host, flags: tuple[str, ...], owners_flags: own_flags.OwnFlags) -> str | None:
        """Return why a working artifact does not accept its flags, or None if it does. Raises if that stays unknown."""
        binary, *arguments = self.command
        if flags:
            test_with_flags = replace(self, command=(binary, *flags, *arguments))
            try:
                await test_with_flags._execute(host)
            except CommandFailed as error:
                # After a timeout, or if the artifact now fails without the flags too, the runtime is at fault.
                timed_out = error.code is None
                if timed_out or await self._try_once(host):
                    raise
                # The output is marked as a quotation, because it can repeat a flag's value.
                return f"does not accept its flags: {quoted('its output', _without_usage_text(error))}"
        if self.unit:
            rejected_flags = await own_flags.rejected(str(host.path(binary)), flags, owners_flags, TIMEOUT_S)
            if rejected_flags:
                return f"does not start with {', '.join(rejected_flags)}"
        return None

    async def _confirmed_failure(self, host: Host) -> str | None:
        """Return why the artifact fails. Return None if it works, or if the image in use fails too.

        The latter shows that the test itself cannot run here. For example, ctr ignores the runtime settings of pods, so
        it starts no container on a host with only crun. Raises CommandFailed if containerd is down.
        """
        failure = await self._try_once(host)
        if failure is None or self.in_use is None:
            return failure
        failure_of_image_in_use = await replace(self, artifact=self.in_use)._try_once(host)
        if failure_of_image_in_use is None:
            return await self._try_once(host)  # the runtime may have been restarting the first time
        if self.runner == "containerd":
            # This query raises if containerd is down, so that the test is repeated later and not skipped.
            host.containerd.clear_cache()
            await host.containerd.images()
        _log.warning("skipped, because the image in use fails too", image=self.artifact.ref, error=failure)
        return None

    async def _try_once(self, host: Host) -> str | None:
        """Run the command, and return why it failed. Return None if it printed the artifact's version, if any."""
        try:
            output = await self._execute(host)
        except Unavailable:  # this says nothing about the artifact
            raise
        except CommandFailed as error:
            if error.code is None:
                return f"did not exit within {TIMEOUT_S:.0f} s"
            return f"failed with exit code {error.code}: {_shorten(error.stderr or error.stdout)}"
        except (KubefortError, OSError) as error:
            return f"cannot be executed: {_shorten(str(error))}"
        expected_releases = _release_numbers(self.artifact.version)
        if not expected_releases or expected_releases[0] in _release_numbers(output):
            return None
        return f"reports {_shorten(output)!r}, expected version {self.artifact.version}"

    async def _execute(self, host: Host, mounts: Mapping[Path, Path] | None = None) -> str:
        """Run the command. `mounts` maps a path in the container to the host's file that it can read there."""
        if self.runner == "containerd":
            return await host.containerd.run_once(self._name, self.artifact.ref, self.command, TIMEOUT_S, mounts)
        if self.runner == "docker":
            return await docker.run_once(self._name, self.artifact.ref, self.command, TIMEOUT_S, mounts)
        output = await run(str(host.path(self.command[0])), *self.command[1:], timeout=TIMEOUT_S)
        return output.stdout + output.stderr

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        remove_record = RestoreFile(str(RECORDS / self._name))
        if self.runner == "docker":
            return RemoveContainer(self._name), remove_record
        if self.runner == "containerd":
            return RemoveContainerdContainer(self._name), remove_record
        return (remove_record,)


def _without_usage_text(error: CommandFailed) -> str:
    """Return the first and last line of a command's output: its error comes before or after the usage text."""
    lines = (error.stderr or error.stdout).strip().splitlines()
    outer_lines = dict.fromkeys(lines[:1] + lines[-1:])
    return _shorten(" ".join(outer_lines))


def _release_numbers(text: str) -> list[str]:
    """Return the release numbers in the text, without the suffixes that distributions add."""
    return re.findall(r"\d+\.\d+\.\d+", text)


def _shorten(text: str) -> str:
    return " ".join(text.split())[:MAX_DETAIL]
