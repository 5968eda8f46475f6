"""Give a directory the files in /proc that say when a host has booted."""

import os
from pathlib import Path


def boot(root: Path, seconds_ago: float, boot_id: str = "first-boot") -> None:
    """Write the files of a host whose systemd started `seconds_ago`, 1,000 seconds after its kernel."""
    fields = ["S", *["0"] * 18, str(1000 * os.sysconf("SC_CLK_TCK")), "0"]
    texts = {
        "proc/1/stat": f"1 (system d) {' '.join(fields)}\n",
        "proc/uptime": f"{1000 + seconds_ago} 0.00\n",
        "proc/sys/kernel/random/boot_id": f"{boot_id}\n",
    }
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
