"""The steps of `kfctl config edit`."""

import os
import shlex
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import click
from kubefort.config.kubectl_yaml import dump
from kubefort.errors import Refused
from kubefort.system import files

from kfctl.api.client import call
from kfctl.cli.options import Output
from kfctl.output.progress import reporter

HEADER = """\
# Edit the settings, save the file and close the editor. An unchanged file cancels the edit.
# Deleting a setting resets it to its default, after a confirmation, unless the plan lists it as kept.
# Use absolute paths for files.
"""


def edit(config: Path, output: Output, apply_file: Callable[[Path, Output], bool]) -> None:
    """Apply the cluster.yaml that the operator has edited. Raises Refused if the cluster has changed meanwhile.

    `apply_file` returns whether it has applied the file, which it does not in a dry run. Otherwise the file is kept.
    """
    before = call(config, lambda client: client.cluster_file())
    original = HEADER + dump(before, sort_keys=False)
    editor = os.environ.get("KUBE_EDITOR") or None
    edited = click.edit(original, editor=editor, extension=".yaml", require_save=False)
    if not edited or edited == original:
        reporter(output).result(
            "The edit was cancelled: no changes.", status="unchanged", changed=False, differences=()
        )
        return
    file = Path(tempfile.mkdtemp(prefix="kfctl-edit-")) / "cluster.yaml"
    files.write(file, edited, 0o600)
    is_applied = False
    try:
        if call(config, lambda client: client.cluster_file()) != before:  # the file would revert that change
            raise Refused("cannot apply the edit: the cluster's settings have changed meanwhile", "edit them again")
        is_applied = apply_file(file, output)
    finally:
        if is_applied:
            shutil.rmtree(file.parent)
        else:
            command = shlex.join(("kfctl", "apply", "-f", str(file)))
            click.echo(f"Your changes are kept in {file}. To apply them, run `{command}`.", err=True)
