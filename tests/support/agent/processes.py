"""Create fake entries in the /proc directory of a test host, complete enough for psutil."""

import os
from pathlib import Path

from kubefort.system import files


def process(
    root: Path, pid: int | str, *words: str, network: int = 1, parent: int = 1, state: str = "S", started: int = 0
) -> Path:
    """Add a process that started `started` seconds after boot, and return its directory. Network 1 is the host's."""
    directory = root / f"proc/{pid}"
    files.write(root / "proc/stat", "btime 1700000000\n")
    files.write(directory / "cmdline", "".join(f"{word}\0" for word in words))
    ticks = started * os.sysconf("SC_CLK_TCK")
    files.write(directory / "stat", f"{pid} (a (b) c) {state} {parent}{' 0' * 17} {ticks}{' 0' * 30}\n")
    for each, namespace in ((root / "proc/self", 1), (directory, network)):
        if not (each / "ns").exists():
            (each / "ns").mkdir(parents=True)
            (each / "ns/net").symlink_to(f"net:[{namespace}]")
    return directory


def meminfo(kib: int) -> str:
    """Return the /proc/meminfo of an idle host."""
    sizes = dict.fromkeys(("MemTotal", "MemFree", "MemAvailable"), kib)
    sizes |= dict.fromkeys(("Buffers", "Cached", "Shmem", "Active", "Inactive"), 0)
    return "".join(f"{name}: {size} kB\n" for name, size in sizes.items())
