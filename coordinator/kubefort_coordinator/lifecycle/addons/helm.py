"""Run the helm binary, version 3 or 4. Values and credentials reach it only as files in a private directory."""

import contextlib
import secrets
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from kubefort.config.charts import pull_arguments
from kubefort.errors import KubefortError
from kubefort.kubeadm.documents import kubeconfig
from kubefort.model import document
from kubefort.model.settings.addons import Chart
from kubefort.system import files, process

WORKSPACE = "helm-workspace"
"""The directory, in the coordinator's, in which helm runs."""
_PROCESS_PREFIX = f"{secrets.token_hex(4)}-"
"""What the directories of this process start with. A plan can run helm while an operation does."""
_DEFAULT_TIMEOUT_S = 120.0
_MAX_REVISIONS = 5
_EXIT_GRACE_S = 60
"""How long after its own --timeout helm is killed."""


class HelmFailed(KubefortError):
    """helm failed. The message is its error output, which can quote values."""


class Helm:
    """helm with an empty home directory, so that it uses no plugins, repositories or credentials of the host."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self._binary = binary
        self._directory = directory
        self._chart_arguments: list[str] = []

    def connect(self, server: str, ca: bytes, certificate: bytes, key: bytes) -> None:
        """Write the kubeconfig. The certificates and the key are PEM."""
        config = kubeconfig("cluster", server, "user", ca=ca, certificate=certificate, key=key)
        self._write("kubeconfig", document.encode(config))

    def load(self, chart: bytes, values: Sequence[str]) -> None:
        """Set the chart archive and the values files for `template` and `upgrade`."""
        self._chart_arguments = [self._write("chart.tgz", chart)]
        for index, text in enumerate(values):
            path = self._write(f"values-{index}.yaml", text.encode())
            self._chart_arguments.append(f"--values={path}")

    async def pull(self, chart: Chart, proxy: Mapping[str, str]) -> Path:
        """Download a chart from its repository, and return the archive. `proxy` holds environment variables."""
        target = self._directory / "pulled"
        files.make_directory(target, 0o700)
        await self._run(*pull_arguments(chart, target), proxy=proxy)
        return next(target.iterdir())

    async def template(self, name: str, namespace: str, version: str, apis: Sequence[str], *, upgrade: bool) -> str:
        """Return the chart's objects and hooks for a Kubernetes version, rendered without the cluster."""
        command = ["template", name, *self._chart_arguments, f"--namespace={namespace}", f"--kube-version={version}"]
        command += [f"--api-versions={api}" for api in apis]
        if upgrade:
            # Some charts need their secrets from the cluster for an upgrade. Those are rendered as a new installation.
            with contextlib.suppress(HelmFailed):
                return await self._run(*command, "--is-upgrade")
        return await self._run(*command)

    async def upgrade(self, name: str, namespace: str, timeout_s: float, description: str) -> None:
        """Install or upgrade a release with exactly the loaded values. Wait for its hooks, but not its workloads."""
        flags = [f"--namespace={namespace}", f"--timeout={timeout_s:.0f}s", f"--history-max={_MAX_REVISIONS}"]
        helm_version = await self._run("version", "--template={{.Version}}")
        if not helm_version.startswith("v3."):
            flags.append("--server-side=false")  # as Helm 3 does, so that a release can pass between the two
        flags += ["--install", "--reset-values", f"--description={description}"]
        await self._run("upgrade", name, *self._chart_arguments, *flags, timeout=timeout_s + _EXIT_GRACE_S)

    async def uninstall(self, name: str, namespace: str, timeout_s: float, *, hooks: bool) -> None:
        flags = [f"--namespace={namespace}", f"--timeout={timeout_s:.0f}s"]
        if not hooks:
            flags.append("--no-hooks")
        await self._run("uninstall", name, *flags, timeout=timeout_s + _EXIT_GRACE_S)

    def _write(self, name: str, content: bytes) -> str:
        """Write a file in the private directory, and return its path."""
        files.write(self._directory / name, content, 0o600)
        return str(self._directory / name)

    async def _run(
        self, *argv: str, timeout: float = _DEFAULT_TIMEOUT_S, proxy: Mapping[str, str] | None = None
    ) -> str:
        """Run helm and return its output. It connects directly, unless `proxy` has the variables for a proxy."""
        directory_variables = ("HOME", "TMPDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME")
        environment = dict.fromkeys(directory_variables, str(self._directory))
        environment["KUBECONFIG"] = str(self._directory / "kubeconfig")
        environment["HELM_DRIVER"] = "secret"
        if proxy is None:
            environment.update(NO_PROXY="*", no_proxy="*")
        else:
            environment.update(proxy)
        try:
            result = await process.run(str(self._binary), *argv, timeout=timeout, env=environment)
        except process.CommandFailed as error:
            exit_reason = f"timed out after {timeout:.0f} s" if error.code is None else f"exit code {error.code}"
            raise HelmFailed(f"helm {argv[0]}: {error.stderr.strip() or exit_reason}") from None
        return result.stdout


@contextlib.contextmanager
def session(binary: Path, directory: Path) -> Iterator[Helm]:
    """Yield helm with a private directory under `directory`. Also deletes what a killed coordinator left there."""
    workspace = directory / WORKSPACE
    files.make_directory(workspace, 0o700)
    for entry in workspace.iterdir():
        if not entry.name.startswith(_PROCESS_PREFIX):
            shutil.rmtree(entry, ignore_errors=True)
    private_directory = tempfile.mkdtemp(prefix=_PROCESS_PREFIX, dir=workspace)
    try:
        yield Helm(binary, Path(private_directory))
    finally:
        shutil.rmtree(private_directory, ignore_errors=True)
