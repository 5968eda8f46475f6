"""Create fake entries in the /proc directory of a test host."""

from __future__ import annotations

import os
from pathlib import Path

from kubefort_agent.host import Host


def process(host: Host, pid: str, network: str, *words: str) -> Path:
    directory = host.path(f"/proc/{pid}")
    (directory / "ns").mkdir(parents=True)
    os.symlink(f"net:[{network}]", directory / "ns/net")
    (directory / "cmdline").write_bytes(b"".join(word.encode() + b"\0" for word in words))
    return directory
