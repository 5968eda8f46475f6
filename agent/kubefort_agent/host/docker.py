"""Docker's containers and images, through its SDK; the only file that imports it, when it is first needed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.log import LogLine, LogQuery
from kubefort.system.process import run as run_program

from kubefort_agent.host.digest import fingerprint
from kubefort_agent.host.loglines import Log, batches, in_thread, parse_timestamp

if TYPE_CHECKING:
    from docker import DockerClient
    from docker.models.containers import Container
    from docker.models.images import Image

T = TypeVar("T")

LABEL = "io.kubefort.digest"
STOP_TIMEOUT_S = 30
"""As patient as kubelet."""

CALL_TIMEOUT_S = 120.0
LOG = {"max-size": "10m", "max-file": "3"}
TASKS = (
    Path("/run/containerd/io.containerd.runtime.v2.task/moby"),
    Path("/run/docker/containerd/daemon/io.containerd.runtime.v2.task/moby"),
)
"""Where containerd, the host's or Docker's own, has a folder for each container of Docker's that runs."""
RETRY_INTERVAL_S = 1.0
"""Until a container that has ended is looked for again, by whom its log is followed."""


@contextlib.contextmanager
def _client() -> Iterator[DockerClient]:
    """A connection; Docker's errors are ours: Unavailable while no daemon answers."""
    import docker
    import requests

    client = None
    try:
        client = docker.from_env(timeout=int(CALL_TIMEOUT_S))
        yield client
    except docker.errors.APIError as error:
        raise KubefortError(f"Docker refused: {error.explanation or error}") from error
    except (docker.errors.DockerException, requests.RequestException) as error:
        raise Unavailable(f"Docker does not answer: {error}", "Look at it: `systemctl status docker`.") from error
    finally:
        if client is not None:
            client.close()


def _container(client: DockerClient, name: str) -> Container | None:
    import docker

    try:
        return client.containers.get(name)
    except docker.errors.NotFound:
        return None


def _image(client: DockerClient, ref: str) -> Image | None:
    import docker

    try:
        return client.images.get(ref)
    except docker.errors.ImageNotFound:
        return None


async def _with_client(work: Callable[[DockerClient], T]) -> T:
    def call() -> T:
        with _client() as client:
            return work(client)

    return await asyncio.to_thread(call)


async def _durably(work: Callable[[DockerClient], None]) -> None:
    """Docker syncs neither what it unpacks nor what it removes: after a power cut a new container would not start, and
    one that was removed would, beside what has taken its place."""

    def call(client: DockerClient) -> str:
        work(client)
        return str(client.info().get("DockerRootDir") or "/var/lib/docker")

    await run_program("sync", "-f", await _with_client(call), check=False, timeout=300)


def change_token(root: Path) -> object:
    """Another one whenever a container of Docker's has started or ended; None where that cannot be told."""
    found = tuple(fingerprint(root / str(directory).lstrip("/")) for directory in TASKS)
    return found if any(found) else None


async def difference(name: str, digest: str) -> tuple[str, ...]:
    """How the container differs from the one made with that digest, running."""

    def look(client: DockerClient) -> tuple[str, ...]:
        container = _container(client, name)
        if container is None:
            return (f"container {name}: is missing",)
        if container.labels.get(LABEL) != digest:
            return (f"container {name}: was made with an older configuration",)
        return () if container.status in ("running", "restarting") else (f"container {name}: is {container.status}",)

    return await _with_client(look)


async def run(name: str, digest: str, image: str, command: tuple[str, ...], **options: Any) -> None:
    """Make and start the container, with options of the SDK's; one of that name is removed first, or only started again
    where it was made with that digest, and can be."""
    from docker.errors import APIError
    from docker.types import LogConfig

    def work(client: DockerClient) -> None:
        found = _container(client, name)
        if found is not None and found.labels.get(LABEL) == digest and found.status == "exited":
            with contextlib.suppress(APIError):  # a power cut has emptied the files of its layer
                found.start()
                return
        _remove(found)
        client.containers.run(
            image,
            list(command[1:]),
            entrypoint=[command[0]],
            name=name,
            labels={LABEL: digest},
            log_config=LogConfig(type="json-file", config=LOG),
            network_mode="host",
            restart_policy={"Name": "always"},
            security_opt=["no-new-privileges"],
            detach=True,
            **options,
        )

    await _durably(work)


async def remove(name: str) -> None:
    """Stop and remove a container; without a daemon on this host there is none."""
    await _durably(lambda client: _remove(_container(client, name)))


def _remove(container: Container | None) -> None:
    if container is not None:
        container.stop(timeout=STOP_TIMEOUT_S)
        container.remove(force=True)


async def log(name: str, query: LogQuery) -> Log:
    """What the container of that name says, and whichever has the name after it, oldest first."""
    last, follow = query.since, False
    while True:
        with contextlib.ExitStack() as stack:
            client = await asyncio.to_thread(stack.enter_context, _client())
            container = await asyncio.to_thread(_container, client, name)
            if container is not None:
                async with contextlib.aclosing(_said(container, query, last, follow)) as said:
                    async for portion in said:
                        yield portion
                        last = portion[-1].time
        if not query.follow:
            return
        await asyncio.sleep(RETRY_INTERVAL_S if follow else 0)
        follow = True


async def _said(container: Container, query: LogQuery, since: float, follow: bool) -> Log:
    """The lines of a container after a time; with `follow` each as it comes, until the container ends."""
    options: dict[str, Any] = {"since": since} if since else {}
    if not follow:
        options |= {"tail": query.tail} if query.tail >= 0 else {}
        options |= {"until": parse_timestamp(container.attrs["State"]["StartedAt"])} if query.previous else {}
    said = await asyncio.to_thread(partial(container.logs, stream=True, timestamps=True, follow=follow, **options))
    lines = (line for line in _lines(said) if line.time > since)
    try:
        async for portion in in_thread(((line,) for line in lines) if follow else batches(lines)):
            yield portion
    except (asyncio.CancelledError, GeneratorExit):
        said.close()  # a thread waits for the next line
        raise


def _lines(said: Iterable[bytes]) -> Iterator[LogLine]:
    """Lines with their times, as Docker puts these before each."""
    time = 0.0
    for frame in said:
        stamp, _, text = frame.decode(errors="replace").removesuffix("\n").partition(" ")
        time = parse_timestamp(stamp) or time
        yield LogLine(time, text)


def images_change_token(root: Path) -> object:
    """Another one whenever Docker may have other images; None where that cannot be told."""
    return tuple(fingerprint(file) for file in (root / "var/lib/docker/image").glob("*/repositories.json")) or None


async def has_image(ref: str) -> bool:
    return await _with_client(lambda client: _image(client, ref) is not None)


async def load(archive: Path, ref: str) -> None:
    """Load an archive, check that it brought `ref`, and make it durable."""

    def work(client: DockerClient) -> None:
        if _image(client, ref) is not None:
            client.images.remove(ref, force=True)
        with archive.open("rb") as file:
            client.images.load(file)
        if _image(client, ref) is None:
            raise KubefortError(
                f"the archive {archive} should bring the image {ref}, and did not",
                "The bundle's manifest.json names the wrong image: check it with `kfctl bundle verify`.",
            )

    await _durably(work)


async def remove_image(ref: str) -> None:
    def work(client: DockerClient) -> None:
        if _image(client, ref) is not None:
            client.images.remove(ref, force=True)

    await _with_client(work)
