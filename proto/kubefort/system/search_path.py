"""Find binaries whatever PATH the caller has: `su` omits the sbin directories, and sudo may omit /usr/local/bin."""

import os

SYSTEM_DIRECTORIES = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
"""The PATH that systemd gives a service. It has Kubefort's own binaries, the bundle's and the distribution's."""


def complete() -> None:
    """Append the system's directories that are missing to the PATH of this process, and so of its subprocesses.

    The launcher of each binary in the package calls this first. The caller's directories keep their precedence.
    """
    # An empty entry would stand for the working directory.
    directories = [directory for directory in os.environ.get("PATH", "").split(os.pathsep) if directory]
    missing = [directory for directory in SYSTEM_DIRECTORIES if directory not in directories]
    os.environ["PATH"] = os.pathsep.join(directories + missing)


def of_caller() -> str | None:
    """Return the PATH with which this process was started, or None if it had none or /proc does not tell."""
    try:
        with open("/proc/self/environ", "rb") as file:
            variables = file.read().split(b"\0")
    except OSError:
        return None
    for variable in variables:
        if variable.startswith(b"PATH="):
            return os.fsdecode(variable.removeprefix(b"PATH="))
    return None
