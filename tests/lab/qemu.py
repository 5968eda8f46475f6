"""QEMU's side of a virtual machine: the accelerator, the arguments that boot an image, and the monitor."""

import json
import socket
from collections.abc import Iterable
from pathlib import Path

from tests.lab import machine
from tests.lab.paths import cache, locked
from tests.lab.shell import CommandError, LabError, run, say

BINARY = "qemu-system-x86_64"
ACCELERATORS = {
    "kvm": ("-accel", "kvm", "-cpu", "host"),
    # Vector instructions are emulated more slowly than the scalar code that hashes and ciphers fall back to.
    # With a thread for each CPU, QEMU 7.2 can run stale translations of code that the kernel patches, which panics it.
    "tcg": ("-accel", "tcg,thread=single,tb-size=1024", "-cpu", "qemu64"),
}
KERNEL_ARGUMENTS = (
    *("root=/dev/nvme0n1", "rootwait", "rw", "console=ttyS0", "net.ifnames=0"),
    *("quiet", "mitigations=off", "init_on_alloc=0", "cryptomgr.notests"),  # speed
    "damon_stat.enabled=0",  # forky's kernel samples memory accesses, which takes a third of an emulated CPU
    "highres=off",  # Go processes sleep for microseconds, and an emulated timer interrupt takes longer than that
    "norandmaps",  # QEMU reuses translated code only at the same address: processes start three times as fast
    *("no_timer_check", "tsc=reliable", "nowatchdog"),  # a busy machine stalls its guests
)
FAKETIME_LIBRARY = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
PROBE_SECONDS = 20
PROBE_WORD = "user-space-runs"


def boot_arguments(accelerator: str, image: Path, drive: str, *kernel_arguments: str) -> list[str]:
    """Return the QEMU command that boots the kernel of `image`. `drive` holds the root disk's -drive options."""
    command = [BINARY, "-nodefaults", "-no-user-config", "-display", "none", *ACCELERATORS[accelerator], "-smp", "2"]
    command += ["-kernel", str(image / "vmlinuz"), "-append", " ".join((*KERNEL_ARGUMENTS, *kernel_arguments))]
    command += ["-drive", f"if=none,id=root,{drive}", "-device", "nvme,drive=root,serial=root"]
    return command


def with_slow_clock(command: list[str], factor: int) -> list[str]:
    """Return a QEMU command whose guest's clocks and timers run `factor` times slower than real time.

    QEMU derives its timers from the machine's clock, which libfaketime slows down for it. The guest's kernel calibrates
    the CPU's time stamp counter against those timers.
    """
    with locked("machine"):
        machine.install({FAKETIME_LIBRARY: "libfaketime"})
    return ["env", f"LD_PRELOAD={FAKETIME_LIBRARY}", f"FAKETIME=+0 x{1 / factor}", *command]


def accelerator(image: Path) -> str:
    """Return "kvm" if a guest boots with KVM on this machine, else "tcg" (emulation).

    /dev/kvm can exist where no guest runs, so this boots `image`. The answer is cached until the machine reboots.
    """
    cache_file = cache() / "vm-images" / "accelerator"
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    with locked("accelerator"):
        cached = cache_file.read_text().split() if cache_file.exists() else []
        if len(cached) == 2:
            cached_boot_id, cached_accelerator = cached
            if cached_boot_id == boot_id:
                return cached_accelerator
        if boots("kvm", image, PROBE_SECONDS):
            chosen = "kvm"
            say("virtual machines use KVM")
        else:
            chosen = "tcg"
            say("KVM does not boot a guest here: using emulation")
        cache_file.write_text(f"{boot_id} {chosen}\n")
        return chosen


def boots(accelerator: str, image: Path, timeout: float) -> bool:
    """Return whether `image` reaches user space with this accelerator in `timeout` seconds, without changing it."""
    drive = f"file={image / 'root.ext4'},format=raw,snapshot=on"
    # The kernel panics when its init exits, and that ends QEMU.
    command = boot_arguments(accelerator, image, drive, "panic=-1", "init=/bin/echo", "--", PROBE_WORD)
    try:
        console = run(*command, "-m", "512", "-no-reboot", "-serial", "stdio", timeout=timeout)
    except CommandError:
        return False
    return PROBE_WORD in console.splitlines()


def execute(monitor: Path, command: str, **arguments: object) -> None:
    """Run a command on the QMP socket `monitor` (QEMU's docs/interop/qmp-spec). Raises LabError."""
    # QMP accepts commands only after the negotiation of capabilities.
    requests = ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments})
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(30)
            connection.connect(str(monitor))
            with connection.makefile() as lines:
                for request in requests:
                    connection.sendall(json.dumps(request).encode())
                    reply = _read_reply(lines)
                    if "error" in reply:
                        raise LabError(f"QEMU refused {command}: {reply['error']}")
    except OSError as error:
        raise LabError(f"cannot send {command} to QEMU at {monitor}: {error}") from error


def _read_reply(lines: Iterable[str]) -> dict[str, object]:
    """Return the next reply to a command. QEMU's greeting and its events are skipped."""
    for line in lines:
        message: dict[str, object] = json.loads(line)
        if "return" in message or "error" in message:
            return message
    return {"error": "connection closed"}
