"""Create fake entries in the /proc directory of a test host."""

from __future__ import annotations

import os
from pathlib import Path

from kubefort_agent.host import Host


def process(host: Host, pid: str, network: str, *words: str) -> Path:
    folder = host.path(f"/proc/{pid}")
    (folder / "ns").mkdir(parents=True)
    os.symlink(f"net:[{network}]", folder / "ns/net")
    (folder / "cmdline").write_bytes(b"".join(word.encode() + b"\0" for word in words))
    return folder
