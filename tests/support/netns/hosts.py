"""Run kubefort-vip or keepalived in network namespaces on one bridge. Requires root, and cleans up on close."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support.pdeathsig import MORTAL

VIP, VIP6 = "10.99.0.100", "fd99::100"

_LABS = itertools.count()


def sh(*argv: str, check: bool = True) -> str:
    done = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=30)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(argv)}: {done.stderr}")
    return done.stdout


def wait_for(condition: Callable[[], Any], what: str, seconds: float = 20.0) -> Any:
    """Poll until the condition is true, and return its value. The timeout is long because the machine may be busy."""
    end = time.monotonic() + seconds
    while True:
        found = condition()
        if found:
            return found
        assert time.monotonic() < end, f"timed out after {seconds:g} s waiting for: {what}"
        time.sleep(0.02)


class Host:
    """A network namespace with eth0 on the bridge, 10.99.0.N/24 and fd99::N/64."""

    def __init__(self, number: int, prefix: str, directory: Path) -> None:
        self.number, self.directory = number, directory
        self.namespace = f"{prefix}h{number}"
        self.port = f"{prefix}p{number}"
        self.address, self.address6 = f"10.99.0.{number}", f"fd99::{number}"
        self.process: subprocess.Popen[bytes] | None = None
        self.server: subprocess.Popen[bytes] | None = None
        self.log = directory / f"log{number}"
        self.config = directory / f"vip{number}.json"
        self.services = directory / f"services{number}.json"
        self.run_dir = directory / f"run{number}"
        self.command: tuple[str, ...] = (sys.executable, "-m", "kubefort_agent.vip.main")

    def inside(self, *argv: str, check: bool = True) -> str:
        return sh("ip", "netns", "exec", self.namespace, *argv, check=check)

    def spawn(self, *argv: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*MORTAL, "ip", "netns", "exec", self.namespace, *argv], stdout=log, stderr=log, start_new_session=True
            )
        return self.process

    def write(self, **settings: Any) -> None:
        base: dict[str, Any] = {"interface": "eth0", "addresses": [f"{VIP}/32"], "vrid": 51, "source": self.address}
        document = {**base, "priority": 255 - self.number, **settings}
        temporary = self.config.with_suffix(".new")
        temporary.write_text(json.dumps(document))
        temporary.rename(self.config)

    def vip(self, **settings: Any) -> Host:
        self.write(**settings)
        return self.start()

    def start(self, name: str = "vip.sock") -> Host:
        """Start kubefort-vip with the configuration from the last `write`."""
        (self.run_dir / name).unlink(missing_ok=True)
        dirs = ("--run-dir", str(self.run_dir), "--state-dir", str(self.directory / f"state{self.number}"))
        self.spawn(*self.command, "run", "--config", str(self.config), "--services", str(self.services), *dirs)
        wait_for(lambda: (self.run_dir / name).exists(), f"status socket of {self.namespace}: {self.logs()}")
        return self

    def keepalived(self, binary: str = "keepalived", version: int = 3, extra: str = "", **settings: Any) -> Host:
        words = {"priority": 200, "advert_int": 0.1, **settings}
        lines = "\n".join(f"  {name} {value}" for name, value in words.items())
        address = "fe80::5e:1/64\n    fd99::100/128" if "IPV6" in extra else f"{VIP}/32"
        extra = extra.replace("IPV6", "")
        path = self.directory / f"keepalived{self.number}.conf"
        path.write_text(
            f"global_defs {{\n  vrrp_version {version}\n  vrrp_garp_master_delay 1\n}}\n"
            f"vrrp_instance VI {{\n  state BACKUP\n  interface eth0\n  virtual_router_id 51\n{lines}\n{extra}\n"
            f"  virtual_ipaddress {{\n    {address}\n  }}\n}}\n"
        )
        pids = (f"--pid={self.directory}/k{self.number}.pid", f"--vrrp_pid={self.directory}/kv{self.number}.pid")
        self.spawn(binary, "-n", "-l", "-P", "-f", str(path), *pids)
        return self

    def kill(self, number: int = signal.SIGKILL) -> None:
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)
            if number in (signal.SIGKILL, signal.SIGTERM):
                self.process.wait(20)

    def ask(self, command: str = "status", *, name: str = "vip.sock", **more: Any) -> dict[str, Any]:
        with socket.socket(socket.AF_UNIX) as unix:
            unix.settimeout(10)
            unix.connect(str(self.run_dir / name))
            unix.sendall(json.dumps({"command": command, **more}).encode() + b"\n")
            data = b""
            while chunk := unix.recv(65536):
                data += chunk
        answer: dict[str, Any] = json.loads(data)
        return answer

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = self.ask()["status"]
        return status

    def status_or_empty(self) -> dict[str, Any]:
        """Return the status for a failure message, or {} if the process does not reply."""
        with contextlib.suppress(OSError):
            return self.status()
        return {}

    def holds(self, address: str = VIP) -> bool:
        # Ignore errors: a missing interface holds no address.
        output = sh("ip", "-n", self.namespace, "-j", "address", "show", "dev", "eth0", check=False)
        found = json.loads(output or "[]")
        return any(entry.get("local") == address for link in found for entry in link.get("addr_info", []))

    def cable(self, plugged: bool) -> None:
        """Plug or unplug the cable at the switch port. The host's interface loses its carrier too."""
        sh(
            "ip",
            "-n",
            self.namespace[: self.namespace.rindex("h")] + "sw",
            "link",
            "set",
            self.port,
            "up" if plugged else "down",
        )

    def drop_outgoing(self, enabled: bool) -> None:
        """Drop all outgoing packets of the host while its link stays up."""
        kind = ("add" if enabled else "del", "dev", "eth0", "root")
        sh("tc", "-n", self.namespace, "qdisc", *kind, *(("pfifo", "limit", "0") if enabled else ()), check=False)

    def logs(self) -> str:
        return self.log.read_text(errors="replace") if self.log.exists() else ""


