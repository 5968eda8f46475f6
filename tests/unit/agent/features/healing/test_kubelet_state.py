"""The kubelet's state is moved aside on the evidence of its own last error. The errors are those of v1.34."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import new_key
from kubefort.system import files
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.termination_log import ALIVE_S
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing.kubelet_state import MAX_ATTEMPTS, KubeletWatcher
from kubefort_agent.system import Host, journal
from msgspec.structs import replace

Place = Callable[[str, str], Path]
DIRECTORY, ZEROS = "/var/lib/kubelet", "\0" * 64
SPEC = NodeSpec(1, Cluster("v1.34.3"), Node("w1", "192.0.2.1", "worker"), "node")
NOISE = 'E1231 00:05:14.146302 2401 server.go:1258] "Failed to set rlimit" err="operation not permitted"'
MISFIT = (
    'E1231 00:05:06 1 a.go:1] "Static policy invalid state, please drain node and remove policy state file"',
    'E1231 00:05:06 1 a.go:1] "Failed to start ContainerManager" err="start cpu manager error: not all CPUs"',
)


def rejection(name: str, cause: str = "checkpoint is corrupted") -> str:
    return (
        f"panic: could not restore state from checkpoint: {cause}, please drain this node and delete pod allocation "
        f'checkpoint file "{DIRECTORY}/{name}" before restarting Kubelet'
    )


@dataclass
class Kubelet:
    """Stands for systemd and the journal."""

    host: Host
    spec: NodeSpec = SPEC
    now: float = 0.0
    runs: int = 0
    last: journal.Run = field(default_factory=journal.Run)
    events: list[tuple[str, ...]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.watch = KubeletWatcher(Scope(self.host, StatusReporter("w1"), lambda: self.spec, clock=lambda: self.now))
        self.host.event = lambda _, __, paths: self.events.append(paths)

    async def start(self) -> None:
        self.runs += 1
        files.link(self.host.path("/run/systemd/units/invocation:kubelet.service"), str(self.runs))
        await self.watch.check_and_report()

    async def crash(self, *lines: str, times: int = 1) -> None:
        for _ in range(times):
            self.last = journal.Run(str(self.runs), True, (NOISE, *lines, "goroutine 1 [running]:", "main.main()"))
            await self.start()

    async def keep_running(self, seconds: float) -> None:
        self.now += seconds
        await self.watch.check_and_report()


@pytest.fixture
def kubelet(host: Host, monkeypatch: pytest.MonkeyPatch) -> Kubelet:
    found = Kubelet(host)

    async def last_run(_: str) -> journal.Run:
        return found.last

    monkeypatch.setattr(journal, "last_run", last_run)
    return found


@pytest.mark.parametrize("content", ["", ZEROS, '{"data":"{\\"entr'])
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("allocated_pods_state", rejection("allocated_pods_state")),
        ("future/widgets.json", rejection("future/widgets.json")),
        ("dra_manager_state", 'E1 "command failed" err="failed to get checkpoint dra_manager_state: invalid"'),
    ],
)
async def test_only_the_checkpoint_that_the_error_names_is_moved(
    kubelet: Kubelet, place: Place, name: str, error: str, content: str
) -> None:
    damaged = place(f"{DIRECTORY}/{name}", content)
    others = [place(f"{DIRECTORY}/{each}", "") for each in ("config.json", "my_state", "state", "manager_state")]
    await kubelet.crash(error)
    assert kubelet.events == [(f"{DIRECTORY}/{name}",)]
    assert not damaged.exists()
    assert all(each.exists() for each in others)


async def test_intact_checkpoint_is_moved_once_two_runs_have_rejected_it(kubelet: Kubelet, place: Place) -> None:
    cpu, memory = (place(f"{DIRECTORY}/{name}_manager_state", '{"checksum":1}') for name in ("cpu", "memory"))
    await kubelet.crash(*MISFIT)
    await kubelet.start()
    assert cpu.exists()
    await kubelet.crash(*MISFIT)
    assert (cpu.exists(), memory.exists()) == (False, True)


@pytest.mark.parametrize(
    ("name", "error"),
    [
        *(
            ("cpu_manager_state", rejection("cpu_manager_state", cause))
            for cause in ("no space left on device", "input/output error", "context deadline exceeded")
        ),
        *((name, rejection(name)) for name in ("pods/1/volumes/a", "plugins/csi/a_state", "pki/a.key", "../etcd/db")),
        ("config.yaml", f"failed to load kubelet config file, path: {DIRECTORY}/config.yaml"),
        ("cpu_manager_state", f"I1231 00:05:06.7 1 a.go:1] restored checkpoint {DIRECTORY}/cpu_manager_state"),
        ("cpu_manager_state", "running with swap on is not supported"),
    ],
)
async def test_nothing_is_moved_without_evidence(kubelet: Kubelet, place: Place, name: str, error: str) -> None:
    file = place(f"{DIRECTORY}/{name}", ZEROS)
    await kubelet.crash(error, times=3)
    assert (file.exists(), kubelet.events) == (True, [])


async def test_link_is_not_followed(kubelet: Kubelet, place: Place) -> None:
    volume = place("/mnt/volume/data", ZEROS)
    files.link(kubelet.host.path(f"{DIRECTORY}/linked"), str(volume.parent))
    await kubelet.crash(rejection("linked/data"), times=3)
    assert volume.exists()


@pytest.mark.parametrize("spec", [replace(SPEC, paused_until=float("inf")), replace(SPEC, stage="enrolled")])
async def test_paused_or_unmanaged_host_is_left_alone(kubelet: Kubelet, place: Place, spec: NodeSpec) -> None:
    kubelet.spec, file = spec, place(f"{DIRECTORY}/a_state", ZEROS)
    await kubelet.crash(rejection("a_state"), times=3)
    assert file.exists()


@pytest.mark.parametrize(("contents", "moves"), [([ZEROS] * 6, 1), ([*"123456"], MAX_ATTEMPTS)])
async def test_healing_that_does_not_help_ends_until_the_kubelet_has_recovered(
    kubelet: Kubelet, place: Place, contents: list[str], moves: int
) -> None:
    for content in contents:
        place(f"{DIRECTORY}/a_state", content)
        await kubelet.crash(rejection("a_state"), times=2)
    assert len(kubelet.events) == moves
    await kubelet.keep_running(ALIVE_S)
    await kubelet.crash(rejection("a_state"), times=2)
    assert len(kubelet.events) == moves + 1


@pytest.mark.parametrize("damage", ["none", "empty", "truncated", "another key", "no key"])
async def test_self_signed_pair_is_moved_only_if_it_is_unusable(kubelet: Kubelet, place: Place, damage: str) -> None:
    key = new_key()
    certificate = place(f"{DIRECTORY}/pki/kubelet.crt", CertificateAuthority.from_key(key, "w1").certificate)
    contents = {"none": key, "empty": "", "truncated": key[:90], "another key": new_key()}
    if damage in contents:
        place(f"{DIRECTORY}/pki/kubelet.key", contents[damage])
    await kubelet.crash("any error", times=2)
    assert len(files.visible(certificate.parent)) == (2 if damage == "none" else 0)


async def test_link_to_a_damaged_rotated_serving_certificate_is_moved(kubelet: Kubelet, place: Place) -> None:
    for role in ("server", "client"):
        place(f"{DIRECTORY}/pki/kubelet-{role}-1.pem", "")
        link = kubelet.host.path(f"{DIRECTORY}/pki/kubelet-{role}-current.pem")
        files.link(link, f"{DIRECTORY}/pki/kubelet-{role}-1.pem")
    await kubelet.crash("any error")
    assert kubelet.events == [(f"{DIRECTORY}/pki/kubelet-server-current.pem",)]
