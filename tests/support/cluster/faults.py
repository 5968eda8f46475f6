"""Sudden faults on a host: a process gets SIGKILL, or the power fails."""

from tests.lab import Host
from tests.support.cluster.run_modes import PROCESSES, running


def kill_coordinator(host: Host) -> None:
    host.run("systemctl", "kill", "--signal=KILL", "kubefort-coordinator", check=False)


def kill_agent(host: Host) -> None:
    host.run("systemctl", "kill", "--signal=KILL", "kubefort-agent", check=False)


def kill_vip(host: Host) -> None:
    host.run("systemctl", "kill", "--signal=KILL", "kubefort-vip", check=False)


def kill_etcd(host: Host) -> None:
    kill(host, "etcd")


def kill_api_server(host: Host) -> None:
    kill(host, "kube-apiserver")


def kill(host: Host, binary: str) -> None:
    """Kill all processes of a binary, in any run mode."""
    for pid, _ in running(host.run(*PROCESSES), binary):
        host.run("kill", "-KILL", pid, check=False)


def cut_power(host: Host) -> None:
    """Power-cycle the host without waiting for it to boot."""
    host.cut_power()
    host.start()
