"""A lab host that is a QEMU virtual machine: its own kernel, cgroup v2, AppArmor, modules and swap.

eth0 is a tap interface on the lab's bridge. Commands run over SSH on a second interface that the guest hides in a
network namespace (see vm-configure) and that only this machine's loopback reaches.
"""

import contextlib
import os
import shlex
import signal
import tempfile
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.lab import machine, network, qemu, vm_image
from tests.lab.host import Host, HostOff
from tests.lab.machine import process_start
from tests.lab.paths import locked
from tests.lab.shell import LabError, run, run_coded, until

MEMORY_MIB = 3072
SWAP_MIB = 256
EMULATION_TIME_FACTOR = 5.0
CLOCK_SLOWDOWN = 8
"""An emulated CPU is about 15 times slower than a real one. In real time, a control plane alone overloads it."""
SOCKETS = Path("/run/kubefort-lab")
"""Not in the lab's cache: the path of a Unix socket is limited to 107 bytes."""

POWER_ON = b"\n-- power on --\n"
"""Separates the boots in a console log."""
SSH_PORT = 2222
SSH_OPTIONS = (
    *("BatchMode=yes", "IdentitiesOnly=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"),
    *("LogLevel=ERROR", "ConnectTimeout=20", "KexAlgorithms=curve25519-sha256"),
)


@dataclass(frozen=True)
class DiskFile:
    """A virtual machine's disk: a sparse copy of its image.

    A power cut needs no help here. What the guest has not written back is in its page cache, which ends with QEMU.
    The file is raw, because a qcow2 overlay keeps metadata in QEMU's memory, and once lost a synced write with it.
    """

    file: Path

    def cut(self) -> None:
        pass

    def detach(self) -> None:
        pass


def write_seed(directory: Path, name: str, files: Mapping[str, str]) -> None:
    """Write the NoCloud volume (file name -> content) that the machine `name` gets. `directory` is the lab's."""
    with locked("machine"):
        machine.install({"genisoimage": "genisoimage"})
    with tempfile.TemporaryDirectory() as content:
        for file, text in files.items():
            Path(content, file).write_text(text)
        run("genisoimage", "-quiet", "-volid", "cidata", "-joliet", "-rock", "-o", directory / f"{name}.seed", content)


