"""Imitate systemctl, journalctl and ctr, as behaviors for `FakeBinaries`."""

import json
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.agent.binaries import Behavior, Reply


@dataclass
class FakeUnit:
    """The ActiveState and the UnitFileState of a unit."""

    active: str = "inactive"
    file: str = "disabled"


@dataclass
class Systemctl:
    """Any unit can be started or enabled, and exists from then on. Every unit has loaded the `drop_ins`."""

    units: dict[str, FakeUnit] = field(default_factory=dict)
    drop_ins: list[str] = field(default_factory=list)

    def __call__(self, argv: list[str]) -> Reply:
        command = argv[0]
        names = [word for word in argv[1:] if not word.startswith("-")]
        if command == "show":
            return "\n".join(self._properties(name) for name in names)
        if command == "list-units":
            return "dev-zram0.swap loaded active active zram"
        for name in names:
            unit = self.units.setdefault(name, FakeUnit())
            match command:
                case "start" | "restart":
                    unit.active = "active"
                case "stop":
                    unit.active = "inactive"
                case "enable":
                    unit.file = "enabled"
                case "disable":
                    unit.file = "disabled"
        return ""

    def _properties(self, name: str) -> str:
        unit = self.units.get(name, FakeUnit(file=""))
        properties = {
            "Id": name,
            "LoadState": "loaded" if name in self.units else "not-found",
            "ActiveState": unit.active,
            "UnitFileState": unit.file,
            "NeedDaemonReload": "no",
            "DropInPaths": " ".join(self.drop_ins),
        }
        return "".join(f"{key}={value}\n" for key, value in properties.items())


@dataclass
class Ctr:
    """`images` has the labels of each image. An archive contains only the name of its image."""

    images: dict[str, list[str]] = field(default_factory=dict)

    def __call__(self, argv: list[str]) -> Reply:
        match argv[2:]:  # the first two choose the namespace
            case ["images", "ls", "--quiet", *_]:
                return "\n".join(self.images)
            case ["images", "ls", *_]:
                return self._table()
            case ["images", "import", *_, archive]:
                self.images[Path(archive).read_text()] = ["io.cri-containerd.image=managed"]
            case ["images", "label", name, *labels]:
                removed = tuple(label for label in labels if label.endswith("="))
                self.images[name] = [label for label in self.images[name] + labels if not label.startswith(removed)]
            case ["images", "rm", *_, name]:
                del self.images[name]
        return ""

    def _table(self) -> str:
        rows = ["REF TYPE DIGEST SIZE PLATFORMS LABELS"]
        for name, labels in self.images.copy().items():  # another call may import an image meanwhile
            rows.append(f"{name} application/vnd.oci sha256:0 1.0 MiB linux/amd64 {','.join(labels) or '-'}")
        return "\n".join(rows)


def journalctl_of(log: Path) -> Behavior:
    """Return a journalctl that shows the lines of a file as the log of a unit that has failed."""

    def journalctl(argv: list[str]) -> Reply:
        fields = {"__CURSOR": "", "__REALTIME_TIMESTAMP": "0", "UNIT_RESULT": "exit-code"}
        return "\n".join(json.dumps({**fields, "MESSAGE": line}) for line in log.read_text().splitlines())

    return journalctl
