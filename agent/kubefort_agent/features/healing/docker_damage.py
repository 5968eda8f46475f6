"""Find damage in what Docker keeps on disk, and tell whether anyone but Kubefort uses this Docker.

The layout is that of the storage driver overlay2 (moby: layer/filestore.go, daemon/graphdriver/overlay2/overlay.go):

    ROOT/image/overlay2/imagedb/content/sha256/ID     an image's configuration
    ROOT/image/overlay2/layerdb/sha256/CHAIN/         a layer's records; `cache-id` names its directory
    ROOT/overlay2/CACHE_ID/                           its files (`diff`), short name (`link`) and parents (`lower`)
"""

import asyncio
import contextlib
import hashlib
import json
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Check
from kubefort.model.reports.crash_signatures import blames_the_host, errors
from kubefort.model.text import quoted
from kubefort.system import file_status, files
from kubefort.system.paths import ARTIFACTS

from kubefort_agent.features.healing.layers import Comparer, chain_ids
from kubefort_agent.features.healing.rebuildable import Rebuildable
from kubefort_agent.system import journal
from kubefort_agent.system.host import Host
from kubefort_agent.system.runtimes import bolt, docker
from kubefort_agent.system.runtimes.docker import RECORDS, UNFINISHED, home

UNIT = "docker.service"

_READ_AT_START = (
    "network/files/*.db",
    "volumes/metadata.db",
    "containerd/daemon/*/*.db",
    "buildkit/*.db",
    "image/*/repositories.json",
    "engine-id",
)
_IMAGES = "image/overlay2/imagedb/content/sha256"
_LAYERS = "image/overlay2/layerdb/sha256"


def state(host: Host) -> Rebuildable:
    return Rebuildable("docker", home(host))


def other_users(host: Host) -> str | None:
    """Return what Docker has that the agent did not create, such as "volumes", or None if it has nothing else."""
    root = host.path(home(host))
    if not file_status.is_dir(root):
        return "data in an unknown directory"
    if any(root.glob("volumes/*/_data")):
        return "volumes"
    all_images = list(root.glob("image/*/imagedb/content/*/*"))
    agent_images = files.visible(host.path(RECORDS))
    if len(all_images) > len(agent_images):
        return "images"
    # A container whose record is damaged has an image, which is counted above.
    if any(not container.is_ours for container in _containers(root)):
        return "containers"
    return None


@dataclass(frozen=True)
class _Container:
    id: str
    image: str
    is_ours: bool


def _containers(root: Path) -> Iterator[_Container]:
    """Yield the containers whose records can be read, running or not."""
    for file in root.glob("containers/*/config.v2.json"):
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            record = json.loads(file.read_bytes())
            labels = record["Config"]["Labels"] or ()
            yield _Container(id=file.parent.name, image=record["Image"], is_ours=docker.LABEL in labels)


def _is_running(host: Host, id: str = "*") -> bool:
    """Return whether the container with this ID, or by default any container, has a process."""
    for directory in docker.TASKS:
        for pid_file in host.path(directory).glob(f"{id}/init.pid"):
            pid = pid_file.read_text().strip()
            if file_status.exists(host.path("/proc").joinpath(pid)):
                return True
    return False


@dataclass(frozen=True)
class DockerDamage:
    """Why Docker does not start: the damaged files, and the finding if they must stay where they are."""

    paths: tuple[Path, ...]
    evidence: str
    blocker: Check | None


async def inspect(host: Host) -> DockerDamage | None:
    """Return the damage if Docker's last run has failed, and a file that it reads at its start is not valid."""
    paths = await asyncio.to_thread(_invalid_files, host)
    if not paths:
        return None
    last_run = await journal.last_run(UNIT)
    error_lines = errors(last_run.lines)
    if not last_run.failed or not error_lines:
        return None
    last_error = error_lines[-1]
    if blames_the_host([last_error]) or await docker.is_up():
        return None
    evidence = f"{', '.join(map(str, paths))} is damaged"
    return DockerDamage(paths, evidence, _rebuild_blocker(host, evidence, last_error))


def _rebuild_blocker(host: Host, evidence: str, error: str) -> Check | None:
    """Return the finding that says why the agent must not move Docker's damaged files aside, or None if it may."""
    finding = findings.DOCKER_DAMAGED
    if foreign_data := other_users(host):
        why = f"Docker has {foreign_data} of other users"
    elif state(host).was_tried(host):
        why = "Docker has not worked since the last rebuild"
    elif _is_running(host):
        finding = findings.RUNTIME_NEEDS_REBOOT
        why = "containers still run"
    else:
        return None
    return finding.check(f"{evidence}, and is not rebuilt because {why}: {quoted('error of Docker', error[:400])}")


