"""Check the exit code and output of a kfctl command that must fail."""

from __future__ import annotations

import re

from tests.lab import Host

FAILED, UNREACHABLE, INTERRUPTED = 1, 4, 130


def fails(host: Host, *argv: str, code: int = FAILED, says: tuple[str, ...], timeout: float = 120) -> str:
    """The command ends with that code and says these (regular expressions), the next step among them."""
    found, said = host.run_coded(*argv, check=False, timeout=timeout)
    assert found == code, f"exit code {found}\n{said}"
    for expected in says:
        assert re.search(expected, said, re.IGNORECASE), f"no {expected!r} in:\n{said}"
    assert "Traceback" not in said, said
    return said
