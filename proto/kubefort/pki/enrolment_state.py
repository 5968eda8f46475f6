"""Clear the enrolment state of a host, and explain how to enrol it again."""

import shutil
import time
from pathlib import Path

from kubefort.system import files, paths


def readmission_hint(host: str) -> str:
    """Return the hint for a host whose client certificate has expired or was revoked."""
    return f"run `kfctl node readmit {host}` on a control-plane host, then run the command that it prints on this host"


def unless_clock_is_wrong(hint: str) -> str:
    """Return the hint for an expired certificate, after the advice to check the clock by which it has expired."""
    now = time.strftime("%Y-%m-%d %H:%M", time.gmtime(time.time()))
    return f"this host's clock shows {now} UTC; if that is wrong, correct the clock. Otherwise {hint}"


def clear_enrolment(root: Path = Path("/")) -> None:
    """Remove the client certificate, spec, routes, artifacts and ledger, and restore the default agent.yaml.

    The certificate and spec are removed last: while the certificate exists, the agent starts and can retry.
    """

    def under_root(path: Path) -> Path:
        return root / str(path).lstrip("/")

    shutil.rmtree(under_root(paths.ARTIFACTS), ignore_errors=True)
    shutil.rmtree(under_root(paths.HELD_LEASES), ignore_errors=True)
    for path in (files.copy_of(paths.SPEC), files.copy_of(paths.LEDGER), paths.LEDGER):
        files.remove(under_root(path))
    files.remove(under_root(paths.ROUTES))
    files.remove(under_root(paths.ROUTED_NEIGHBORS))
    files.remove(under_root(paths.PACE))
    files.remove(under_root(paths.LAST_BOOT))
    files.remove(under_root(paths.AGENT_RUNNING))
    try:
        files.write(under_root(paths.AGENT_CONFIG), under_root(paths.AGENT_CONFIG_DEFAULT).read_bytes())
    except FileNotFoundError:
        files.remove(under_root(paths.AGENT_CONFIG))
    files.remove(under_root(paths.IDENTITY) / "tls.crt")
    shutil.rmtree(under_root(paths.IDENTITY), ignore_errors=True)
    files.remove(under_root(paths.SPEC))
