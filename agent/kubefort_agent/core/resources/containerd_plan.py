"""Compare containerd's configuration on a host with what the host needs, and let containerd check the result."""

import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import InvalidInput
from kubefort.system import file_status, files
from kubefort.system.process import run

from kubefort_agent.core.resources.containerd_merge import (
    ContainerdRequirements,
    MergeContext,
    conflicts,
    differences,
    merge,
)
from kubefort_agent.system.config_edits import Edits, get, local, read
from kubefort_agent.system.config_formats import TOML
from kubefort_agent.system.runtimes import containerd_config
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


class ConfigFileChange(NamedTuple):
    on_disk: ContainerdConfigFile
    wanted: ContainerdConfigFile


@dataclass(frozen=True)
class ContainerdPlan:
    """containerd's configuration without Kubefort's keys, and with them.

    Attributes:
        binary: The containerd binary; "" if containerd is not installed.
        owners: The configuration without Kubefort's keys.
        wanted: The configuration with them.
        changed: The files that must be written.
    """

    binary: str
    edits: Edits
    owners: LoadedContainerdConfig
    wanted: LoadedContainerdConfig
    changed: tuple[ConfigFileChange, ...]

    @property
    def differences(self) -> tuple[str, ...]:
        lines: list[str] = []
        for change in self.changed:
            lines += differences(change.on_disk, change.wanted)
        return tuple(lines)


def distribution_plugins(root: Path) -> list[str]:
    """Return the PLUGIN_DIRECTORIES that exist on the host."""
    return [directory for directory in PLUGIN_DIRECTORIES if file_status.is_dir(local(root, directory))]


def owners_config(root: Path, documents: Sequence[ContainerdConfigFile], release: Release) -> LoadedContainerdConfig:
    """Return these files without Kubefort's keys. Raises InvalidInput if a file is invalid."""
    edits = Edits(root, "containerd", TOML)
    originals = [ContainerdConfigFile(document.path, edits.original_content(document.path)) for document in documents]
    return LoadedContainerdConfig(originals, release)


def _verifies_images(root: Path, documents: Sequence[ContainerdConfigFile]) -> bool:
    """Return whether the directory of containerd's image verifier has any binary."""
    directory = VERIFIER_BINARIES
    for document in documents:  # the last file that names a directory wins
        if bin_dir := get(document.data, ("plugins", VERIFIER, "bin_dir")):
            directory = str(bin_dir)
    return any(local(root, directory).glob("*"))


def _read_passwords(root: Path, needs: ContainerdRequirements) -> dict[str, str]:
    """Return path → password for the mirrors' password files that the host has fetched."""
    passwords = {}
    for login in needs.mirror_logins:
        content = read(root, login.password_file)
        if content is not None:
            passwords[login.password_file] = content.rstrip(b"\r\n").decode(errors="replace")
    return passwords


def _load_documents(root: Path, main_path: str, edits: Edits, version: str) -> Sequence[ContainerdConfigFile]:
    """Load the main file and its imports. If the main file was deleted, use what Kubefort last wrote to it."""

    def read_text(path: str) -> bytes | None:
        text = read(root, path)
        if text is not None:
            return text
        if path != main_path:
            raise InvalidInput(f"containerd imports {path}, which does not exist", "create it, or correct `imports`")
        return edits.records[path].written if path in edits.records else None

    return containerd_config.load(root, main_path, read_text, version)


def _changed_files(
    root: Path, documents: Sequence[ContainerdConfigFile], wanted: LoadedContainerdConfig
) -> tuple[ConfigFileChange, ...]:
    """Compare the loaded `documents` with the wanted ones. A main file that is not on disk counts as empty."""
    main, *imported = documents
    if read(root, main.path) is None:
        main = ContainerdConfigFile(main.path, {})
    changes = []
    for on_disk, wanted_document in zip([main, *imported], wanted.documents, strict=True):
        if any(differences(on_disk, wanted_document)):
            changes.append(ConfigFileChange(on_disk, wanted_document))
    return tuple(changes)


