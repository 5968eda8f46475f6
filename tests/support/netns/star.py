"""One hub and many hosts in network namespaces on a bridge. Requires root; the machine's own network is not touched."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.lab.shell import run, say
from tests.support.pdeathsig import MORTAL


@dataclass
class Namespace:
    """A network namespace with `address` on eth0. The output of its processes goes to `log`."""

    name: str
    address: str
    id: str
    log: Path
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def command(self, *argv: str | Path) -> list[str]:
        """Return the command line that runs `argv` in the namespace."""
        return [*MORTAL, "nsenter", f"--net=/run/netns/{self.id}", *map(str, argv)]

    def spawn(self, *argv: str | Path, piped: bool = False) -> subprocess.Popen[bytes]:
        """Start a process. With `piped`, its standard input and output are pipes."""
        with self.log.open("ab") as log:
            streams = (subprocess.PIPE, subprocess.PIPE) if piped else (subprocess.DEVNULL, log)
            process = subprocess.Popen(self.command(*argv), stdin=streams[0], stdout=streams[1], stderr=log)
        self.processes.append(process)
        return process


@contextlib.contextmanager
def star(directory: Path, names: list[str]) -> Iterator[tuple[Namespace, list[Namespace]]]:
    """Yield the hub and the hosts. Afterwards, kill every process in the namespaces and delete them."""
    switch = f"kfstar{os.getpid()}"
    spaces = [
        Namespace(name, f"10.0.{number >> 8}.{number & 255}", f"{switch}-{number}", directory / f"{name}.log")
        for number, name in [(0xFFFE, "hub"), *enumerate(names, 1)]
    ]
    ids = (switch, *(each.id for each in spaces))
    try:
        _ip(*(f"netns add {id}" for id in ids))
        wiring = ["link add name switch type bridge", "link set switch up"]
        for number, each in enumerate(spaces):
            wiring += [f"link add name p{number} master switch type veth peer name eth0 netns {each.id}"]
            wiring += [f"link set p{number} master switch up"]
        _ip(*wiring, inside=switch)
        for each in spaces:
            _ip(f"address add {each.address}/16 dev eth0", "link set eth0 up", "link set lo up", inside=each.id)
        yield spaces[0], spaces[1:]
    except Exception:
        for each in spaces[:2]:
            say(f"the log of {each.name} ends with:\n{each.log.read_text()[-3000:] if each.log.exists() else ''}")
        raise
    finally:
        _kill({path.stat().st_ino for id in ids if (path := Path("/run/netns", id)).exists()})
        for process in (process for each in spaces for process in each.processes):
            process.communicate()
        run("ip", "-force", "-batch", "-", stdin="".join(f"netns delete {id}\n" for id in ids).encode(), check=False)


def _ip(*commands: str, inside: str = "") -> None:
    run("ip", *(("-n", inside) if inside else ()), "-batch", "-", stdin="\n".join((*commands, "")).encode())


def _kill(namespaces: set[int]) -> None:
    """Kill the processes in these namespaces, including those that have left their parent, as ssh does."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "ns/net").stat().st_ino in namespaces - {os.stat("/proc/self/ns/net").st_ino}:
                os.kill(int(process.name), signal.SIGKILL)
