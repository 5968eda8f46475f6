"""Root's shell on a simulated host: the real kfctl, with that host's files, processes and side of the network."""

import contextlib
import functools
import io
import ssl
from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import patch

import click
from click.testing import CliRunner, Result
from kfctl.local.enrolment import EnrolledHost
from kfctl.local.probes import AddressResponse
from kfctl.main import cli
from kubefort.errors import KubefortError, Refused
from kubefort.model import document
from kubefort.model.hosts.coordinators import STATUS_PATH
from kubefort.pki.identity import Identity
from kubefort.system import paths
from kubefort.system.process import Output
from kubefort_coordinator import main
from kubefort_coordinator.features.metrics.trust import Trust

from tests.explore.process import HostProcess, run_coroutine_inline, write

_OWN_PATHS = ("COORDINATOR", "COORDINATORS", "DATABASE", "REPLICA", "FORCE_TAKEOVER", "OPERATOR_CONFIG", "SPEC", "RUN")


class Shell(HostProcess):
    def kfctl(self, *arguments: str, input: str | None = None, replaced: Mapping[str, Any] = {}) -> Result:
        """Run a command. `replaced` has names to patch, which take precedence over the host's."""
        if self.host.spec is not None:
            write(self.path(paths.SPEC), document.encode(self.host.spec))
        own = {f"kubefort.system.paths.{name}": self.path(getattr(paths, name)) for name in _OWN_PATHS}
        line = ["--kfctl-config", str(self.path(paths.OPERATOR_CONFIG)), *arguments]
        with contextlib.ExitStack() as cleanup:
            for name, value in {**self._replacements(), **own, **replaced}.items():
                cleanup.enter_context(patch(name, value))
            return self.context().run(CliRunner().invoke, cli, line, input=input, catch_exceptions=False)

    def _replacements(self) -> dict[str, Any]:
        async def nothing(*_: object, **__: object) -> tuple[()]:
            return ()

        async def addresses(*_: object) -> tuple[str]:
            return (self.host.address,)

        member = (
            EnrolledHost(Identity("", self.host.certificate, "simulated"), "", True) if self.host.certificate else None
        )
        return {
            "kfctl.actions.diagnostics.doctor.examine_host": nothing,
            "kfctl.actions.diagnostics.doctor.run": self._inspect,
            "kfctl.api.credentials._through_loopback": lambda who: who,
            "kfctl.local.coordinator_setup.call": self._call_coordinator,
            "kfctl.local.disks.missing_data": lambda: (self.host.name, {}),
            "kfctl.local.disks.require_data": lambda *_: None,
            "kfctl.local.probes.ask": self._ask,
            "kfctl.local.probes.enrolled": lambda: member,
            "kfctl.local.this_host.addresses": addresses,
            "kfctl.local.this_host.hostname": lambda: self.host.name,
            "kfctl.local.this_host.require_root": len,
            "kfctl.local.this_host.start_service": self._start_coordinator,
        }

    async def _inspect(self, binary: str, *_: object, **__: object) -> Output:
        """Answer `kubefort-agent health`, and systemctl's question for the coordinator's status line."""
        if binary == "kubefort-agent":
            return Output(0, document.encode(self.simulation.agents[self.host].conditions()).decode(), "")
        process = self.simulation.processes.get(self.host)
        return Output(0, process.election.summary() if process and process.election else "", "")

    async def _call_coordinator(self, failure: str, *arguments: str, stdin: str = "", **_: object) -> str:
        """Run `kubefort-coordinator` in this process. Only `etcd-status` may wait for the network."""
        options = main.parser().parse_args(["--state-dir", str(self.path(paths.COORDINATOR)), *arguments])
        if options.command == "etcd-status":
            return document.encode(await main.local_etcd_status(options.state_dir)).decode()
        with (
            patch("sys.stdin", io.StringIO(stdin)),
            patch("asyncio.run", lambda coroutine: run_coroutine_inline(coroutine, None).result()),
            contextlib.redirect_stdout(io.StringIO()) as output,
        ):
            try:
                main._run_command(options)
            except KubefortError as error:
                raise KubefortError(f"{failure}: {error}") from error
        return output.getvalue()

    async def _start_coordinator(self, unit: str, restart: bool = False) -> None:
        if restart:
            self.simulation.kill_coordinator(self.host)
        self.simulation.start_coordinator(self.host)

    async def _ask(self, address: str, cas: str) -> AddressResponse:
        if (host := self.simulation.at(address)) is None:
            return AddressResponse()
        process = self.simulation.processes.get(host)
        if process is None or process.is_killed or process.election is None or not self.host.certificate:
            return AddressResponse(True, bool(host.running))
        trust, serving = Trust(process.election), process.server is not None
        try:
            trust.authorize(ssl.PEM_cert_to_DER_cert(self.host.certificate), self.host.address, STATUS_PATH)
            return AddressResponse(True, True, serving, trust.status())
        except KubefortError as error:
            return AddressResponse(True, True, serving, rejects=isinstance(error, Refused))


@functools.lru_cache(maxsize=256)
def script_flags(words: Sequence[str]) -> list[str]:
    """Return the flags with which a script runs the command that starts with `words`."""
    command: Any = cli
    for word in words:
        if isinstance(command, click.Group):
            command = command.get_command(click.Context(command), word)
    known = {name for each in command.params for name in each.opts}
    flags = {"--output": ["--output=json"], "--yes": ["--yes"], "--timeout": ["--timeout=1s"]}
    return [each for name, given in flags.items() if name in known for each in given]
