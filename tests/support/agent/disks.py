"""Disks for a host in a temporary directory. A mount swaps directories, and is listed in the host's mount table."""

from pathlib import Path


class FakeDisks:
    def __init__(self, root: Path) -> None:
        self.root = root
        self._mounted: dict[str, str] = {}
        for directory in ("/proc/self", "/etc"):
            self.path(directory).mkdir(parents=True, exist_ok=True)

    def path(self, path: Path | str) -> Path:
        return self.root / str(path).lstrip("/")

    def disk(self, name: str) -> Path:
        """Return where the content of a disk is while it is not mounted."""
        return self.root.parent / f"disk-{name}"

    def fstab(self, line: str) -> None:
        self.path("/etc/fstab").write_text(f"{line}\n")

    def mount(self, name: str, point: str) -> None:
        """Mount a disk, which is empty if it is new."""
        self.disk(name).mkdir(exist_ok=True)
        self.path(point).mkdir(parents=True, exist_ok=True)
        self.path(point).rename(self.disk(f"under-{name}"))
        self.disk(name).rename(self.path(point))
        self._mounted[point] = name
        self._write_table()

    def unmount(self, point: str) -> None:
        name = self._mounted.pop(point)
        self.path(point).rename(self.disk(name))
        self.disk(f"under-{name}").rename(self.path(point))
        self._write_table()

    def _write_table(self) -> None:
        escaped = {point.replace(" ", r"\040"): name for point, name in self._mounted.items()}
        lines = (f"2 1 9:{name} / {point} rw\n" for point, name in escaped.items())
        self.path("/proc/self/mountinfo").write_text("".join(("1 0 8:1 / / rw\n", *lines)))
