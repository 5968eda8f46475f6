"""Prepare this machine to run lab hosts: install packages and start a Docker engine."""

import os
import platform
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from tests.lab import proxy
from tests.lab.debian import KEYRING
from tests.lab.paths import cache, locked
from tests.lab.shell import CommandError, LabError, run, say, step, until


def docker_client_package(codename: str | None) -> str:
    """Return the package that has the `docker` command on a release. Debian split it from docker.io in version 13."""
    return "docker-cli" if codename in ("trixie", "forky", "sid") else "docker.io"


# binary or file -> the Debian package that provides it
TOOLS = {
    "dockerd": "docker.io",
    "docker": docker_client_package(platform.freedesktop_os_release().get("VERSION_CODENAME")),
    "mmdebstrap": "mmdebstrap",
    "gpg": "gpg",
    KEYRING: "debian-archive-keyring",
    "/etc/ssl/certs/ca-certificates.crt": "ca-certificates",
    "iptables": "iptables",
    "nft": "nftables",
    "ip": "iproute2",
    "modprobe": "kmod",
    "nsenter": "util-linux",
    "mkfs.ext4": "e2fsprogs",
    "debugfs": "e2fsprogs",
    "capsh": "libcap2-bin",
}
FREE_GIB_PER_HOST = 2
PIDFILE = Path("/var/run/docker.pid")
# All hosts share this machine's kernel. This is enough for them to boot; the rest is left to the product.
LIMITS = {"max_user_instances": 1024}


def prepare() -> None:
    """Install what is missing and start dockerd if none answers. Idempotent; safe in several processes at once."""
    if os.geteuid() != 0:
        raise LabError(
            "the lab needs root: it starts containers, mounts disks and changes network links; run it with sudo"
        )
    with locked("machine"):
        install(TOOLS)
        _raise_limits()
        # Container hosts cannot load modules into the kernel that they share. Some kernels have these built in.
        run("modprobe", "--all", "--quiet", "overlay", "br_netfilter", "nf_conntrack", check=False)
        _size_conntrack()
        # As systemd does at boot, so that unmounts propagate to other mount namespaces (such as `ip netns exec`).
        run("mount", "--make-rshared", "/")
        _ensure_engine()


def check_free_space(hosts: int) -> None:
    """Raise LabError if the disk is too full for this many new hosts. Removing hosts must work on a full disk."""
    needed_gib = FREE_GIB_PER_HOST * hosts
    free_gib = shutil.disk_usage(cache()).free / 2**30
    if free_gib < needed_gib:
        raise LabError(
            f"cannot create hosts: found {free_gib:.0f} GiB free in {cache()}, expected {needed_gib} GiB; "
            "`make lab-clean` deletes all labs and their cache"
        )


def _raise_limits() -> None:
    for name, wanted in LIMITS.items():
        limit = Path("/proc/sys/fs/inotify") / name
        if int(limit.read_text()) < wanted:
            limit.write_text(str(wanted))


