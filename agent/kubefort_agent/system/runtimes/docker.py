"""Manage Docker containers and images. Only this module imports the Docker SDK, and it does so lazily."""

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from kubefort.errors import MALFORMED, KubefortError, TimedOut, Unavailable, describe
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.system.paths import STATE
from kubefort.system.process import CommandFailed
from kubefort.system.process import run as run_command
lazy import docker
lazy import requests
lazy from docker import DockerClient
lazy from docker.errors import APIError
lazy from docker.models.containers import Container
lazy from docker.models.images import Image
lazy from docker.types import LogConfig, Mount

from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.host_paths import HostPaths
from kubefort_agent.system.log_lines import Log, batches, in_thread, parse_timestamp

RECORDS = STATE / "docker-images"
"""Has a file for each image that the agent loaded, with the SHA-256 of its archive."""
UNFINISHED = " unfinished"
"""Follows the SHA-256 in a record until the image is synced to disk."""
LABEL = "io.kubefort.digest"
STOP_TIMEOUT_S = 30
"""The same as the default termination grace period of a pod."""

CALL_TIMEOUT_S = 120.0
LOG = {"max-size": "10m", "max-file": "3"}
TASKS = (
    Path("/run/containerd/io.containerd.runtime.v2.task/moby"),
    Path("/run/docker/containerd/daemon/io.containerd.runtime.v2.task/moby"),
)
"""The directories in which containerd (the host's or Docker's own) has an entry for each running Docker container."""
RETRY_INTERVAL_S = 1.0
"""How long to wait before checking again for a container that exited while its log was being followed."""


def home(host: HostPaths) -> Path:
    """Return Docker's data directory, as a host path."""
    with contextlib.suppress(FileNotFoundError, *MALFORMED):
        return Path(json.loads(host.path("/etc/docker/daemon.json").read_bytes())["data-root"])
    return Path("/var/lib/docker")


@contextlib.contextmanager
def _client() -> Iterator[DockerClient]:
    """Yield a client. Raises Unavailable if the daemon is unreachable, and KubefortError for an API error."""
    client = None
    try:
        client = docker.from_env(timeout=int(CALL_TIMEOUT_S))
        yield client
    except docker.errors.APIError as error:
        raise KubefortError(f"Docker API error: {error.explanation or error}") from error
    except (docker.errors.DockerException, requests.RequestException) as error:
        hint = "run `systemctl status docker`"
        if isinstance(error, requests.Timeout) or isinstance(error.__cause__, requests.Timeout):
            raise TimedOut(f"Docker did not answer within {CALL_TIMEOUT_S:g} s", hint) from error
        raise Unavailable(f"cannot connect to Docker: {describe(error)}", hint) from error
    finally:
        if client is not None:
            client.close()


def _container(client: DockerClient, name: str) -> Container | None:
    try:
        return client.containers.get(name)
    except docker.errors.NotFound:
        return None


def _image(client: DockerClient, ref: str) -> Image | None:
    try:
        return client.images.get(ref)
    except docker.errors.ImageNotFound:
        return None


async def _with_client[T](work: Callable[[DockerClient], T]) -> T:
    def call() -> T:
        with _client() as client:
            return work(client)

    return await asyncio.to_thread(call)


async def _durably(work: Callable[[DockerClient], None]) -> None:
    """Run `work`, then sync Docker's data directory to disk.

    Docker syncs neither what it unpacks nor what it removes. After a power failure, a new container could fail to
    start, and a removed container could start alongside its replacement.
    """

    def call(client: DockerClient) -> str:
        work(client)
        return str(client.info().get("DockerRootDir") or "/var/lib/docker")

    await run_command("sync", "-f", await _with_client(call), check=False, timeout=300)


def change_token(root: Path) -> object:
    """Return a value that changes whenever a Docker container starts or exits, or None if that cannot be detected."""
    fingerprints = tuple(fingerprint(root / str(directory).lstrip("/")) for directory in TASKS)
    return fingerprints if any(fingerprints) else None


async def is_up() -> bool:
    """Return whether Docker accepts connections. Raises TimedOut if it is slow."""
    try:
        await _with_client(lambda _: None)  # a new client asks for the API version
    except TimedOut:
        raise
    except Unavailable:
        return False
    return True


async def is_running(name: str) -> bool:
    """Return whether a container runs, and is not waiting for a restart."""
    container = await _with_client(lambda client: _container(client, name))
    return container is not None and container.status == "running"


async def difference(name: str, digest: str) -> tuple[str, ...]:
    """Return diff lines unless the container is running and was created with this configuration digest."""

    def check(client: DockerClient) -> tuple[str, ...]:
        container = _container(client, name)
        if container is None:
            return (f"container {name}: is missing",)
        if container.labels.get(LABEL) != digest:
            return (f"container {name}: was created with an older configuration",)
        if container.status not in ("running", "restarting"):
            return (f"container {name}: is {container.status}",)
        return ()

    return await _with_client(check)


async def run(name: str, digest: str, image: str, command: tuple[str, ...], **options: Any) -> None:
    """Create and start a container, replacing any container of that name. `options` are passed to the SDK.

    An exited container with the same configuration digest is reused if it still starts.
    """

    def work(client: DockerClient) -> None:
        existing = _container(client, name)
        if existing is not None and existing.labels.get(LABEL) == digest and existing.status == "exited":
            with contextlib.suppress(APIError):  # a power failure may have emptied the files of its layer
                existing.start()
                return
        _remove(existing)
        client.containers.run(
            image,
            list(command[1:]),
            entrypoint=[command[0]],
            name=name,
            labels={LABEL: digest},
            log_config=_log_config(),
            network_mode="host",
            restart_policy={"Name": "always"},
            security_opt=["no-new-privileges", "label=disable"],  # with SELinux, allow access to the host's files
            detach=True,
            **options,
        )

    await _durably(work)


