"""Generate Python code, type stubs and gRPC services next to every .proto file under this directory.

`python proto/generate.py` updates stale files. With `--check` it writes nothing and exits with 1 if any file is stale.
"""

import os
import sys
import tempfile
from pathlib import Path

from grpc_tools import _proto, protoc

HERE = Path(__file__).resolve().parent
SUFFIXES = ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py", "_pb2_grpc.pyi")


def compile_into(directory: Path, sources: list[Path]) -> None:
    """Run protoc with the mypy-protobuf plugins of this interpreter's environment, writing into `directory`."""
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    well_known_types = next(iter(_proto.__path__))
    outputs = [f"--{kind}_out={directory}" for kind in ("python", "grpc_python")]
    stubs = [f"--{kind}_out=quiet:{directory}" for kind in ("mypy", "mypy_grpc")]
    names = [str(source.relative_to(HERE)) for source in sources]
    if protoc.main(["protoc", f"-I{HERE}", f"-I{well_known_types}", *outputs, *stubs, *names]) != 0:
        sys.exit(1)


def generated_below(directory: Path) -> dict[Path, bytes]:
    """Return the generated files under `directory` as a map from relative path to content."""
    return {
        path.relative_to(directory): path.read_bytes()
        for path in sorted(directory.rglob("*_pb2*"))
        if path.name.endswith(SUFFIXES)
    }


def update_file(path: Path, content: bytes | None) -> None:
    """Replace a generated file atomically, or remove it if `content` is None. `path` is relative to HERE."""
    if content is None:
        (HERE / path).unlink()
        print(f"removed proto/{path}")
        return
    temporary = HERE / path.with_name(f".{path.name}.new")
    temporary.write_bytes(content)
    temporary.replace(HERE / path)
    print(f"wrote proto/{path}")


def main() -> None:
    check_only = sys.argv[1:] == ["--check"]
    sources = sorted(HERE.rglob("*.proto"))
    with tempfile.TemporaryDirectory() as temporary:
        target = Path(temporary)
        if sources:
            compile_into(target, sources)
        wanted = generated_below(target)
    present = generated_below(HERE)
    stale = sorted(path for path in wanted.keys() | present.keys() if wanted.get(path) != present.get(path))
    if check_only and stale:
        listing = "\n".join(f"  {path}" for path in stale)
        sys.exit(f"generated code is not up to date, run make generate:\n{listing}")
    for path in stale:
        update_file(path, wanted.get(path))


if __name__ == "__main__":
    main()
