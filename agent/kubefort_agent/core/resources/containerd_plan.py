"""Compare containerd's configuration on a host with what the host needs, and let containerd check the result."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.system import files
from kubefort.system.process import run

from kubefort_agent.core.resources.containerd_merge import (
    ContainerdRequirements,
    Surroundings,
    conflicts,
    differences,
    merge,
)
from kubefort_agent.system.config_edits import Edits, get, local, read
from kubefort_agent.system.config_formats import TOML
from kubefort_agent.system.runtimes import containerd_config as reading
from kubefort_agent.system.runtimes.containerd_config import (
    DROP_INS,
    ContainerdConfigFile,
    LoadedContainerdConfig,
    Release,
)

PLUGIN_DIRECTORIES = ("/usr/lib/cni", "/usr/libexec/cni")
"""Where distributions install CNI plugins."""
VERIFIER = "io.containerd.image-verifier.v1.bindir"
VERIFIER_BINARIES = "/opt/containerd/image-verifier/bin"


@dataclass(frozen=True)
class ContainerdPlan:
    """containerd's configuration without Kubefort's keys, and with them.

    Attributes:
        binary: The containerd binary; "" if containerd is not installed.
        changed: (on disk, wanted) for each file that must be written.
    """

    binary: str
    edits: Edits
    owners: LoadedContainerdConfig
    wanted: LoadedContainerdConfig
    changed: tuple[tuple[ContainerdConfigFile, ContainerdConfigFile], ...]

    @property
    def differences(self) -> tuple[str, ...]:
        return tuple(line for found, wanted in self.changed for line in differences(found, wanted))


def distribution_plugins(root: Path) -> list[str]:
    """Return the PLUGIN_DIRECTORIES that exist on the host."""
    return [directory for directory in PLUGIN_DIRECTORIES if local(root, directory).is_dir()]


def owners_config(root: Path, documents: Sequence[ContainerdConfigFile], release: Release) -> LoadedContainerdConfig:
    """Return these files without Kubefort's keys. Raises InvalidInput if a file is invalid."""
    edits = Edits(root, "containerd", TOML)
    return LoadedContainerdConfig(
        [ContainerdConfigFile(document.path, edits.original_content(document.path)) for document in documents], release
    )


def _verifies_images(root: Path, documents: Sequence[ContainerdConfigFile]) -> bool:
    chosen = (get(document.data, ("plugins", VERIFIER, "bin_dir")) for document in reversed(documents))
    return any(local(root, str(next(filter(None, chosen), VERIFIER_BINARIES))).glob("*"))


def plan(root: Path, needs: ContainerdRequirements, version: str) -> ContainerdPlan:
    """Return the changes that the host needs. Raises InvalidInput if a file is invalid."""
    command = reading.command(root)
    edits = Edits(root, "containerd", TOML)

    def text_of(path: str) -> bytes | None:
        text = read(root, path)
        if text is None and path != command.config:
            raise InvalidInput(f"containerd imports {path}, which does not exist", "create it, or correct `imports`")
        return edits.records[path].written if text is None and path in edits.records else text

    documents = reading.load(root, command.config, text_of)
    main = documents[0]
    owners = owners_config(root, documents, reading.release_of(version))
    untouched = main.path not in edits.records and not any(local(root, DROP_INS).glob("*.toml"))
    fetched = ((file, read(root, file)) for _, _, file in needs.mirror_logins)
    passwords = {file: text.rstrip(b"\r\n").decode(errors="replace") for file, text in fetched if text is not None}
    host = Surroundings(distribution_plugins(root), main, untouched, passwords, _verifies_images(root, documents))
    wanted = merge(owners, needs, host)
    found = [main if read(root, main.path) is not None else ContainerdConfigFile(main.path, {}), *documents[1:]]
    changed = tuple(pair for pair in zip(found, wanted.documents, strict=True) if any(differences(*pair)))
    return ContainerdPlan(command.binary if version else "", edits, owners, wanted, changed)


async def validate(planned: ContainerdPlan) -> None:
    """Have containerd load a copy of the wanted configuration. Raises InvalidInput if it would not work."""
    main = planned.wanted.documents[0].path
    for conflict in conflicts(planned.wanted):
        raise InvalidInput(f"containerd's CRI plugin cannot start: {conflict}", "correct that file")
    if not planned.binary:
        return
    with tempfile.TemporaryDirectory(prefix="kubefort-containerd-") as directory:
        if files.selinux_label(Path(directory)) and (label := files.selinux_label(Path(main).parent)):
            os.setxattr(directory, files.SELINUX, label)  # a confined containerd cannot read temporary files
        copies = [f"{directory}/{number}.toml" for number in range(len(planned.wanted.documents))]
        for copy, document in zip(copies, planned.wanted.documents, strict=True):
            content = document.data | {"imports": copies[1:] if copy == copies[0] else []}
            files.write(Path(copy), TOML.render(planned.edits.render(document.path, document.data), content), 0o600)
        output = await run(planned.binary, "--config", copies[0], "config", "dump", timeout=60, check=False)
    if output.code != 0:  # containerd's message is left out, because it may quote a password
        paths = ", ".join(each.path for each in planned.wanted.documents)
        raise InvalidInput(
            f"containerd cannot load its configuration ({paths})",
            f"run `{planned.binary} --config {main} config dump` to see the error, and correct the file",
        )


async def effective(binary: str, config: LoadedContainerdConfig) -> LoadedContainerdConfig:
    """Return the configuration that containerd itself computes from the files. Raises KubefortError."""
    main = config.documents[0].path
    action = "dump" if config.release < (2, 0) else "migrate"  # in 2.0, only `migrate` converts older formats
    output = await run(binary, "--config", main, "config", action, timeout=3, check=False)
    if output.code != 0:
        raise InvalidInput(f"containerd cannot load {main}, or a file that it imports")
    return LoadedContainerdConfig(
        [ContainerdConfigFile(main, TOML.parse(output.stdout.encode(), main))], config.release
    )
