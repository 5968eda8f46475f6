"""Read how long systemd-logind lets a process delay a shutdown (logind.conf(5)), and reload logind."""

import re
from pathlib import Path

from kubefort.system import file_status
from kubefort.system.process import run

DEFAULT_DELAY_S = 5.0
_DIRECTORIES = ("usr/lib/systemd", "usr/local/lib/systemd", "run/systemd", "etc/systemd")
"""In rising priority: a file hides the files of the same name in the directories before it."""
_UNITS_S = {"ms": 1e-3, "us": 1e-6, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}


def inhibit_delay(root: Path, *, without: Path | None = None) -> float:
    """Return InhibitDelayMaxSec in seconds, as it would be if the drop-in `without` did not exist."""
    delay = DEFAULT_DELAY_S
    for path in _config_files(root):
        if path == without or not file_status.is_file(path):
            continue
        text = path.read_text(errors="replace")
        for value in re.findall(r"^[ \t]*InhibitDelayMaxSec[ \t]*=(.*)$", text, re.MULTILINE):
            delay = _seconds(value.strip(), default=delay)
    return delay


def _config_files(root: Path) -> list[Path]:
    """Return logind's main file, if it has one, and its drop-ins, in the order in which it reads them."""
    main_file = None
    drop_ins = {}
    for directory in _DIRECTORIES:
        if file_status.exists(root / directory / "logind.conf"):
            main_file = root / directory / "logind.conf"
        for path in (root / directory / "logind.conf.d").glob("*.conf"):
            drop_ins[path.name] = path
    paths = [main_file] if main_file else []
    return paths + [drop_ins[name] for name in sorted(drop_ins)]


def _seconds(span: str, default: float) -> float:
    """Parse a time span such as "1min 30s" (systemd.time(7))."""
    if span == "infinity":
        return float("inf")
    terms = re.findall(r"(\d+(?:\.\d+)?)\s*(ms|us|[smhdw]?)", span)
    if not terms:
        return default
    return sum(float(number) * _UNITS_S[unit or "s"] for number, unit in terms)


async def reload() -> None:
    """Have logind read its configuration again. Sessions are not affected, and a logind that is stopped stays so."""
    await run("systemctl", "kill", "--signal=SIGHUP", "systemd-logind.service", check=False, timeout=30)
