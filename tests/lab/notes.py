"""Note what really ran, for a suite's report. Nothing is noted unless VARIABLE names a file."""

import contextlib
import os
import re
from pathlib import Path

from tests.lab.host import Host
from tests.lab.shell import LabError

VARIABLE = "KUBEFORT_LAB_NOTES"

PROBE = """
. /etc/os-release
[ -e /sys/fs/cgroup/cgroup.controllers ] && cgroup=v2 || cgroup=v1
[ "$(cat /sys/fs/selinux/enforce 2>/dev/null)" = 1 ] && selinux=', SELinux enforcing' || selinux=
echo "host ${NAME%% *} $VERSION_CODENAME $1 ($(uname -m), cgroup $cgroup$selinux)"
for name in kubelet etcd containerd; do
    for pid in $(pgrep -x $name); do
        echo "$name $(/proc/$pid/exe --version 2>/dev/null | head -n 1)"
    done
done
"""
"""Describes the host, and asks the binaries of running processes for their versions. $1 is the kind of host."""


def note(subject: str, value: str) -> None:
    if file := os.environ.get(VARIABLE):
        with open(file, "a") as handle:
            handle.write(f"{subject} {value}\n")


def observe(host: Host, kind: str) -> None:
    """Note the host and the versions that run on it now. A host that is off or does not answer is left out."""
    if os.environ.get(VARIABLE):
        with contextlib.suppress(LabError):
            note_probe(host.run("sh", "-c", PROBE, "probe", kind, timeout=15))


def note_probe(output: str) -> None:
    """Note the host and the versions in the output of PROBE."""
    for line in output.splitlines():
        subject, _, text = line.partition(" ")
        if subject == "host":
            note(subject, text)
        elif version := re.search(r"\d+\.\d+\.\d+", text):
            note(subject, version[0])


def read(file: Path) -> dict[str, list[str]]:
    """Return the distinct values of each subject, sorted."""
    values: dict[str, list[str]] = {}
    for line in sorted(set(file.read_text().splitlines())):
        subject, _, value = line.partition(" ")
        values.setdefault(subject, []).append(value)
    return values