def plan(root: Path, needs: ContainerdRequirements, version: str) -> ContainerdPlan:
    """Return the changes that the host needs. Raises InvalidInput if a file is invalid.

    `version` is containerd's version, and empty if containerd is not installed.
    """
    command = containerd_config.command(root)
    edits = Edits(root, "containerd", TOML)
    documents = _load_documents(root, command.config, edits, version)
    main = documents[0]
    owners = owners_config(root, documents, containerd_config.release_of(version))
    # Drop-ins are imported only with Kubefort's first edit, and only if that activates no existing file.
    import_drop_ins = main.path not in edits.records and not any(local(root, DROP_INS).glob("*.toml"))
    context = MergeContext(
        main=main,
        import_drop_ins=import_drop_ins,
        passwords=_read_passwords(root, needs),
        plugin_directories=distribution_plugins(root),
        verifies_images=_verifies_images(root, documents),
    )
    wanted = merge(owners, needs, context)
    return ContainerdPlan(
        binary=command.binary if version else "",
        edits=edits,
        owners=owners,
        wanted=wanted,
        changed=_changed_files(root, documents, wanted),
    )


async def validate(planned: ContainerdPlan) -> None:
    """Have containerd load a copy of the wanted configuration. Raises InvalidInput if it would not work."""
    main_path = planned.wanted.documents[0].path
    conflict = next(conflicts(planned.wanted), None)
    if conflict is not None:
        raise InvalidInput(f"containerd's CRI plugin cannot start: {conflict}", "correct that file")
    if not planned.binary:
        return
    with tempfile.TemporaryDirectory(prefix="kubefort-containerd-") as directory:
        # Under SELinux, a confined containerd cannot read files with the label of temporary files.
        _copy_selinux_label(Path(main_path).parent, directory)
        main_copy = _write_copies(planned, directory)
        output = await run(planned.binary, "--config", main_copy, "config", "dump", timeout=60, check=False)
    if output.code != 0:  # containerd's message is left out, because it may quote a password
        paths = ", ".join(document.path for document in planned.wanted.documents)
        raise InvalidInput(
            f"containerd cannot load its configuration ({paths})",
            f"run `{planned.binary} --config {main_path} config dump` to see the error, and correct the file",
        )


def _copy_selinux_label(source: Path, target: str) -> None:
    """Give `target` the SELinux label of `source`. Do nothing if either has no label."""
    if not files.selinux_label(Path(target)):
        return
    if label := files.selinux_label(source):
        os.setxattr(target, files.SELINUX, label)


def _write_copies(planned: ContainerdPlan, directory: str) -> str:
    """Write the wanted files to `directory`, and return the path of the main copy, which imports the other copies."""
    documents = planned.wanted.documents
    copies = [f"{directory}/{number}.toml" for number in range(len(documents))]
    main_copy, *imported_copies = copies
    for copy, document in zip(copies, documents, strict=True):
        imports = imported_copies if copy == main_copy else []
        wanted_text = planned.edits.render(document.path, document.data)
        files.write(Path(copy), TOML.render(wanted_text, document.data | {"imports": imports}), 0o600)
    return main_copy


async def effective(binary: str, config: LoadedContainerdConfig) -> LoadedContainerdConfig:
    """Return the configuration that containerd itself computes from the files. Raises KubefortError."""
    main_path = config.documents[0].path
    action = "dump" if config.release < (2, 0) else "migrate"  # in 2.0, only `migrate` converts older formats
    output = await run(binary, "--config", main_path, "config", action, timeout=3, check=False)
    if output.code != 0:
        raise InvalidInput(f"containerd cannot load {main_path}, or a file that it imports")
    combined = ContainerdConfigFile(main_path, TOML.parse(output.stdout.encode(), main_path))
    return LoadedContainerdConfig([combined], config.release)