def _invalid_files(host: Host) -> tuple[Path, ...]:
    """Return the host paths of the invalid files among those that Docker reads at its start."""
    root = host.path(home(host))
    invalid = []
    for pattern in _READ_AT_START:
        for file in sorted(root.glob(pattern)):
            if not _is_valid(file):
                invalid.append(home(host) / file.relative_to(root))
    return tuple(invalid)


def _is_valid(file: Path) -> bool:
    """Return whether a database or JSON file can be parsed, or a text file is free of zero bytes."""
    try:
        if file.suffix == ".db":
            bolt.read(file)
        elif file.suffix == ".json":
            json.loads(file.read_bytes())
        elif b"\0" in file.read_bytes():
            return False
    except bolt.Damaged, ValueError:
        return False
    return True


@dataclass(frozen=True)
class _LoadedImage:
    """An image that the agent loaded.

    Attributes:
        record: The agent's file about the image, in `RECORDS`.
        layers: The chain ID of each layer → its member of the archive, lowest layer first.
    """

    record: Path
    archive: Path
    name: str
    id: str
    layers: dict[str, str]


@dataclass(frozen=True)
class DamagedImages:
    """A damaged layer, the agent's images that have it, and the finding if they must stay."""

    layer: str
    images: tuple[_LoadedImage, ...]
    evidence: str
    blocker: Check | None


async def inspect_images(host: Host, comparer: Comparer, refs: list[str]) -> DamagedImages | None:
    """Return the first damage in these images of the agent. Raises KubefortError or OSError."""
    root = host.path(home(host))
    loaded = await asyncio.to_thread(_loaded_images, host)
    record_names = {ref.replace("/", "_") for ref in refs}
    for image in loaded:
        if image.record.name not in record_names:
            continue
        for layer in image.layers:
            problem = await _layer_problem(comparer, root, image, layer)
            if problem is None:
                continue
            affected = tuple(candidate for candidate in loaded if layer in candidate.layers)
            evidence = f"Docker's image {image.name} is damaged ({problem[:200]})"
            why = await asyncio.to_thread(_removal_blocker, host, layer, affected)
            blocker = findings.DOCKER_IMAGE_DAMAGED.check(f"{evidence}, and {why}") if why else None
            return DamagedImages(layer, affected, evidence, blocker)
    return None


async def _layer_problem(comparer: Comparer, root: Path, image: _LoadedImage, layer: str) -> str | None:
    """Describe the damage to a layer's records or files. Return None if none is found, or Docker lacks the layer."""
    records = _layer_records(root, layer)
    if not file_status.is_dir(records):
        return None
    directory = _layer_directory(root, layer)
    if directory is None:
        return f"{records / 'cache-id'} is invalid"
    layers_below = list(image.layers).index(layer)
    if invalid := _invalid_records(records, directory, layers_below):
        return f"{invalid[0]} is invalid"
    if await comparer.is_known_intact(directory / "diff"):
        return None
    comparison = await comparer.compare(directory / "diff", image.archive, member=image.layers[layer])
    return comparison.difference


def _loaded_images(host: Host) -> list[_LoadedImage]:
    """Return the images that the agent loaded, as far as their archives can still be read."""
    images = []
    for name in files.visible(host.path(RECORDS)):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError, ValueError, KeyError, tarfile.TarError):
            images.append(_read_image(host, host.path(RECORDS) / name))
    return images


def _read_image(host: Host, record: Path) -> _LoadedImage:
    """Read an image's name, ID and layers from the archive whose SHA-256 is in the agent's `record`."""
    archive = host.path(ARTIFACTS) / record.read_text().removesuffix(UNFINISHED)
    with tarfile.open(archive) as tar:
        (manifest,) = json.loads(_read_member(tar, "manifest.json"))
        config = _read_member(tar, manifest["Config"])
    diff_ids = json.loads(config)["rootfs"]["diff_ids"]
    tags = manifest.get("RepoTags")
    return _LoadedImage(
        record=record,
        archive=archive,
        name=tags[0] if tags else record.name,
        id=f"sha256:{hashlib.sha256(config).hexdigest()}",
        layers=dict(zip(chain_ids(diff_ids), manifest["Layers"], strict=True)),
    )


