"""A lab host that is a Docker container whose process 1 is systemd. It shares the machine's kernel."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, NamedTuple

from tests.lab import network, realtime
from tests.lab.disk import Disk
from tests.lab.host import ENVIRONMENT, Host, HostOff
from tests.lab.machine import capability_arguments, process_start
from tests.lab.paths import cache
from tests.lab.shell import CommandError, run, run_coded, until

ENTER = Path(__file__).parent / "enter"

_UUID_FILE = "/lab-dmi/id/product_uuid"
_DMI = """
if [ -d /lab-dmi ] && ! mountpoint -q /sys/class; then
    mkdir /run/lab-class
    mount -t tmpfs -o mode=755 tmpfs /run/lab-class
    mount --make-private /run/lab-class
    for class in $(ls /sys/class | grep -vx dmi); do
        mount --bind --mkdir "/sys/class/$class" "/run/lab-class/$class"
    done
    mount --bind --mkdir /lab-dmi /run/lab-class/dmi
    mount --rbind /run/lab-class /sys/class
fi
"""
"""Shows /lab-dmi as /sys/class/dmi. The machine may have no such directory to mount on, so this replaces its parent."""

_BOOT = f"""{_DMI}
cat /proc/sys/kernel/random/uuid >/run/lab-boot-id
mount --bind /run/lab-boot-id /proc/sys/kernel/random/boot_id
exec /usr/sbin/lab-entry
"""
"""Gives each start of a container a boot ID of its own. The uptime remains the machine's."""

_RESTART = """
while init=$(docker inspect -f '{{.State.Pid}}' "$0"); do
    while read -r name <"/proc/$init/comm"; do
        [ "$name" != systemd-shutdow ] || pkill -CONT -f "^nsenter --target $init "
        sleep 1
    done &
    [ "$(docker wait "$0")" = 129 ] && docker start "$0" || exit
done
"""
"""reboot(2) in a PID namespace ends its init with SIGHUP. Docker's restart policies would also undo a power cut.

systemd-shutdown briefly stops all processes. nsenter then stops too, and its unreaped child would block the shutdown.
"""


