"""Usage: python archive.py DIRECTORY ARCHIVE [CACHE]

Compile the modules in DIRECTORY into one zip file, because dpkg syncs each file that it installs. Only the package's
own Python runs this script: bytecode depends on the Python version, but not on the architecture.

The archive holds each module's source (for tracebacks), its bytecode, and an index for sitecustomize.py. It is also
valid for zipimport. CACHE is a directory that keeps bytecode between builds.
"""

import hashlib
import importlib.util
import marshal
import sys
import warnings
import zipfile
from pathlib import Path

# PEP 552: hash-based, and not checked against the source.
HEADER = importlib.util.MAGIC_NUMBER + (1).to_bytes(4, "little") + bytes(8)


def bytecode(name: str, source: bytes, cache: Path | None) -> bytes:
    cached = cache and cache / hashlib.sha256(f"{sys.version}\0{name}\0".encode() + source).hexdigest()
    if cached and cached.exists():
        content = cached.read_bytes()
        if content[:32] == hashlib.sha256(content[32:]).digest():
            return content[32:]
    code = marshal.dumps(compile(source, name, "exec", dont_inherit=True))
    if cached:
        cached.write_bytes(hashlib.sha256(code).digest() + code)
    return code


def sources(directory: Path) -> dict[str, bytes]:
    """Return {relative path: source}, with an empty __init__.py for each namespace package."""
    found = {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*.py")}
    implied = {parent / "__init__.py": b"" for path in found for parent in path.parents[:-1]}
    return {str(path): source for path, source in sorted((implied | found).items())}


def add(archive: zipfile.ZipFile, name: str, content: bytes, method: int = zipfile.ZIP_STORED) -> tuple[int, int]:
    """Add a member, and return the offset and the size of its data."""
    info = zipfile.ZipInfo(name)
    archive.writestr(info, content, method, 1)
    return archive.start_dir - info.compress_size, info.compress_size


def write(directory: Path, target: Path, cache: Path | None = None) -> None:
    index = {}
    with zipfile.ZipFile(target, "w") as archive:
        for name, source in sources(directory).items():
            code = add(archive, f"{name}c", HEADER + bytecode(name, source, cache))
            text = add(archive, name, source, zipfile.ZIP_DEFLATED)
            module = name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            index[module] = (name.endswith("/__init__.py"), *code, *text)
        archive.comment = b"%010d%010d" % add(archive, "index", marshal.dumps(index, 2))


if __name__ == "__main__":
    warnings.simplefilter("ignore", SyntaxWarning)
    write(*map(Path, sys.argv[1:4]))
