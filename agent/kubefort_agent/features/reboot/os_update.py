"""Update the distribution's packages in a transient unit, which outlives the agent and is never killed by it."""

import os
from pathlib import Path

from kubefort.system import files
from kubefort.system.process import run

UNIT = "kubefort-os-update.service"
DIRECTORY = Path("/run/kubefort/os-update")

# Writes the package manager's output to the file `output`, and "ID EXIT_CODE" to `result`.
SCRIPT = """\
set -u
family=$1 id=$2
export LC_ALL=C DEBIAN_FRONTEND=noninteractive APT_LISTCHANGES_FRONTEND=none UCF_FORCE_CONFFOLD=1
export NEEDRESTART_SUSPEND=1 ZYPP_LOCK_TIMEOUT=600
# Other commands upgrade these, in the right order.
kept='kubefort kubelet kubeadm kubectl'

debian() {
    # A pin for this run only, so that the owner's holds and preferences stay as they are.
    eval "$(apt-config shell own Dir::Etc::Preferences/f)"
    printf 'Package: %s\\nPin: version *\\nPin-Priority: -1\\n\\n' "$kept" >preferences
    [ ! -f "${own:-}" ] || cat "$own" >>preferences
    # apt does not wait for the lock on its package lists.
    tries=0
    until apt-get --quiet -o APT::Update::Error-Mode=any update; do
        tries=$((tries + 1))
        [ $tries -lt 2 ] || { [ $tries -lt 120 ] && lslocks --notruncate | grep -q lists/lock; } || return 100
        sleep 5
    done
    # apt refuses to run after a power loss during an update. If this fails, apt waits for the lock or says why.
    dpkg --force-confdef --force-confold --configure --pending
    apt-get --yes --quiet --with-new-pkgs -o Dir::Etc::Preferences="$PWD/preferences" -o DPkg::Lock::Timeout=600 \\
        -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold upgrade
}

el() {
    dnf --assumeyes --refresh --setopt=exit_on_lock=False --exclude="$(echo $kept | tr ' ' ,)" upgrade
}

suse() {
    zypper --non-interactive refresh && zypper --non-interactive --quiet list-updates >updates || return
    names=$(awk -F ' *[|] *' -v kept=" $kept " '$1 == "v" && !index(kept, " " $3 " ") { print $3 }' updates)
    [ -n "$names" ] || return 0
    zypper --non-interactive update $names
    code=$?
    # 102 and 103 mean that the update succeeded, and that the host or zypper needs a restart.
    [ $code = 102 ] || [ $code = 103 ] || return $code
}

{ "$family" </dev/null 2>&1; echo "$id $?" >.result; } | tee output
sync
mv .result result
"""

FAMILIES = ("debian", "el", "suse")
_LAST_OUTPUT_BYTES = 1200
_LAST_OUTPUT_LINES = 8


async def start(directory: Path, family: str, id: int) -> None:
    """Start the update with this ID. Raises CommandFailed, also if an update is running."""
    files.make_directory(directory, 0o700)
    files.write(directory / "update", SCRIPT, 0o600)
    systemd_run = ("systemd-run", "--quiet", "--collect", f"--unit={UNIT}", f"--property=WorkingDirectory={directory}")
    await run(*systemd_run, "/bin/sh", "update", family, str(id))


async def is_running() -> bool:
    """Return whether any update is running, even one of an operation that has been aborted."""
    return (await run("systemctl", "is-active", "--quiet", UNIT, check=False, timeout=30)).code == 0


def exit_code(directory: Path, id: int) -> int | None:
    """Return the package manager's exit code, or None if the update with this ID has not finished in this boot."""
    try:
        finished_id, _, code = (directory / "result").read_text().strip().partition(" ")
    except FileNotFoundError:
        return None
    return int(code) if finished_id == str(id) else None


def last_output(directory: Path) -> str:
    """Return the last lines that the package manager printed, as one line."""
    with (directory / "output").open("rb") as output:
        size = output.seek(0, os.SEEK_END)
        output.seek(max(0, size - _LAST_OUTPUT_BYTES))
        text = output.read().decode(errors="replace")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return " | ".join(lines[-_LAST_OUTPUT_LINES:])