def _size_conntrack() -> None:
    """Set the size that kube-proxy wants by default. In a container it cannot set the size, and exits if it differs."""
    wanted = max(32768 * (os.cpu_count() or 1), 131072)
    size = Path("/proc/sys/net/netfilter/nf_conntrack_max")
    buckets = Path("/proc/sys/net/netfilter/nf_conntrack_buckets")
    if int(buckets.read_text()) < wanted // 4:
        buckets.write_text(str(wanted // 4))
    if int(size.read_text()) != wanted:
        say(f"setting net.netfilter.nf_conntrack_max to {wanted} on this machine, for kube-proxy")
        size.write_text(str(wanted))


def has_every_capability() -> bool:
    """Return whether `--privileged` can work here, which requires CAP_SYS_RESOURCE in the bounding set."""
    return "cap_sys_resource" in _bounding_set()


def capability_arguments() -> list[str]:
    """Return `docker run` arguments that give a host every capability that this machine can grant."""
    if has_every_capability():
        return ["--privileged"]
    unknown_to_docker_20_10 = {"cap_bpf", "cap_perfmon", "cap_checkpoint_restore"}
    refused = {"cap_sys_resource"} | unknown_to_docker_20_10
    capabilities = [name.removeprefix("cap_").upper() for name in _bounding_set() if name not in refused]
    arguments = [f"--cap-add={capability}" for capability in capabilities]
    arguments += [f"--security-opt={area}=unconfined" for area in ("seccomp", "apparmor", "systempaths")]
    return arguments


def _bounding_set() -> list[str]:
    for line in run("capsh", "--print").splitlines():
        if line.startswith("Bounding set ="):
            return line.partition("=")[2].split(",")
    raise LabError("`capsh --print` shows no bounding set")


def install(needs: Mapping[str, str]) -> None:
    """Install each Debian package (value) whose binary or file path (key) is missing."""
    missing = sorted({package for need, package in needs.items() if not _is_present(need)})
    if not missing:
        return
    with step(f"installing {', '.join(missing)}"):
        apt = ["apt-get", "-q", "-o", "DPkg::Lock::Timeout=600"]
        variables = {"DEBIAN_FRONTEND": "noninteractive", **proxy.variables()}
        run(*apt, "update", timeout=300, env=variables)
        run(*apt, "install", "-y", "--no-install-recommends", *missing, timeout=900, env=variables)


def _is_present(binary_or_path: str) -> bool:
    return shutil.which(binary_or_path) is not None or os.path.exists(binary_or_path)


def answers(timeout: float = 10.0) -> bool:
    """Return whether a Docker engine answers on the default socket within `timeout` seconds."""
    try:
        return bool(run("docker", "version", "--format", "{{.Server.Version}}", timeout=timeout).strip())
    except CommandError:
        return False


def _ensure_engine() -> None:
    """Start Docker unless it answers: through systemd if the machine has that, and otherwise directly."""
    if answers():
        return
    if Path("/run/systemd/system").is_dir():
        run("systemctl", "start", "docker", timeout=120)
        until("dockerd answers", answers, timeout=60)
        return
    _clean_up_previous_engine()
    with step("starting dockerd"):
        _start_dockerd()


def _start_dockerd() -> None:
    """Start a dockerd that outlives this process, record it for later runs, and wait until it answers."""
    log_file = cache() / "dockerd.log"
    with log_file.open("ab") as log:
        process = subprocess.Popen(
            ["dockerd"], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, cwd="/"
        )
    (cache() / "dockerd.pid").write_text(f"{process.pid} {process_start(process.pid)}")

    def has_exited() -> bool:
        return process.poll() is not None

    try:
        until("dockerd answers", lambda: has_exited() or answers(timeout=3), timeout=60, interval=0.3)
    except LabError as error:
        raise LabError(f"{error}; its log is {log_file}") from None
    if has_exited():
        tail = log_file.read_text(errors="replace")[-2000:]
        raise LabError(f"dockerd exited immediately with code {process.returncode}: {tail}")


def _clean_up_previous_engine() -> None:
    """Clean up after a dockerd that the lab started: a hung process, its containerd, PID files, frozen hosts."""
    for state in Path("/sys/fs/cgroup/freezer/docker").glob("*/freezer.state"):
        state.write_text("THAWED")
    dockerd = _running_lab_dockerd()
    if dockerd is not None:
        say(f"the dockerd that the lab started (process {dockerd}) does not answer; stopping it")
        _terminate([dockerd, *_children(dockerd)])
    for pidfile in (PIDFILE, Path("/var/run/docker/containerd/containerd.pid")):
        try:
            pid = int(pidfile.read_text())
        except OSError, ValueError:
            continue
        if _is_alive(pid) and _process_name(pid) in ("dockerd", "containerd"):
            raise LabError(
                f"process {pid} ({_process_name(pid)}) does not answer, and the lab did not start it; stop it manually"
            )
        pidfile.unlink()


def _terminate(pids: list[int]) -> None:
    """Send SIGTERM and then SIGKILL to those of the processes that exist. Wait up to 10 seconds after each."""
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        for pid in pids:
            if Path(f"/proc/{pid}").exists():
                os.kill(pid, signal_number)
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline and any(_is_alive(pid) for pid in pids):
            time.sleep(0.2)


def _running_lab_dockerd() -> int | None:
    """Return the PID of the dockerd that the lab has started, or None if that process no longer runs."""
    try:
        pid, start_time = (cache() / "dockerd.pid").read_text().split()
    except OSError, ValueError:
        return None
    return int(pid) if process_start(int(pid)) == start_time else None


def _children(pid: int) -> list[int]:
    children: list[int] = []
    for thread_children in Path(f"/proc/{pid}/task").glob("*/children"):
        children += map(int, thread_children.read_text().split())
    return children


def _is_alive(pid: int) -> bool:
    return process_start(pid) is not None


def process_start(pid: int) -> str | None:
    """Return a process's start time in clock ticks since boot, or None if it is gone. This detects PID reuse."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # The name in parentheses can have spaces. It is followed by the state (field 3 in proc_pid_stat(5)).
    fields = stat.rpartition(")")[2].split()
    if not fields or fields[0] == "Z":  # a zombie
        return None
    return fields[19]  # starttime, field 22


def _process_name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""
