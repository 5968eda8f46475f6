"""Run the helm binary, version 3 or 4. Values and credentials reach it only as files in a private directory."""

from __future__ import annotations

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
_OWN_PREFIX = f"{secrets.token_hex(4)}-"
"""What the directories of this process start with. A plan can run helm while an operation does."""
_PULL_TIMEOUT_S = 120.0
_HISTORY = 5


class HelmFailed(KubefortError):
    """helm failed. The message is its error output, which can quote values."""


class Helm:
    """helm with an empty home directory, so that it uses no plugins, repositories or credentials of the host."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self._binary = binary
        self._directory = directory
        self._chart: list[str] = []

    def connect(self, server: str, ca: bytes, certificate: bytes, key: bytes) -> None:
        """Write the kubeconfig. The certificates and the key are PEM."""
        config = kubeconfig("cluster", server, "user", ca=ca, certificate=certificate, key=key)
        self._write("kubeconfig", document.encode(config))

    def load(self, chart: bytes, values: Sequence[str]) -> None:
        """Set the chart archive and the values files for `template` and `upgrade`."""
        self._chart = [self._write("chart.tgz", chart)]
        self._chart += [f"--values={self._write(f'values-{n}.yaml', each.encode())}" for n, each in enumerate(values)]

    async def pull(self, chart: Chart, proxy: Mapping[str, str]) -> Path:
        """Download a chart from its repository, and return the archive. `proxy` holds environment variables."""
        target = self._directory / "pulled"
        files.make_directory(target, 0o700)
        await self._run(*pull_arguments(chart, target), env=proxy)
        return next(target.iterdir())

    async def template(self, name: str, namespace: str, version: str, apis: Sequence[str], *, upgrade: bool) -> str:
        """Return the chart's objects and hooks for a Kubernetes version, rendered without the cluster."""
        known = (f"--kube-version={version}", *(f"--api-versions={api}" for api in apis))
        command = ("template", name, *self._chart, f"--namespace={namespace}", *known)
        if upgrade:
            with contextlib.suppress(HelmFailed):  # some charts need their secrets from the cluster for an upgrade
                return await self._run(*command, "--is-upgrade")
        return await self._run(*command)

    async def upgrade(self, name: str, namespace: str, timeout_s: float, description: str) -> None:
        """Install or upgrade a release with exactly the loaded values. Wait for its hooks, but not its workloads."""
        flags = [f"--namespace={namespace}", f"--timeout={timeout_s:.0f}s", f"--history-max={_HISTORY}"]
        if not (await self._run("version", "--template={{.Version}}")).startswith("v3."):
            flags.append("--server-side=false")  # as Helm 3 does, so that a release can pass between the two
        flags += ["--install", "--reset-values", f"--description={description}"]
        await self._run("upgrade", name, *self._chart, *flags, timeout=timeout_s + 60)

    async def uninstall(self, name: str, namespace: str, timeout_s: float, *, hooks: bool) -> None:
        flags = (f"--namespace={namespace}", f"--timeout={timeout_s:.0f}s", *(() if hooks else ("--no-hooks",)))
        await self._run("uninstall", name, *flags, timeout=timeout_s + 60)

    def _write(self, name: str, content: bytes) -> str:
        files.write(self._directory / name, content, 0o600)
        return str(self._directory / name)

    async def _run(self, *argv: str, timeout: float = _PULL_TIMEOUT_S, env: Mapping[str, str] | None = None) -> str:
        homes = ("HOME", "TMPDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME")
        own = dict.fromkeys(homes, str(self._directory)) | {"KUBECONFIG": str(self._directory / "kubeconfig")}
        own |= {"HELM_DRIVER": "secret", **({"NO_PROXY": "*", "no_proxy": "*"} if env is None else env)}
        try:
            return (await process.run(str(self._binary), *argv, timeout=timeout, env=own)).stdout
        except process.CommandFailed as error:
            how = f"timed out after {timeout:.0f} s" if error.code is None else f"exit code {error.code}"
            raise HelmFailed(f"helm {argv[0]}: {error.stderr.strip() or how}") from None


@contextlib.contextmanager
def session(binary: Path, directory: Path) -> Iterator[Helm]:
    """Yield helm with a private directory under `directory`. Also deletes what a killed coordinator left there."""
    files.make_directory(directory / WORKSPACE, 0o700)
    for left in (each for each in (directory / WORKSPACE).iterdir() if not each.name.startswith(_OWN_PREFIX)):
        shutil.rmtree(left, ignore_errors=True)
    private = tempfile.mkdtemp(prefix=_OWN_PREFIX, dir=directory / WORKSPACE)
    try:
        yield Helm(binary, Path(private))
    finally:
        shutil.rmtree(private, ignore_errors=True)