class ContainerHost(Host):
    """A host in a container; its suite is one of image.SUITES, its image a Docker tag."""

    environment: ClassVar[Mapping[str, str]] = {**ENVIRONMENT, "container": "docker"}

    @property
    def container(self) -> str:
        """The Docker container's name."""
        return f"kubefort-lab-{self.lab}-{self.name}"

    @property
    def disk(self) -> Disk:
        return Disk(self.directory / f"{self.name}.ext4", self.directory / f"{self.name}.mnt")

    def create(self) -> None:
        """Create the disk and the container and power it on. Called by Lab.create."""
        self.disk.create(self.image)
        self.disk.attach()
        options = [
            "--detach",
            f"--name={self.container}",
            f"--hostname={self.name}",
            f"--network={network.network_name(self.lab, self.rack)}",
            f"--ip={self.address}",
            f"--label=kubefort-lab={self.lab}",
            "--stop-signal=SIGRTMIN+3",  # makes systemd shut down
            "--cgroupns=private",
            "--device-cgroup-rule=a *:* rwm",
            "--tmpfs=/run:exec",
            "--tmpfs=/tmp:exec",
            "--volume=/dev/kmsg:/dev/kmsg",
            "--log-opt=max-size=1m",
            "--pids-limit=-1",
            *capability_arguments(),
            *self.disk.binds(),
            *_hide_swap(),
            "--entrypoint=/bin/sh",
        ]
        run("docker", "run", *options, self.image, "-ec", _BOOT, timeout=120)
        self._start_after_reboots()

    def _start_after_reboots(self) -> None:
        """Start the container again whenever the host reboots itself, until it stops in any other way."""
        command = ("setsid", "--fork", "sh", "-c", _RESTART, self.container)
        null = subprocess.DEVNULL
        subprocess.run(command, stdin=null, stdout=null, stderr=null, cwd="/", check=True)

    def login_command(self, *, terminal: bool) -> list[str]:
        return ["docker", "exec", "-it" if terminal else "-i", self.container, "bash", "-l"]

    def _inside(self, *argv: str | Path) -> list[str]:
        if self.frozen:
            raise HostOff(f"{self.name} is frozen")
        return [str(word) for word in (ENTER, self._pid(), *argv)]

    def _on_files(self, *argv: str | Path) -> list[str]:
        return ["chroot", f"/proc/{self._pid()}/root", *map(str, argv)]

    @property
    def powered(self) -> bool:
        return self._find_pid() is not None

    def set_product_uuid(self, uuid: str) -> None:
        """Give the host its own /sys/class/dmi/id/product_uuid, now and at every boot."""
        self.write(_UUID_FILE, f"{uuid}\n", 0o400)
        self.run("sh", "-ec", _DMI)

    def freeze(self) -> None:
        """Stop every process until the host is killed. The kernel still answers pings and accepts connections."""
        self._frozen_marker.touch()
        run("docker", "pause", self.container)

    @property
    def frozen(self) -> bool:
        return self._frozen_marker.exists()

    @property
    def _frozen_marker(self) -> Path:
        return self.directory / f"{self.name}.frozen"

    def _power_on(self) -> None:
        self.disk.attach()
        run("docker", "start", self.container, timeout=120)
        realtime.grant()
        self._start_after_reboots()

    def _shut_down(self, timeout: float) -> None:
        run("docker", "stop", f"--time={timeout:.0f}", self.container, timeout=timeout + 30)

    def kill(self) -> None:
        """Send SIGKILL to init, which makes the kernel kill every process on the host. Return immediately."""
        pid = self._find_pid()
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self.frozen:  # a frozen process cannot die
            run("docker", "unpause", self.container, check=False)
            self._frozen_marker.unlink(missing_ok=True)

    def wait_off(self, timeout: float = 60.0) -> None:
        def off() -> bool:
            return run("docker", "inspect", "-f", "{{.State.Running}}", self.container).strip() == "false"

        until(f"{self.name} is off", off, timeout)

    def cable(self) -> str:
        """Return the name of the machine's end of this host's veth pair."""
        return network.cable(self._pid())

    def add_cable(self, device: str, bridge: str) -> None:
        """Give the host another interface, on a bridge of the machine, until the host is off."""
        pid = str(self._pid())
        run("ip", "link", "add", f"kfup{pid}", "master", bridge, "up", "type", "veth", "peer", device, "netns", pid)

    def _set_cable(self, *, plugged: bool) -> None:
        network.set_cable(self.cable(), plugged=plugged)

    def allow_realtime(self, *units: str) -> None:
        """Allow systemd services on the host to use real-time scheduling from their next start."""
        if realtime.grant():
            for path, content in realtime.drop_ins(*units):
                self.write(path, content)
            self.run("sync")
            self.run("systemctl", "daemon-reload")

    def remove(self) -> None:
        """Delete the container and its disk."""
        self.kill()
        run_coded("docker", "rm", "--force", "--volumes", self.container, check=False, timeout=120)
        self.disk.remove()

    def _find_pid(self) -> int | None:
        """Ask Docker for the PID of the host's init. Return None if the container is stopped or does not exist."""
        inspect = ("docker", "inspect", "--type=container", "-f", "{{.State.Pid}}", self.container)
        code, output = run_coded(*inspect, check=False, timeout=30)
        if code != 0:
            if "No such container" in output:
                return None
            raise CommandError(inspect, code, output)
        pid = int(output)
        return None if pid == 0 else pid

    def _pid(self) -> int:
        """Return the PID of the host's init on the machine. Docker is queried once per boot."""
        cached = _inits.get(self.container)
        if cached is not None and process_start(cached.pid) == cached.start_time:
            return cached.pid
        pid = self._find_pid()
        start_time = process_start(pid) if pid is not None else None
        if pid is None or start_time is None:
            raise HostOff(f"{self.name} is off{self._exit_details()}")
        _inits[self.container] = _InitProcess(pid, start_time)
        return pid

    def _exit_details(self) -> str:
        """Describe why the container exited, if Docker knows."""
        state = run(
            "docker", "inspect", "-f", "{{.State.Status}}, code {{.State.ExitCode}}", self.container, check=False
        )
        output = run("docker", "logs", "--tail=5", self.container, check=False)
        return f" ({state.strip()}) {output.strip()[-500:]}".rstrip()


class _InitProcess(NamedTuple):
    """Process 1 of a host, as the machine sees it. The start time tells it from a later process with the same PID."""

    pid: int
    start_time: str


_inits: dict[str, _InitProcess] = {}
"""Container → its init. Querying Docker each time would take longer than most commands."""


def _hide_swap() -> list[str]:
    """Return `docker run` arguments that hide the machine's swap, if it has any: a lab host must not turn it off."""
    header, *areas = Path("/proc/swaps").read_text().splitlines(keepends=True)
    if not areas:
        return []
    (cache() / "no-swaps").write_text(header)
    return [f"--volume={cache() / 'no-swaps'}:/proc/swaps:ro"]
