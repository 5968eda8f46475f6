"""Check the exit code and output of a kfctl command that must fail."""

import re

from tests.lab import Host

FAILED, UNREACHABLE, INTERRUPTED = 1, 4, 130


def fails(host: Host, *argv: str, code: int = FAILED, says: tuple[str, ...], timeout: float = 120) -> str:
    """Assert that the command exits with `code` and prints a match for each regular expression in `says`."""
    found, output = host.run_coded(*argv, check=False, timeout=timeout)
    assert found == code, f"exit code {found}\n{output}"
    for expected in says:
        assert re.search(expected, output, re.IGNORECASE), f"no {expected!r} in:\n{output}"
    assert "Traceback" not in output, output
    return output
