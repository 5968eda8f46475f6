"""The logs and exit codes of real etcd members with corrupt data match the crash signatures."""

import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.reports.crash_signatures import explain, termination_log
from kubefort_coordinator.core.clients.etcd.client import EtcdClient

from tests.lab import debian
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import Process, etcd_argv, eventually, free_ports

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

SUITES = {"3.4": "bookworm", "3.5": "trixie"}
VALUE = b"value" * 20


def log_of(data: Path) -> Path:
    return max((data / "member/wal").glob("*.wal"))


def database(data: Path) -> Path:
    return data / "member/snap/db"


def used(path: Path) -> int:
    return len(path.read_bytes().rstrip(b"\0"))


def flip_value(path: Path) -> None:
    """Change a value in the middle of the file and leave the frames around it intact."""
    content = path.read_bytes()
    change(path, content.index(VALUE, len(content.rstrip(b"\0")) // 2), VALUE[::-1])


def change(path: Path, place: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(place)
        file.write(content)


DAMAGE: dict[str, tuple[Callable[[Path], object], int, str]] = {
    # damage → (the function that causes it, etcd's exit code, the reported cause)
    "data directory gone": (shutil.rmtree, 2, "entries are missing"),
    "log truncated": (lambda data: os.truncate(log_of(data), used(log_of(data)) // 2), 2, "entries are missing"),
    "log emptied": (lambda data: os.truncate(log_of(data), 0), 2, "log is empty"),
    "log damaged": (lambda data: flip_value(log_of(data)), 1, "log is corrupt"),
    "database gone": (lambda data: database(data).unlink(), 2, "database is missing"),
    "database torn": (lambda data: os.truncate(database(data), 4096), 2, "database is corrupt"),
    "pages damaged": (
        lambda data: change(database(data), 8192, b"\xa5" * (database(data).stat().st_size - 8192)),
        2,
        "corrupt pages",
    ),
    "values changed": (
        lambda data: database(data).write_bytes(database(data).read_bytes().replace(VALUE, VALUE[::-1])),
        1,
        "inconsistent",
    ),
}


class Three:
    """A cluster of m0, m1 and m2. m2 is never the leader, because a leader remembers what others acknowledged."""

    def __init__(self, version: str, directory: Path) -> None:
        self.directory, self.binary = directory, debian.etcd_binaries(SUITES[version])["etcd"]
        self.flag = "--experimental-initial-corrupt-check=true"
        ca = CertificateAuthority()
        (directory / "ca.crt").write_bytes(ca.certificate)
        ca.issue("member").write(directory, "etcd")
        self.ports = free_ports(6)
        user = ca.issue("client")
        endpoints = [f"https://127.0.0.1:{port}" for port in self.ports[:3]]
        self.client = EtcdClient(endpoints, ca.certificate, user.certificate, user.key, 10.0)
        self.processes = {index: self.start(index, "new") for index in range(3)}

    def start(self, index: int, state: str = "existing") -> Process:
        cluster = ",".join(f"m{i}=https://127.0.0.1:{port}" for i, port in enumerate(self.ports[3:]))
        ports = self.ports[index], self.ports[index + 3]
        argv = etcd_argv(self.binary, f"m{index}", self.directory, *ports, cluster, state)
        return Process(
            self.directory / f"m{index}.log", *argv, "--snapshot-count=50", "--election-timeout=5000", self.flag
        )

    @property
    def data(self) -> Path:
        return self.directory / "m2"

    @property
    def log(self) -> Path:
        return self.directory / "m2.log"

    async def write(self, count: int) -> None:
        for number in range(count):
            await eventually(lambda n=number: self.client.put(f"k{n}", VALUE), but=Unavailable)  # type: ignore[misc]

    async def caught_up(self) -> None:
        """Wait until every member has applied all entries and m2 is not the leader."""

        async def check() -> None:
            found = [await self.client.status(endpoint) for endpoint in self.client.endpoints]
            assert len({status.raft_applied_index for status in found}) == 1
            if found[2].leader == found[2].member_id:
                await self.client.move_leader(found[2].endpoint, found[0].member_id)
                raise AssertionError("m2 leads")

        await eventually(check, *self.processes.values(), but=Unavailable)

    async def ends(self, process: Process) -> int:
        async def ended() -> int:
            assert not process.running, self.log.read_text(errors="replace")[-2000:]
            return process.code

        return await eventually(ended, seconds=60)

    async def close(self) -> None:
        await self.client.close()
        for process in self.processes.values():
            process.kill()


@contextlib.asynccontextmanager
async def three(version: str, directory: Path) -> AsyncIterator[Three]:
    members = Three(version, directory)
    try:
        yield members
    finally:
        await members.close()


@pytest.mark.parametrize("version", [pytest.param("3.4", marks=pytest.mark.slow), "3.5"])
async def test_each_kind_of_corruption_is_recognised_from_the_termination_log(version: str, tmp_path: Path) -> None:
    async with three(version, tmp_path) as members:
        await members.write(60)
        await members.caught_up()
        members.processes[2].kill()
        older, kept = tmp_path / "older", tmp_path / "kept"
        shutil.copytree(members.data, older)
        members.processes[2] = members.start(2)
        await members.write(10)
        await members.caught_up()
        members.processes[2].kill()
        shutil.copytree(members.data, kept)

        async def found(damage: Callable[[Path], object], copy: Path = kept) -> tuple[int, str, bool]:
            shutil.rmtree(members.data, ignore_errors=True)
            shutil.copytree(copy, members.data)
            damage(members.data)
            members.log.write_text("")
            process = members.processes[2] = members.start(2)
            code = await members.ends(process)
            cause = explain("etcd", termination_log("etcd", members.log.read_text(errors="replace").splitlines()))
            assert cause is not None, members.log.read_text(errors="replace")[-3000:]
            return code, cause.summary, cause.unusable

        for name, (damage, code, what) in DAMAGE.items():
            seen = await found(damage)
            assert seen == (code, seen[1], name != "values changed"), name
            assert what in seen[1], name
        assert (await found(lambda _: None, older))[1:] == (await found(shutil.rmtree))[1:]

        id = next(m.id for m in await members.client.members() if m.name == "m2")
        await eventually(lambda: members.client.remove(id), but=KubefortError)
        _, summary, unusable = await found(lambda _: None)
        assert "member was removed" in summary
        assert not unusable
