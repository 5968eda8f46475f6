"""Set up kubectl for the person who runs kfctl on a control-plane host."""

import os
import shlex
import shutil
from pathlib import Path

from kubefort.config import kubectl
from kubefort.errors import KubefortError
from kubefort.system import file_status, search_path

from kfctl.output.progress import Reporter

BINARY = Path("/usr/local/bin/kubectl")


async def set_up(report: Reporter) -> None:
    """Add the cluster to the kubeconfig of root and of the user who ran sudo. A failure is only a warning.

    Do nothing on a worker, which has no administrator credentials.
    """
    if not file_status.exists(kubectl.DIRECTORY / kubectl.SOURCE):
        return
    users = ["root"]
    sudo_user = os.path.basename(os.environ.get("SUDO_USER", ""))
    if sudo_user and sudo_user != "root":
        users.append(sudo_user)
    for user in users:
        try:
            context, is_current = await kubectl.add(kubectl.DIRECTORY, user)
        except KubefortError as error:
            report.note(f"warning: {error.message}; to get a kubeconfig, run `kfctl kubeconfig --output-file FILE`")
            continue
        switch = "" if is_current else f"; to switch to it, run `kubectl config use-context {shlex.quote(context)}`"
        report.note(f"kubectl: added context {context} to ~{user}/.kube/config{switch}")
    advice = path_advice(search_path.of_caller())
    if advice is not None:
        report.note(advice)


def path_advice(caller_path: str | None) -> str | None:
    """Say what to run if a shell with this PATH does not find kubectl. Return None if it does, or if that is unknown.

    On Enterprise Linux, sudo's secure_path lacks /usr/local/bin.
    """
    if caller_path is None or not file_status.exists(BINARY) or shutil.which(BINARY.name, path=caller_path):
        return None
    return (
        f"kubectl: {BINARY.parent} is not on your PATH. In a root shell, run `export PATH=$PATH:{BINARY.parent}`. "
        f"With sudo, run `sudo {BINARY}`."
    )
