"""Find damage in what Docker keeps on disk, and tell whether anyone but Kubefort uses this Docker.

The layout is that of the storage driver overlay2 (moby: layer/filestore.go, daemon/graphdriver/overlay2/overlay.go):

    ROOT/image/overlay2/imagedb/content/sha256/ID     an image's configuration
    ROOT/image/overlay2/layerdb/sha256/CHAIN/         a layer's records; `cache-id` names its directory
    ROOT/overlay2/CACHE_ID/                           its files (`diff`), short name (`link`) and parents (`lower`)
"""

from __future__ import annotations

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
from kubefort.system import files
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


def other_users(host: Host) -> str:
    """Return what Docker has that the agent did not create, such as "volumes", or "" if it has nothing else."""
    root = host.path(home(host))
    if not root.is_dir():
        return "data in an unknown directory"
    if any(root.glob("volumes/*/_data")):
        return "volumes"
    if sum(1 for _ in root.glob("image/*/imagedb/content/*/*")) > len(files.visible(host.path(RECORDS))):
        return "images"
    # A container whose record is damaged has an image, which is counted above.
    return "containers" if any(not container.is_ours for container in _containers(root)) else ""


@dataclass(frozen=True)
class _Container:
    id: str
    image: str
    is_ours: bool


def _containers(root: Path) -> Iterator[_Container]:
    for file in root.glob("containers/*/config.v2.json"):
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            record = json.loads(file.read_bytes())
            yield _Container(file.parent.name, record["Image"], docker.LABEL in (record["Config"]["Labels"] or ()))


def _is_running(host: Host, id: str = "*") -> bool:
    pids = (file for directory in docker.TASKS for file in host.path(directory).glob(f"{id}/init.pid"))
    return any(host.path("/proc").joinpath(file.read_text().strip()).exists() for file in pids)


@dataclass(frozen=True)
class DockerDamage:
    """Why Docker does not start: the damaged files, and the finding if they must stay where they are."""

    paths: tuple[Path, ...]
    evidence: str
    blocker: Check | None


async def inspect(host: Host) -> DockerDamage | None:
    """Return the damage if Docker's last run has failed, and a file that it reads at its start is not valid."""
    paths = await asyncio.to_thread(lambda: tuple(_invalid_files(host)))
    if not paths:
        return None
    last = await journal.last_run(UNIT)
    lines = errors(last.lines)[-1:]
    if not last.failed or not lines or blames_the_host(lines) or await docker.is_up():
        return None
    evidence = f"{', '.join(map(str, paths))} is damaged"
    finding = findings.DOCKER_DAMAGED
    why = ""
    if others := other_users(host):
        why = f"Docker has {others} of other users"
    elif state(host).was_tried(host):
        why = "Docker has not worked since the last rebuild"
    elif _is_running(host):
        finding = findings.RUNTIME_NEEDS_REBOOT
        why = "containers still run"
    message = f"{evidence}, and is not rebuilt because {why}: {quoted('error of Docker', lines[0][:400])}"
    return DockerDamage(paths, evidence, finding.check(message) if why else None)


def _invalid_files(host: Host) -> Iterator[Path]:
    root = host.path(home(host))
    for file in (each for pattern in _READ_AT_START for each in sorted(root.glob(pattern))):
        try:
            if file.suffix == ".db":
                bolt.read(file)
            elif file.suffix == ".json":
                json.loads(file.read_bytes())
            elif b"\0" in file.read_bytes():
                raise ValueError(file)
        except (bolt.Damaged, ValueError):
            yield home(host) / file.relative_to(root)


@dataclass(frozen=True)
class _Loaded:
    """An image that the agent loaded. `layers` maps the chain ID of each layer to its member of the archive."""

    record: Path
    archive: Path
    name: str
    id: str
    layers: dict[str, str]


@dataclass(frozen=True)
class DamagedImages:
    """A damaged layer, the agent's images that have it, and the finding if they must stay."""

    layer: str
    images: tuple[_Loaded, ...]
    evidence: str
    blocker: Check | None


async def inspect_images(host: Host, comparer: Comparer, refs: list[str]) -> DamagedImages | None:
    """Return the first damage in these images of the agent. Raises KubefortError or OSError."""
    root = host.path(home(host))
    loaded = await asyncio.to_thread(lambda: list(_loaded(host)))
    for image in (each for each in loaded if each.record.name in {ref.replace("/", "_") for ref in refs}):
        for layer, member in image.layers.items():
            problem, directory = _invalid_record(root, image, layer)
            if directory and not problem and not await comparer.is_known_intact(directory / "diff"):
                problem = await comparer.difference(directory / "diff", image.archive, member=member) or ""
            if problem:
                affected = tuple(each for each in loaded if layer in each.layers)
                evidence = f"Docker's image {image.name} is damaged ({problem[:200]})"
                why = await asyncio.to_thread(_why_kept, host, layer, affected)
                finding = findings.DOCKER_IMAGE_DAMAGED.check(f"{evidence}, and {why}")
                return DamagedImages(layer, affected, evidence, finding if why else None)
    return None


