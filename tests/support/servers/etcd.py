"""Real etcd members on loopback."""

from pathlib import Path

from kubefort_coordinator.core.clients.etcd.client import EtcdClient

from tests.support.servers import binaries
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import Process, etcd_argv, free_ports

SECONDS_PER_CALL = 10.0


class Members:
    """Up to three etcd members with a shared CA."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.binary = binaries.etcd()
        self.ca = CertificateAuthority()
        (directory / "ca.crt").write_bytes(self.ca.certificate)
        self.ca.issue("member").write(directory, "etcd")
        self.user = self.ca.issue("client")
        ports = free_ports(6)
        self.client_ports, self.peer_ports = ports[:3], ports[3:]
        self.processes: dict[int, Process] = {}

    def peer_url(self, index: int) -> str:
        return f"https://127.0.0.1:{self.peer_ports[index]}"

    def endpoint(self, index: int) -> str:
        return f"https://127.0.0.1:{self.client_ports[index]}"

    def start(self, *indexes: int) -> Process:
        """Start the last of `indexes` as a member of a cluster of all of them."""
        return self._start(indexes[-1], indexes, "new" if len(indexes) == 1 else "existing")

    def start_all(self) -> list[Process]:
        """Start a new cluster of three members."""
        return [self._start(index, (0, 1, 2), "new") for index in range(3)]

    def _start(self, last: int, indexes: tuple[int, ...], state: str) -> Process:
        cluster = ",".join(f"m{i}={self.peer_url(i)}" for i in indexes)
        argv = etcd_argv(
            self.binary,
            f"m{last}",
            self.directory,
            self.client_ports[last],
            self.peer_ports[last],
            cluster,
            state,
        )
        self.processes[last] = Process(self.directory / f"m{last}.log", *argv)
        return self.processes[last]

    def client(self, *indexes: int) -> EtcdClient:
        endpoints = [self.endpoint(i) for i in indexes]
        return EtcdClient(endpoints, self.ca.certificate, self.user.certificate, self.user.key, SECONDS_PER_CALL)
