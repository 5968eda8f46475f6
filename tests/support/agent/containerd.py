"""Run the real containerd of a Debian suite inside the root directory of a test host."""

import contextlib
import json
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd_config import locations

from tests.lab import debian

SUITES = {"1.6": "bookworm", "1.7": "trixie", "2.1": "forky"}

_WRAPPER = """\
#!/bin/sh
PATH=/usr/sbin:/usr/bin exec /usr/bin/unshare --mount {network} sh -ec '
mount --bind {root} {root}
mount --bind {binaries} {root}/mnt/binaries
mount --bind {libraries} {root}/mnt/libraries
for directory in /tmp /proc /sys /dev; do mount --rbind $directory {root}$directory; done
exec chroot {root} /mnt/libraries/{loader} --library-path /mnt/libraries /mnt/binaries/{name} "$@"' sh "$@"
"""


class RealContainerd:
    """`containerd` and `ctr` in `directory`. They see the host's root as /, and use the C library of their suite.

    They have no network unless `loopback` lets them reach the test's servers.
    """

    def __init__(self, host: Host, directory: Path, release: str, *, loopback: bool = False) -> None:
        self.host, self.directory, self._network = host, directory, "" if loopback else "--net"
        for name in ("mnt/binaries", "mnt/libraries", "tmp", "proc", "sys", "dev"):
            host.path(name).mkdir(parents=True, exist_ok=True)
        self.install(release)

    def install(self, release: str) -> None:
        self.release = release
        self.package = debian.unpacked(SUITES[release], "containerd")
        libraries = next(debian.unpacked(SUITES[release], "libc6").rglob("libc.so.6")).parent
        places = {
            "root": self.host.root,
            "binaries": self.package / "usr/bin",
            "libraries": libraries,
            "network": self._network,
        }
        for name in ("containerd", "ctr"):
            script = self.directory / name
            script.write_text(_WRAPPER.format(name=name, loader=next(libraries.glob("ld-linux*")).name, **places))
            script.chmod(0o755)

    def run(self, name: str, *arguments: str) -> str:
        return subprocess.run([self.directory / name, *arguments], check=True, capture_output=True, text=True).stdout

    def dump(self, *flags: str) -> dict[str, Any]:
        """Return the effective configuration, with the CRI settings of every release under "cri" in one layout."""
        dumped = tomllib.loads(self.run("containerd", *flags, "config", "dump"))
        plugins = dumped["plugins"]
        if self.release < "2":
            cri = plugins["io.containerd.grpc.v1.cri"]
            return dumped | {"cri": cri | {"snapshotter": cri["containerd"]["snapshotter"]}}
        images = plugins["io.containerd.cri.v1.images"]
        sandbox = {"sandbox_image": images["pinned_images"]["sandbox"]}
        return dumped | {"cri": plugins["io.containerd.cri.v1.runtime"] | images | sandbox}

    @contextlib.contextmanager
    def running(self, *flags: str) -> Iterator[dict[str, Any]]:
        """Start containerd, and yield the configuration that its CRI plugin reports. Fails if the plugin is broken."""
        log = self.directory / "containerd.log"
        with log.open("wb") as output:
            process = subprocess.Popen([self.directory / "containerd", *flags], stderr=output)
        link = Path(f"/proc/{process.pid}/root{locations(self.host.root).socket}")  # a socket's path must be short
        try:
            options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 200)]
            with grpc.insecure_channel(f"unix:{link}", options) as channel:
                self._channel = channel
                yield _cri_configuration(channel, log)
        finally:
            process.kill()
            process.wait()

    def pull(self, image: str) -> None:
        """Pull an image as the kubelet does, while `running`. Raises grpc.RpcError."""
        spec = bytes((0x0A, len(image))) + image.encode()
        call: Any = self._channel.unary_unary("/runtime.v1.ImageService/PullImage")
        call(bytes((0x0A, len(spec))) + spec, timeout=60)


def _cri_configuration(channel: grpc.Channel, log: Path) -> dict[str, Any]:
    def status() -> bytes | None:
        try:
            call: Any = channel.unary_unary("/runtime.v1.RuntimeService/Status")
            return bytes(call(b"\x08\x01", timeout=60, wait_for_ready=True))  # verbose = true
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.UNAVAILABLE):  # the plugin is still starting
                return None
            raise AssertionError([line for line in log.read_text().splitlines() if "level=info" not in line]) from error

    text = next(filter(None, (status() for _ in range(10000)))).decode(errors="replace")
    return dict(json.JSONDecoder().raw_decode(text[text.index('{"containerd":') :])[0])