def _loaded(host: Host) -> Iterator[_Loaded]:
    for record in (host.path(RECORDS) / name for name in files.visible(host.path(RECORDS))):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError, ValueError, KeyError, tarfile.TarError):
            archive = host.path(ARTIFACTS) / record.read_text().removesuffix(UNFINISHED)
            with tarfile.open(archive) as tar:
                (index,) = json.loads(_member(tar, "manifest.json"))
                config = _member(tar, index["Config"])
            layers = dict(zip(chain_ids(json.loads(config)["rootfs"]["diff_ids"]), index["Layers"], strict=True))
            name = next(iter(index.get("RepoTags") or ()), record.name)
            yield _Loaded(record, archive, name, f"sha256:{hashlib.sha256(config).hexdigest()}", layers)


def _member(tar: tarfile.TarFile, name: str) -> bytes:
    file = tar.extractfile(name)
    return file.read() if file else b""


def _text(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except FileNotFoundError:
        return ""


def _invalid_record(root: Path, image: _Loaded, layer: str) -> tuple[str, Path | None]:
    """Return the problem with a layer's records, if any, and its directory, or None if it has none."""
    records = root / _LAYERS / layer.removeprefix("sha256:")
    below = list(image.layers).index(layer)
    if not records.is_dir():
        return "", None
    cache_id = _text(records / "cache-id")
    if not re.fullmatch(r"[0-9a-f]{64}", cache_id):
        return f"{records / 'cache-id'} is invalid", None
    directory = root / "overlay2" / cache_id
    formats = {records / "diff": r"sha256:\w{64}", records / "size": r"\d+", directory / "link": r"\w{26}"}
    if below:
        formats |= {records / "parent": r"sha256:\w{64}", directory / "lower": ":".join([r"l/\w{26}"] * below)}
    invalid = [file for file, pattern in formats.items() if not re.fullmatch(pattern, _text(file))]
    return f"{invalid[0]} is invalid" if invalid else "", directory


def _layer_state(host: Host, layer: str) -> Rebuildable:
    return Rebuildable(f"docker-layer-{layer[7:19]}", home(host))


def _why_kept(host: Host, layer: str, images: tuple[_Loaded, ...]) -> str:
    root = host.path(home(host))
    ids = {image.id for image in images}
    for file in root.glob(f"{_IMAGES}/*"):
        with contextlib.suppress(ValueError, KeyError, TypeError):
            if f"sha256:{file.name}" not in ids and layer in chain_ids(json.loads(_text(file))["rootfs"]["diff_ids"]):
                return f"the image {file.name[:12]} of another user has the same layer"
    for container in (each for each in _containers(root) if each.image in ids):
        if not container.is_ours or _is_running(host, container.id):
            return f"the container {container.id[:12]} uses its files"
    if any(files.sha256(image.archive) != image.archive.name for image in images):
        return "the host's copy of its archive is damaged too"
    return "loading it again has not helped" if _layer_state(host, layer).was_tried(host) else ""


async def remove_images(host: Host, damaged: DamagedImages) -> None:
    """Remove the images and their stopped containers, so that the agent loads and creates them again."""
    root = host.path(home(host))
    ids = {each.id for each in damaged.images}
    leftovers = [home(host) / _IMAGES / each.removeprefix("sha256:") for each in ids]
    for image in damaged.images:
        for layer in list(image.layers)[list(image.layers).index(damaged.layer) :][::-1]:
            directory = _invalid_record(root, image, layer)[1]
            leftovers += [home(host) / _LAYERS / layer.removeprefix("sha256:")]
            leftovers += [home(host) / directory.relative_to(root)] if directory else []
    for container in [each for each in _containers(root) if each.image in ids]:
        await docker.remove(container.id)
    for image in damaged.images:
        await docker.discard_image(image.id)
    # Docker skips a layer with damaged records at its start, and then neither removes nor overwrites it.
    layer_state = _layer_state(host, damaged.layer)
    await layer_state.move_aside(host, list(dict.fromkeys(leftovers)), damaged.evidence)
    layer_state.record_try(host)
    for image in damaged.images:
        files.write(image.record, image.archive.name + UNFINISHED)
    host.event(reasons.IMAGE_REPAIRED, f"{damaged.evidence}; loading it again", ())