class Lab:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.prefix = f"kv{os.getpid() % 100000}x{next(_LABS)}"
        self.switch = f"{self.prefix}sw"
        self.hosts: list[Host] = []
        sh("ip", "netns", "add", self.switch)
        sh("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge", "mcast_snooping", "0")
        sh("ip", "-n", self.switch, "link", "set", "br0", "up")

    def host(self) -> Host:
        host = Host(len(self.hosts) + 1, self.prefix, self.directory)
        self.hosts.append(host)
        space = host.namespace
        sh("ip", "netns", "add", space)
        sh("ip", "link", "add", host.port, "netns", self.switch, "type", "veth", "peer", "name", "eth0", "netns", space)
        sh("ip", "-n", self.switch, "link", "set", host.port, "master", "br0", "up")
        host.inside("sysctl", "-qw", "net.ipv6.conf.eth0.accept_dad=0", check=False)
        sh("ip", "-n", space, "link", "set", "lo", "up")
        sh("ip", "-n", space, "link", "set", "eth0", "up")
        sh("ip", "-n", space, "address", "add", f"{host.address}/24", "dev", "eth0")
        sh("ip", "-n", space, "address", "add", f"{host.address6}/64", "dev", "eth0", "nodad")
        return host

    def pair(self, **settings: Any) -> tuple[Host, Host]:
        """Start kubefort-vip on two hosts, and return (master, backup) once the backup receives advertisements."""
        one, two = self.host(), self.host()
        one.vip(**settings)
        self.wait_holder(1)
        two.vip(**settings)
        wait_for(lambda: two.status()["state"] == "backup" and two.status()["received"], "the first advertisement")
        return one, two

    @contextlib.contextmanager
    def filtered(self, rule: str) -> Iterator[None]:
        """Apply an nftables rule to every frame that the switch forwards."""
        chain = f"chain forward {{ type filter hook forward priority 0; {rule}\n }}"
        nft = ("ip", "netns", "exec", self.switch, "nft")
        sh(*nft, f"table bridge faults {{ {chain}\n }}")
        yield
        sh(*nft, "delete table bridge faults")

    def holders(self, address: str = VIP) -> list[int]:
        return [host.number for host in self.hosts if host.holds(address)]

    def wait_holder(self, *numbers: int, address: str = VIP) -> None:
        def found() -> bool:
            return self.holders(address) == list(numbers)

        try:
            wait_for(found, f"holders {list(numbers)}")
        except AssertionError as error:
            logs = "\n".join(
                f"--- {host.namespace} {host.status_or_empty()}\n{host.logs()[-3000:]}" for host in self.hosts
            )
            raise AssertionError(f"{error}, found {self.holders(address)}\n{logs}") from None

    def close(self) -> None:
        for host in self.hosts:
            host.kill()
            if host.server is not None:
                host.server.kill()
                host.server.wait(20)
            sh("ip", "netns", "delete", host.namespace, check=False)
        sh("ip", "netns", "delete", self.switch, check=False)
