"""Provide fake binaries that record their arguments, such as systemctl and ctr."""

import json
import stat
import sys
from pathlib import Path


class FakeBinaries:
    """Fake binaries on PATH. `add` creates one from Python code that can use `argv` and the `state` directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "bin"
        self.state = directory / "state"
        self.log = directory / "calls.jsonl"
        for path in (self.directory, self.state):
            path.mkdir()

    def add(self, name: str, body: str = "") -> None:
        script = self.directory / name
        script.write_text(
            f"#!{sys.executable} -S\n"
            "import json, pathlib, sys\n"
            "argv = sys.argv[1:]\n"
            f"state = pathlib.Path({str(self.state)!r})\n"
            f"with open({str(self.log)!r}, 'a') as log: log.write(json.dumps([{name!r}, *argv]) + '\\n')\n"
            f"{body}\n"
        )
        script.chmod(script.stat().st_mode | stat.S_IXUSR)

    def calls(self, name: str) -> list[list[str]]:
        if not self.log.exists():
            return []
        rows = [json.loads(line) for line in self.log.read_text().splitlines()]
        return [row[1:] for row in rows if row[0] == name]


SYSTEMCTL = """
command, names = argv[0], [a for a in argv[1:] if not a.startswith('-')]
file = state / 'units.json'
units = json.loads(file.read_text()) if file.exists() else {}
if command == 'show':
    for name in names:
        unit = units.get(name)
        print(f'Id={name}')
        print(f"LoadState={'loaded' if unit else 'not-found'}")
        print(f"ActiveState={unit['active'] if unit else 'inactive'}")
        print(f"UnitFileState={unit['file'] if unit else ''}")
        print('NeedDaemonReload=no')
        print('DropInPaths=' + ''.join(each.read_text() for each in state.glob('drop-ins')))
        print()
elif command == 'list-units':
    print('dev-zram0.swap loaded active active zram')
else:
    for name in names:
        unit = units.setdefault(name, {'active': 'inactive', 'file': 'disabled'})
        if command in ('start', 'restart'):
            unit['active'] = 'active'
        elif command == 'stop':
            unit['active'] = 'inactive'
        elif command == 'enable':
            unit['file'] = 'enabled'
        elif command == 'disable':
            unit['file'] = 'disabled'
    file.write_text(json.dumps(units))
"""

CTR = """
file = state / 'images.json'
images = json.loads(file.read_text()) if file.exists() else {}
words = argv[2:]
if words[:3] == ['images', 'ls', '--quiet']:
    print(*images)
elif words[:2] == ['images', 'ls']:
    print('REF TYPE DIGEST SIZE PLATFORMS LABELS')
    for ref, labels in images.items():
        print(f"{ref} application/vnd.oci sha256:0 1.0 MiB linux/amd64 {','.join(labels) or '-'}")
elif words[:2] == ['images', 'import']:
    images[pathlib.Path(words[-1]).read_text()] = ['io.cri-containerd.image=managed']
elif words[:2] == ['images', 'label']:
    removed = tuple(label for label in words[3:] if label.endswith('='))
    images[words[2]] = [label for label in images[words[2]] + words[3:] if not label.startswith(removed)]
elif words[:2] == ['images', 'rm']:
    images.pop(words[-1])
if words[1:2] != ['ls']:
    file.write_text(json.dumps(images))
"""
