"""Encrypt with a passphrase in a child process.

Deriving the key takes seconds, during which pyrage holds the interpreter's lock. Even in a thread, that would stop the
event loop, and a leader would lose its lease.
"""

import sys
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import CommandFailed, run

from kubefort_coordinator.core.util import encryption

TIMEOUT_S = 300.0


async def encrypt(content: bytes, passphrase: str, scratch: Path) -> bytes:
    """Return `content`, encrypted by way of the file `scratch`. `passphrase` is one line. Raises KubefortError."""
    stdin = f"{passphrase}\n".encode() + content
    try:
        await run(sys.executable, "-P", "-m", __name__, str(scratch), stdin=stdin, timeout=TIMEOUT_S)
    except CommandFailed as error:
        hint = "check the memory of the coordinator's host, or pass --recipient"
        raise KubefortError(f"cannot encrypt the backup: {error.message}", hint) from error
    return scratch.read_bytes()


def _main() -> None:
    passphrase, _, content = sys.stdin.buffer.read().partition(b"\n")
    files.write(Path(sys.argv[1]), encryption.encrypt(content, passphrase.decode()), 0o600)


if __name__ == "__main__":
    _main()