class VirtualMachine(Host):
    """A host in a virtual machine; its suite is one of vm_image.SUITES, its image a name from vm_image.ensure."""

    @property
    def disk(self) -> DiskFile:
        return DiskFile(self._file("disk"))

    @property
    def console(self) -> Path:
        """The file with the serial console's output of every boot."""
        return self._file("console")

    @property
    def accelerator(self) -> str:
        """Either "kvm" or "tcg" (emulation)."""
        return qemu.accelerator(self._image)

    @property
    def time_factor(self) -> float:
        return 1.0 if self.accelerator == "kvm" else EMULATION_TIME_FACTOR

    def create(self) -> None:
        run("cp", "--sparse=always", "--no-preserve=mode", self._image / "root.ext4", self.disk.file, timeout=300)
        with self._file("swap").open("wb") as swap:
            swap.truncate(SWAP_MIB * 2**20)
        run("mkswap", "--label=swap", self._file("swap"))
        self.start()

    def remove(self) -> None:
        self.kill()
        self.wait_off()
        for suffix in ("disk", "swap", "seed", "console", "pid", "slow-clock"):
            self._file(suffix).unlink(missing_ok=True)
        self._socket("qmp").unlink(missing_ok=True)

    def allow_realtime(self, *units: str) -> None:
        """Do nothing: a host with its own kernel has the whole real-time budget."""

    def slow_down_clock(self, factor: int = CLOCK_SLOWDOWN) -> None:
        """If the CPU is emulated, reboot with a clock that runs `factor` times slower than real time.

        To the guest, its CPU is then that much faster, so its timeouts hold under emulation, and its periodic work
        leaves time for the rest. Use it only for a host that works alone: it falls behind the clocks of all others.
        """
        if self.accelerator == "kvm":
            return
        self._file("slow-clock").write_text(str(factor))
        self.reboot()

    # -- commands

    def login_command(self, *, terminal: bool) -> list[str]:
        self._connect()
        return self._ssh("-t" if terminal else "-T")

    def _inside(self, *argv: str | Path) -> list[str]:
        self._connect()
        return [*self._ssh("-T"), f"exec {shlex.join(map(str, argv))}"]

    def _ssh(self, *flags: str) -> list[str]:
        options = [f"-o{option}" for option in (*SSH_OPTIONS, f"ControlPath={self._socket('ssh')}")]
        login = ("-i", str(self._image / "key"), "-p", str(SSH_PORT), f"root@{self._ssh_address}")
        return ["ssh", "-F", "/dev/null", *options, *flags, *login]

    def _connect(self) -> None:
        """Wait for the one SSH connection that all commands of a boot share. Raises HostOff or LabError."""

        def try_to_connect() -> bool:
            if not self.powered:
                raise HostOff(f"{self.name} is off; its console is in {self.console}")
            if self._socket("ssh").exists():
                return True
            output_of_this_boot = self.console.read_bytes().rpartition(POWER_ON)[2]
            if b"end Kernel panic" in output_of_this_boot:
                raise HostOff(f"the kernel of {self.name} has panicked; its console is in {self.console}")
            with locked(f"ssh-{self.address}"):
                if self._socket("ssh").exists():  # another process has connected meanwhile
                    return True
                start_master = self._ssh("-M", "-N", "-f", "-oControlPersist=yes")
                return run_coded(*start_master, check=False, timeout=120).code == 0

        if not try_to_connect():
            description = f"{self.name} accepts SSH (see {self.console})"
            until(description, try_to_connect, timeout=120 * self.time_factor, interval=0.5)

    # -- power

    @property
    def powered(self) -> bool:
        return self._pid() is not None

    def _power_on(self) -> None:
        SOCKETS.mkdir(mode=0o700, exist_ok=True)
        self._socket("ssh").unlink(missing_ok=True)
        with self.console.open("ab") as console:
            console.write(POWER_ON)
        command = self._qemu_command()
        if self._file("slow-clock").exists():  # see slow_down_clock
            command = qemu.with_slow_clock(command, int(self._file("slow-clock").read_text()))
        run(*command)
        run("ip", "link", "set", self.cable(), "master", network.bridge_name(self.address), "up")

    def _qemu_command(self) -> list[str]:
        """Return the command that boots this host and leaves QEMU running in the background."""
        root_drive = f"file={self.disk.file},format=raw,cache=unsafe"
        command = qemu.boot_arguments(self.accelerator, self._image, root_drive, *self._kernel_arguments())
        system_uuid = uuid.uuid5(uuid.NAMESPACE_DNS, f"{self.name}.{self.lab}")
        command += ["-m", str(MEMORY_MIB), "-uuid", str(system_uuid)]
        command += ["-drive", f"if=virtio,file={self._file('swap')},format=raw,cache=unsafe"]
        command += ["-device", "virtio-rng-pci"]
        seed = self._file("seed")  # see write_seed
        if seed.exists():
            command += ["-drive", f"if=virtio,file={seed},format=raw,readonly=on"]

        mac = "52:54:" + ":".join(f"{int(part):02x}" for part in self.address.split("."))
        command += ["-netdev", f"tap,id=lab,ifname={self.cable()},script=no,downscript=no"]
        command += ["-device", f"virtio-net-pci,netdev=lab,id=eth0,mac={mac},romfile="]
        command += ["-netdev", f"user,id=ssh,ipv6=off,restrict=on,hostfwd=tcp:{self._ssh_address}:{SSH_PORT}-:22"]
        command += ["-device", "virtio-net-pci,netdev=ssh,romfile="]

        command += ["-chardev", f"file,id=console,path={self.console},append=on", "-serial", "chardev:console"]
        command += ["-qmp", f"unix:{self._socket('qmp')},server=on,wait=off"]
        command += ["-daemonize", "-pidfile", str(self._file("pid"))]
        return command

    def _kernel_arguments(self) -> list[str]:
        arguments = [f"systemd.hostname={self.name}"]
        if self.suite.endswith("+selinux"):
            arguments.append("security=selinux")
        gateway = self.address.rpartition(".")[0] + ".1"
        # ip=ADDRESS:SERVER:GATEWAY:NETMASK:HOSTNAME:DEVICE:AUTOCONFIGURATION:DNS
        arguments.append(f"ip={self.address}::{gateway}:255.255.255.0::eth0:none:{gateway}")
        return arguments

    def _shut_down(self, timeout: float) -> None:
        self.run("systemctl", "poweroff", "--no-block", check=False)
        try:
            self.wait_off(timeout)
        except LabError as error:
            raise LabError(f"{error}; see {self.console}") from None

    def _write_back(self) -> None:
        if self.powered:
            self.run("sync")

    def kill(self) -> None:
        """Send SIGKILL to QEMU; returns at once."""
        if (pid := self._pid()) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def wait_off(self, timeout: float = 60.0) -> None:
        # The tap interface goes when the last thread has closed QEMU's files, the locked disk among them.
        tap = Path("/sys/class/net") / self.cable()
        until(f"{self.name} is off", lambda: not self.powered and not tap.exists(), timeout * self.time_factor)

    def _pid(self) -> int | None:
        """The id of this host's QEMU process. A killed QEMU leaves its pid file, and the id may be in use again."""
        try:
            pid = int(self._file("pid").read_text())
            arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError, ValueError:
            return None
        is_our_qemu = bytes(self._file("pid")) in arguments
        if is_our_qemu and process_start(pid) is not None:
            return pid
        return None

    # -- the cable

    def cable(self) -> str:
        return "kfvm-" + "-".join(self.address.split(".")[2:])

    def _set_cable(self, *, plugged: bool) -> None:
        qemu.execute(self._socket("qmp"), "set_link", name="eth0", up=plugged)

    # -- names

    @property
    def _image(self) -> Path:
        return vm_image.directory(self.image)

    @property
    def _ssh_address(self) -> str:
        """A loopback address that is as unique as the host's address."""
        return f"127.{self.address.partition('.')[2]}"

    def _file(self, suffix: str) -> Path:
        return self.directory / f"{self.name}.{suffix}"

    def _socket(self, suffix: str) -> Path:
        return SOCKETS / f"{self.address}.{suffix}"