def _read_member(tar: tarfile.TarFile, name: str) -> bytes:
    file = tar.extractfile(name)
    return file.read() if file else b""


def _read_text(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except FileNotFoundError:
        return ""


def _layer_records(root: Path, layer: str) -> Path:
    return root / _LAYERS / layer.removeprefix("sha256:")


def _layer_directory(root: Path, layer: str) -> Path | None:
    """Return the directory with a layer's files, or None if the record that names it is missing or invalid."""
    records = _layer_records(root, layer)
    if not file_status.is_dir(records):
        return None
    cache_id = _read_text(records / "cache-id")
    if not re.fullmatch(r"[0-9a-f]{64}", cache_id):
        return None
    return root / "overlay2" / cache_id


def _invalid_records(records: Path, directory: Path, layers_below: int) -> list[Path]:
    """Return the small files about a layer whose content does not have the form that Docker writes."""
    patterns = {
        records / "diff": r"sha256:\w{64}",
        records / "size": r"\d+",
        directory / "link": r"\w{26}",
    }
    if layers_below:
        patterns[records / "parent"] = r"sha256:\w{64}"
        # The short name of each layer below, separated by colons.
        patterns[directory / "lower"] = ":".join([r"l/\w{26}"] * layers_below)
    return [file for file, pattern in patterns.items() if not re.fullmatch(pattern, _read_text(file))]


def _layer_state(host: Host, layer: str) -> Rebuildable:
    short_id = layer.removeprefix("sha256:")[:12]
    return Rebuildable(f"docker-layer-{short_id}", home(host))


def _removal_blocker(host: Host, layer: str, images: tuple[_LoadedImage, ...]) -> str | None:
    """Return why the agent must not remove and reload its `images` with the damaged `layer`, or None if it may."""
    root = host.path(home(host))
    image_ids = {image.id for image in images}
    for config_file in root.glob(f"{_IMAGES}/*"):
        if f"sha256:{config_file.name}" not in image_ids and _has_layer(config_file, layer):
            return f"the image {config_file.name[:12]} of another user has the same layer"
    for container in _containers(root):
        if container.image not in image_ids:
            continue
        if not container.is_ours or _is_running(host, container.id):
            return f"the container {container.id[:12]} uses its files"
    # An archive is named after its SHA-256.
    if any(files.sha256(image.archive) != image.archive.name for image in images):
        return "the host's copy of its archive is damaged too"
    if _layer_state(host, layer).was_tried(host):
        return "loading it again has not helped"
    return None


def _has_layer(config_file: Path, layer: str) -> bool:
    """Return whether an image's configuration is valid and lists the layer."""
    try:
        return layer in chain_ids(json.loads(_read_text(config_file))["rootfs"]["diff_ids"])
    except ValueError, KeyError, TypeError:
        return False


async def remove_images(host: Host, damaged: DamagedImages) -> None:
    """Remove the images and their stopped containers, so that the agent loads and creates them again."""
    image_ids = {image.id for image in damaged.images}
    leftovers = _paths_to_replace(host, damaged)
    for container in list(_containers(host.path(home(host)))):
        if container.image in image_ids:
            await docker.remove(container.id)
    for image in damaged.images:
        await docker.discard_image(image.id)
    # Docker skips a layer with damaged records at its start, and then neither removes nor overwrites it.
    layer_state = _layer_state(host, damaged.layer)
    await layer_state.move_aside(host, leftovers, damaged.evidence)
    layer_state.record_try(host)
    for image in damaged.images:
        files.write(image.record, image.archive.name + UNFINISHED)
    host.event(reasons.IMAGE_REPAIRED, f"{damaged.evidence}; loading it again", ())


def _paths_to_replace(host: Host, damaged: DamagedImages) -> list[Path]:
    """Return the host paths of the images' configurations, and of their layers from the top down to the damaged one."""
    docker_home = home(host)
    root = host.path(docker_home)
    paths = [docker_home / _IMAGES / image.id.removeprefix("sha256:") for image in damaged.images]
    for image in damaged.images:
        layers = list(image.layers)
        damaged_and_above = layers[layers.index(damaged.layer) :]
        for layer in reversed(damaged_and_above):
            paths.append(_layer_records(docker_home, layer))
            if directory := _layer_directory(root, layer):
                paths.append(docker_home / directory.relative_to(root))
    return list(dict.fromkeys(paths))
