"""A laptop outside the lab's clusters: this machine, with a user without root and only kfctl's wheel."""

import contextlib
import pwd
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.cluster.operator import Operator
from tests.support.kfctl.wheel import build_wheel, install_wheel

USER = pwd.getpwuid(65534)  # the unprivileged user of every distribution


class Laptop:
    """Runs the wheel's kfctl as USER, in `home`, without any variable of the test's environment."""

    def __init__(self, home: Path, kfctl: Path) -> None:
        self.home = home
        self._kfctl = kfctl

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            (self._kfctl, *arguments),
            user=USER.pw_uid,
            group=USER.pw_gid,
            extra_groups=(),
            cwd=self.home,
            env={"HOME": str(self.home), "PATH": "/usr/bin:/bin", "LANG": "C.UTF-8", **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def kfctl(self, *arguments: str, code: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run kfctl, print its output, and check that it exits with `code`."""
        began = time.monotonic()
        with self.start(*arguments, **variables) as process:
            try:
                stdout, stderr = process.communicate(timeout=1200)
            finally:
                process.kill()
        print(f"$ kfctl {' '.join(arguments)}    # {time.monotonic() - began:.0f}s\n{stderr}{stdout[-3000:]}")
        assert "Traceback" not in stderr
        assert process.returncode == code, stderr + stdout
        return subprocess.CompletedProcess(arguments, process.returncode, stdout, stderr)


@contextlib.contextmanager
def new_laptop() -> Iterator[Laptop]:
    """Yield a laptop with a new home and virtual environment."""
    # Only root can enter pytest's temporary directories.
    with tempfile.TemporaryDirectory(prefix="kubefort-laptop-") as name:
        directory = Path(name)
        directory.chmod(0o755)
        kfctl = install_wheel(build_wheel(directory), directory / "venv")
        home = directory / "home"
        home.mkdir()
        shutil.chown(home, USER.pw_uid, USER.pw_gid)
        yield Laptop(home, kfctl)


def get_access(laptop: Laptop, name: str, cluster: Operator) -> None:
    """Make the laptop's user the admin alice of a cluster, with the context `name`."""
    cluster.first.write("/root/alice.csr", laptop.kfctl("--context", name, "operator", "request").stdout)
    grant = cluster.first.run("kfctl", "operator", "create", "alice", "--role=admin", "--csr=/root/alice.csr")
    (laptop.home / "alice.json").write_text(grant)
    laptop.kfctl("--context", name, "operator", "accept", "alice.json")
