"""Import modules from the package's archives (see archive.py). The package's Python runs this file when it starts.

Without the archives, the package would have thousands of files. dpkg syncs each one, so the installation would take
several times as long.

Unlike zipimport, this importer keeps each archive open. A process that outlives a package upgrade therefore still
imports the modules of its own version. Extension modules and data files are ordinary files in a directory that is named
after its contents, so such a process finds the same files or none, but never different ones.
"""

import encodings
import importlib
import marshal
import os
import sys
from importlib import machinery  # importing a name from machinery would need `warnings`, which startup.zip lacks

MODULES = sys.path[-1]
_INDEX_PLACE = 20  # the archive's comment: the offset and the size of the index, in ten digits each

Entry = tuple[bool, int, int, int, int]
"""Whether a module is a package, then the offset and size of its bytecode, and of its compressed source."""


class Loader(machinery.SourceFileLoader):
    """Loads one module as if its source were at `path`, next to the extension modules and data files of its package."""

    def __init__(self, name: str, path: str, descriptor: int, entry: Entry) -> None:
        super().__init__(name, path)
        self._descriptor, self._entry = descriptor, entry

    def path_stats(self, path: str) -> dict[str, int]:
        return {"mtime": 0}  # Python reads no bytecode without this, but the bytecode's header turns the check off

    def get_data(self, path: str) -> bytes:
        if path.endswith(".pyc"):
            return os.pread(self._descriptor, self._entry[2], self._entry[1])
        if path != self.path:
            return super().get_data(path)
        import zlib

        return zlib.decompress(os.pread(self._descriptor, self._entry[4], self._entry[3]), wbits=-15)


class Archive:
    """An open archive and its index."""

    def __init__(self, path: str) -> None:
        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        place = os.pread(self.descriptor, _INDEX_PLACE, os.fstat(self.descriptor).st_size - _INDEX_PLACE)
        self.index: dict[str, Entry] = marshal.loads(os.pread(self.descriptor, int(place[10:]), int(place[:10])))


class Finder:
    """Finds the modules of one directory under MODULES: in the archives, or else as extension modules on disk."""

    archives = (Archive(f"{MODULES}/../../kubefort.zip"), Archive(f"{MODULES}/../libraries.zip"))

    def __init__(self, directory: str) -> None:
        if not f"{directory}/".startswith(f"{MODULES}/"):
            raise ImportError(directory)  # Python then tries the next path hook
        self._package = directory[len(MODULES) + 1 :].replace("/", ".")
        self._extensions = machinery.FileFinder(
            directory, (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES)
        )

    def find_spec(self, name: str, target: object = None) -> machinery.ModuleSpec | None:
        for archive in self.archives:
            if entry := archive.index.get(name):
                stem = f"{MODULES}/{name.replace('.', '/')}"
                origin = f"{stem}/__init__.py" if entry[0] else f"{stem}.py"
                spec = machinery.ModuleSpec(name, Loader(name, origin, archive.descriptor, entry), origin=origin)
                spec.submodule_search_locations = [stem] if entry[0] else None
                spec.has_location = True
                return spec
        return self._extensions.find_spec(name)

    def iter_modules(self, prefix: str = "") -> list[tuple[str, bool]]:
        """List the archived modules for pkgutil, with which pyroute2 finds its plugins."""
        names = ((name.rpartition("."), entry) for each in self.archives for name, entry in each.index.items())
        return [(prefix + last, entry[0]) for (package, _, last), entry in names if package == self._package]


def restore_locale() -> None:
    """Undo the LC_CTYPE that Python sets in the C locale (PEP 538), so that child processes do not inherit it."""
    try:
        with open("/proc/self/environ", "rb") as file:
            given = dict(each.partition(b"=")[::2] for each in file.read().split(b"\0"))
    except OSError:
        return
    if b"LC_CTYPE" in given:
        os.environb[b"LC_CTYPE"] = given[b"LC_CTYPE"]
    else:
        os.environb.pop(b"LC_CTYPE", None)


sys.path_hooks.insert(0, Finder)
sys.path_importer_cache.clear()
# Stop using startup.zip, which zipimport would open again by its name.
sys.path[:] = [MODULES]
encodings.__path__[:] = [f"{MODULES}/encodings"]
importlib.__path__[:] = [f"{MODULES}/importlib"]
restore_locale()
