"""Tell the operator which kfctl to install if the coordinator has another version."""

import click
from kubefort import __version__, findings
from kubefort.errors import KubefortError, Refused
from kubefort.model import document
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.text import printable

_WARNED = "kfctl.warned_about_version"
_MAX_VERSION_LENGTH = 64


def warn(coordinator_version: str) -> None:
    """Warn if the coordinator's version is known and is not kfctl's. A command that connects again warns only once."""
    if not coordinator_version or coordinator_version == __version__:
        return
    command = click.get_current_context(silent=True)
    if command is not None:
        if command.meta.get(_WARNED):
            return
        command.meta[_WARNED] = True
    version = printable(coordinator_version, _MAX_VERSION_LENGTH)
    click.echo(
        f"warning: kfctl has version {__version__}, but the coordinator has {version}; "
        f"if a command fails or its output is incomplete, install kfctl {version}",
        err=True,
    )


def misunderstanding(problem: str, coordinator_version: str) -> Refused:
    """Return the error for a coordinator that `problem`, such as "does not support this command".

    `coordinator_version` is "" if the coordinator has not said it.
    """
    if coordinator_version:
        version = printable(coordinator_version, _MAX_VERSION_LENGTH)
        return Refused(
            f"kfctl has version {__version__}, but the coordinator has {version}, and {problem}",
            f"install kfctl {version}, or run the command on the coordinator's host",
        )
    return Refused(
        f"kfctl has version {__version__}, but the coordinator has another, and {problem}",
        "run `kfctl version` on the coordinator's host, and install that version of kfctl, or run the command there",
    )


def findings_of(overview: Overview) -> tuple[Finding, ...]:
    """Return the coordinator's findings. If it is too old to send any, that is an error, and no sign of health."""
    if overview.findings is not None:
        return overview.findings
    error = misunderstanding("sends no findings, so the health of the cluster is unknown", overview.version)
    return (findings.VERSION_MISMATCH.report(error.message, fixes=fixes.hinted(error.hint), severity="error"),)


def explained(error: KubefortError, coordinator_version: str) -> KubefortError:
    """Return the error or, if kfctl and the coordinator have failed to understand each other, one that says so."""
    if coordinator_version == __version__:
        return error
    if isinstance(error, document.Undecodable):
        return misunderstanding("sent an answer that this kfctl cannot read", coordinator_version)
    # Released coordinators report an unknown field of a request only in their decoder's words.
    if field := document.unknown_field(error.message):
        return misunderstanding(f"does not support `{field}`, which this command needs", coordinator_version)
    return error