async def run_once(
    name: str, image: str, command: tuple[str, ...], timeout: float, mounts: Mapping[Path, Path] | None = None
) -> str:
    """Run a command in a temporary container without a network, and return its output.

    `mounts` maps a path in the container to the host's file that it can read there.
    Raises CommandFailed if it fails or times out, and KubefortError if it cannot start.
    """
    binds = [Mount(str(target), str(source), type="bind", read_only=True) for target, source in (mounts or {}).items()]

    def work(client: DockerClient) -> str:
        _remove(_container(client, name))
        container = client.containers.create(
            image,
            list(command[1:]),
            entrypoint=[command[0]],
            name=name,
            network_mode="none",
            log_config=_log_config(),
            mounts=binds,
        )
        try:
            container.start()
            try:
                code = container.wait(timeout=timeout)["StatusCode"]
            except requests.RequestException as error:
                raise CommandFailed(command, None, "", "") from error
            output = container.logs(tail=100).decode(errors="replace")
        finally:
            container.remove(force=True)
        if code:
            raise CommandFailed(command, code, output, "")
        return output

    return await _with_client(work)


def _log_config() -> LogConfig:
    return LogConfig(type="json-file", config=LOG)


async def restarts(name: str) -> int:
    """Return how often Docker has restarted the container."""
    container = await _with_client(lambda client: _container(client, name))
    return int(container.attrs["RestartCount"]) if container is not None else 0


async def stop(name: str, timeout_s: float) -> None:
    """Stop a container if it exists, and kill it after `timeout_s`. Docker starts it again when it starts itself."""

    def work(client: DockerClient) -> None:
        if (container := _container(client, name)) is not None:
            container.stop(timeout=max(0, int(timeout_s)))

    await _with_client(work)


async def remove(name: str) -> None:
    """Stop and remove a container if it exists."""
    await _durably(lambda client: _remove(_container(client, name)))


def _remove(container: Container | None) -> None:
    if container is not None:
        container.stop(timeout=STOP_TIMEOUT_S)
        container.remove(force=True)


async def log(name: str, query: LogQuery) -> Log:
    """Yield the log of the named container, oldest first. With `query.follow`, continue with its replacements."""
    last_time = query.since
    # The first pass reads the existing lines. Each later pass follows one container until it exits.
    is_following = False
    while True:
        with contextlib.ExitStack() as stack:
            client = await asyncio.to_thread(stack.enter_context, _client())
            container = await asyncio.to_thread(_container, client, name)
            if container is not None:
                stream = _read_log(container, query, since=last_time, follow=is_following)
                async with contextlib.aclosing(stream):
                    async for batch in stream:
                        yield batch
                        last_time = batch[-1].time
        if not query.follow:
            return
        await asyncio.sleep(RETRY_INTERVAL_S if is_following else 0)
        is_following = True


async def _read_log(container: Container, query: LogQuery, *, since: float, follow: bool) -> Log:
    """Yield the log lines after the Unix time `since`. With `follow`, stream them until the container exits."""
    options: dict[str, Any] = {}
    if since:
        options["since"] = since
    if not follow and query.tail >= 0:  # a negative tail asks for all lines
        options["tail"] = query.tail
    if not follow and query.previous:  # one log has all runs of a container, so stop at the start of the last one
        options["until"] = parse_timestamp(container.attrs["State"]["StartedAt"])
    stream = await asyncio.to_thread(partial(container.logs, stream=True, timestamps=True, follow=follow, **options))
    lines = (line for line in _parse_lines(stream) if line.time > since)
    # A followed line is a batch of its own, so that it does not wait for the next ones.
    line_batches = ((line,) for line in lines) if follow else batches(lines)
    try:
        async for batch in in_thread(line_batches):
            yield batch
    except asyncio.CancelledError, GeneratorExit:
        stream.close()  # unblock the thread that is waiting for the next line
        raise


def _parse_lines(stream: Iterable[bytes]) -> Iterator[LogLine]:
    """Parse log lines that Docker has prefixed with timestamps."""
    time = 0.0
    for frame in stream:
        stamp, _, text = frame.decode(errors="replace").removesuffix("\n").partition(" ")
        time = parse_timestamp(stamp) or time
        yield LogLine(time, text)


def images_change_token(root: Path) -> object:
    """Return a value that changes whenever the image list may have changed, or None if that cannot be detected."""
    image_lists = (root / "var/lib/docker/image").glob("*/repositories.json")
    fingerprints = tuple(fingerprint(file) for file in image_lists)
    return fingerprints or None


async def has_image(ref: str) -> bool:
    return await _with_client(lambda client: _image(client, ref) is not None)


async def load(archive: Path, ref: str) -> None:
    """Load an archive, verify that it contains `ref`, and sync it to disk."""

    def work(client: DockerClient) -> None:
        if _image(client, ref) is not None:
            client.images.remove(ref, force=True)
        with archive.open("rb") as file:
            client.images.load(file)
        if _image(client, ref) is None:
            raise KubefortError(
                f"archive {archive} does not contain image {ref}",
                "run `kfctl verify`; the bundle's manifest.json names the wrong image",
            )

    await _durably(work)


async def remove_image(ref: str) -> None:
    def work(client: DockerClient) -> None:
        if _image(client, ref) is not None:
            client.images.remove(ref, force=True)

    await _with_client(work)


async def discard_image(id: str) -> None:
    """Remove a damaged image as far as Docker can. Docker fails to inspect it, or to delete a part of it."""

    def work(client: DockerClient) -> None:
        with contextlib.suppress(APIError):
            client.images.remove(id, force=True)

    await _with_client(work)
