"""make extended: run each end-to-end and parity file, and the slow tests of each directory in tests/integration."""

import argparse
import sys
from pathlib import Path

from tests.support.paths import REPOSITORY
from tests.tools import suite
from tests.tools.suite import Job

PYTEST = (*suite.PYTEST, "--timeout=2400")


def jobs(top: Path, minutes: float) -> list[Job]:
    """Return all jobs of the repository at `top`. The name of each is its path."""
    files = [*top.glob("tests/e2e/**/test_*.py"), *top.glob("tests/parity/test_*.py")]
    names = sorted(str(file.relative_to(top)) for file in files)
    with_slow_tests = set()
    for file in top.glob("tests/integration/**/*.py"):
        if "mark.slow" in file.read_text():
            with_slow_tests.add("/".join(file.relative_to(top).parts[:3]))
    return [
        *(Job(name, (*PYTEST, name), minutes) for name in names),
        *(Job(name, (*PYTEST, "-m", "slow", name), minutes) for name in sorted(with_slow_tests)),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.extended", description=__doc__)
    parser.add_argument("paths", nargs="*", type=Path, help="run only these jobs, or those in these directories")
    parser.add_argument("--minutes", type=float, default=180, help="limit for one job (default: %(default)s)")
    options = parser.parse_args()
    known = jobs(REPOSITORY, options.minutes)
    chosen: dict[str, Job] = {}
    for path in options.paths or [Path("tests")]:
        matching = {job.name: job for job in known if Path(job.name).is_relative_to(path)}
        if not matching:
            parser.error("\n  ".join([f"cannot run {path}: expected some of", *(job.name for job in known)]))
        chosen |= matching
    title = "The extended suite" if len(chosen) == len(known) else "A part of the extended suite"
    return suite.run(title, list(chosen.values()), REPOSITORY / "build/extended")


if __name__ == "__main__":
    suite.interrupt_on_signals()
    sys.exit(main())
