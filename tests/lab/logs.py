"""Collect a host's logs and state after a test failure."""

import shutil
from pathlib import Path

from tests.lab.host import Host
from tests.lab.shell import LabError
from tests.lab.vm import VirtualMachine

# file name -> command
COMMANDS: dict[str, tuple[str, ...]] = {
    "journal.txt": ("journalctl", "--no-pager", "-o", "short-iso-precise"),
    "units.txt": ("systemctl", "--no-pager", "--all", "list-units"),
    "failed.txt": ("systemctl", "--no-pager", "--failed"),
    "processes.txt": ("ps", "axfo", "pid,ppid,stat,etime,rss,args"),
    "containers.txt": ("ctr", "-n", "k8s.io", "containers", "list"),
    "tasks.txt": ("ctr", "-n", "k8s.io", "tasks", "list"),
    "images.txt": ("ctr", "-n", "k8s.io", "images", "list", "-q"),
    "addresses.txt": ("ip", "addr"),
    "routes.txt": ("ip", "route", "show", "table", "all"),
    "sockets.txt": ("ss", "-tlnp"),
    "iptables.txt": ("iptables-save",),
    "disk.txt": ("df", "-h", "/var", "/etc", "/"),
    "cluster.txt": (
        *("kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "--request-timeout=5s"),
        *("get", "nodes,pods,events", "-A", "-o", "wide"),
    ),
}
DIRECTORIES = (
    "/var/log/pods",
    "/var/log/containers",
    "/etc/kubernetes/manifests",
    "/etc/kubefort",
    "/var/lib/kubefort",
)
SECRET = ("*.key", "*.db-wal", "*bundles*", "artifacts", "*.tar")


def collect(host: Host, directory: Path) -> None:
    """Save the output of COMMANDS and an archive of DIRECTORIES. If one fails, save its error instead."""
    directory.mkdir(parents=True, exist_ok=True)
    if isinstance(host, VirtualMachine) and host.console.exists():
        shutil.copy(host.console, directory / "console.txt")
    for name, argv in COMMANDS.items():
        try:
            output = host.run(*argv, check=False, timeout=30)
        except LabError as error:
            output = str(error)
        (directory / name).write_text(output)
    excludes = [f"--exclude={pattern}" for pattern in SECRET]
    try:
        present = [path for path in DIRECTORIES if host.exists(path)]
        if present:
            host.run("tar", "-czf", "/tmp/lab-logs.tgz", *excludes, *present, check=False, timeout=60)
            host.get("/tmp/lab-logs.tgz", directory)
            host.run("rm", "/tmp/lab-logs.tgz")
    except LabError as error:
        (directory / "archive-error.txt").write_text(str(error))
