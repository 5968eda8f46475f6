"""The steps of `kfctl config validate`."""

import tempfile
from pathlib import Path

from kubefort.config import addon_files, host_files, loader, power, strict_yaml
from kubefort.config.flag_check import name_problems
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import newest_patch
from kubefort.model.releases.bundle import BundleArtifact, read_bundle
from kubefort.model.versions import pinned
from kubefort.system import untrusted_files
from msgspec.structs import replace


async def validate(path: Path, bundle: Path | None) -> list[str]:
    """Return the warnings of a valid cluster.yaml. Raises InvalidInput with the errors of an invalid one."""
    content = loader.read(path)
    file, warnings = loader.parse(content, str(path))
    # Read the files that it names only to find errors.
    host_files.read(file, path.parent)
    power.read(file.hosts, path.parent)
    addon_files.read(file, path.parent)

    version = pinned(file.kubernetes_version)
    binaries: dict[str, BundleArtifact] = {}
    if bundle is not None:
        manifest = read_bundle(bundle, file.trusted_keys).manifest
        version = manifest.kubernetes_version
        matches_file = newest_patch(file.kubernetes_version or version, [version])
        if not matches_file:
            raise InvalidInput(
                f"{bundle} is a bundle for {version} (expected {file.kubernetes_version})",
                f"pass the bundle for the version in {path}",
            )
        binaries = {artifact.name: artifact for artifact in manifest.artifacts if artifact.kind == "binary"}
    source = strict_yaml.parse(content, str(path))

    # Check the names of the components' flags. With a bundle, this runs its binaries.
    with tempfile.TemporaryDirectory() as private_directory:

        def find_binary(name: str) -> Path | None:
            if bundle is None or name not in binaries:
                return None
            if file.trusted_keys:
                return _verified_copy(bundle, binaries[name], Path(private_directory))
            return bundle.absolute() / binaries[name].file

        problems = await name_problems(replace(file.cluster(), kubernetes_version=version), find_binary, strict=True)

    errors: list[str] = []
    for problem in problems:
        message = loader.with_position(source, problem, str(path))
        if problem.severity == "error":
            errors.append(message)
        else:
            warnings.append(message)
    if errors:
        hint = loader.HINT if bundle else "for a new or hidden flag, add --bundle DIR to ask the component itself"
        raise InvalidInput("\n".join(errors), hint)
    return warnings


def _verified_copy(bundle: Path, binary: BundleArtifact, directory: Path) -> Path:
    """Copy a binary, so that what runs is what was signed. Raises InvalidInput if it differs."""
    copy = directory / binary.name
    try:
        untrusted_files.verify(bundle, binary.file, binary.sha256, binary.size, copy)
    except OSError as error:
        raise InvalidInput(f"cannot copy {bundle / binary.file}: {error.strerror}") from error
    copy.chmod(0o700)
    return copy
