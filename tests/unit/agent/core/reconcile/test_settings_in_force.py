"""`sysctls`, `kernelModules` and the system's files from `files` take effect, and can be taken back."""

import os
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from kubefort import findings
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import Cluster, HostFile
from kubefort_agent import desired
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.limits_at_boot import UNIT, LimitsAtBoot
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.sysctl import KernelLimit, Sysctl
from kubefort_agent.core.resources.system_files import SystemFiles
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.unit_files import UnitFileWatcher
from kubefort_agent.features.preflight import machine
from kubefort_agent.system import Host, kernel
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.binaries import Failure, FakeBinaries, Reply
from tests.support.agent.commands import FakeUnit, Systemctl
from tests.support.agent.reconciler import Life, Wanted, stage
from tests.support.agent.specs import W1, make_spec

Place = Callable[[str, str], Path]

SYSCTL_FILE = "/etc/sysctl.d/99-kubefort.conf"
COMPANY = HostFile("/etc/sysctl.d/90-company.conf", content="vm.swappiness = 1\n")
DROP_IN = HostFile("/etc/systemd/system/containerd.service.d/a.conf", content="[Service]\nExecStartPre=/missing\n")
CONTAINERD = "containerd.service"


@dataclass(kw_only=True)
class SystemctlWithDropIn(Systemctl):
    """Like systemd, this keeps a drop-in until it is reloaded, and refuses to start a failed unit until it is reset."""

    drop_in: Path
    is_loaded: bool = False
    reload_fails: bool = False
    has_hit_start_limit: bool = False

    def __call__(self, argv: list[str]) -> Reply:
        if argv[0] == "daemon-reload":
            if self.reload_fails:
                return Failure()
            self.is_loaded = self.drop_in.exists()
        elif argv[0] == "reset-failed":
            self.has_hit_start_limit = False
        elif argv[0] == "start" and (self.has_hit_start_limit or self.is_loaded):
            self.has_hit_start_limit = True
            return Failure()
        return super().__call__(argv)


class SystemResources(Wanted):
    """The real resources for the kernel, `files` and containerd's unit, in their real order."""

    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        kinds = (Module, Sysctl, KernelLimit, LimitsAtBoot, OperatorFile, SystemFiles, Unit)
        complete = make_spec(spec.cluster, W1, stage="prepared")
        resources = desired.resources(complete, HostFacts(containerd_version="1.7.24"))
        return tuple(resource for resource in resources if isinstance(resource, kinds))


class Node:
    """A host with a running agent, which can reboot."""

    def __init__(self, host: Host, place: Place, systemctl: SystemctlWithDropIn) -> None:
        self.host = host
        self._place = place
        self.systemctl = systemctl
        self._generation = 0
        self._boots = 0
        self.boot()

    def boot(self, containerd: str = "active") -> None:
        self._boots += 1
        for directory in ("/proc/sys", "/sys/module", "/run"):
            shutil.rmtree(self.host.path(directory), ignore_errors=True)
        self._place("/proc/sys/kernel/random/boot_id", f"boot-{self._boots}")
        self._place("/proc/stat", f"btime {int(time.time()) - 100}\n")
        self._place("/sys/module/overlay/refcnt", "0")
        for name in (
            "net/ipv4/ip_forward",
            "net/bridge/bridge-nf-call-iptables",
            "net/bridge/bridge-nf-call-ip6tables",
        ):
            self._place(f"/proc/sys/{name}", "0")
        self._place("/proc/sys/vm/swappiness", "60")
        self._place("/proc/sys/vm/max_map_count", "65530")
        self.systemctl.units = {CONTAINERD: FakeUnit(containerd, "enabled")}
        if containerd == "active":
            self.start_containerd(f"run-{self._boots}")
        self.restart_agent()

    def start_containerd(self, run_id: str) -> None:
        link = self.host.path(f"/run/systemd/units/invocation:{CONTAINERD}")
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(run_id)
        os.utime(link, (1, 1), follow_symlinks=False)

    def restart_agent(self) -> None:
        self.host.check_cache.clear()
        self.life = Life(self.host, SystemResources())

    async def apply(self, **settings: Any) -> bool:
        self._generation += 1
        return await self.life.cycle(stage(generation=self._generation, cluster=Cluster("v1.36.2", **settings)))

    def sysctl(self, name: str) -> str | None:
        return kernel.read_sysctl(name, self.host.root)

    async def reboot_reasons(self) -> tuple[str, ...] | None:
        await self.life.report.reboot.refresh()
        return self.life.report.status().reboot_required


@pytest.fixture
def node(host: Host, place: Place, binaries: FakeBinaries) -> Node:
    def modprobe(argv: list[str]) -> Reply:
        if argv[-1] == "nvme_tcp":
            host.path("/sys/module/nvme_tcp").mkdir()
            place("/proc/sys/vm/nvme", "5")
        return Failure() if argv[-1] == "missing" else ""

    systemctl = SystemctlWithDropIn(drop_in=host.path(DROP_IN.path))
    binaries.add("systemctl", systemctl)
    binaries.add("modprobe", modprobe)
    return Node(host, place, systemctl)


async def test_a_parameter_is_set_repaired_and_gets_its_first_value_back(node: Node, place: Place) -> None:
    assert await node.apply(sysctls={"vm/swappiness": "10"})
    assert await node.apply(sysctls={"vm.swappiness": "20"})
    place("/proc/sys/vm/swappiness", "99")
    node.restart_agent()
    assert await node.life.cycle()
    assert node.sysctl("vm.swappiness") == "20"
    assert "vm.swappiness = 20\n" in node.host.path(SYSCTL_FILE).read_text()

    assert await node.apply(sysctls={"vm.swappiness": None})
    assert node.sysctl("vm.swappiness") == "60"
    assert "swappiness" not in node.host.path(SYSCTL_FILE).read_text()


async def test_a_module_comes_before_its_parameter(node: Node) -> None:
    assert await node.apply(sysctls={"vm.nvme": "7"}, kernel_modules=("nvme-tcp",))
    node.boot()
    assert await node.life.cycle()
    assert node.sysctl("vm.nvme") == "7"
    assert "nvme_tcp\n" in node.host.path("/etc/modules-load.d/kubefort.conf").read_text()
    assert await node.apply()
    assert node.sysctl("vm.nvme") == "5"
    assert "nvme_tcp" not in node.host.path("/etc/modules-load.d/kubefort.conf").read_text()


@pytest.mark.parametrize("joins_with_it", [False, True])
async def test_the_operators_value_replaces_a_limit(node: Node, joins_with_it: bool) -> None:
    if not joins_with_it:
        assert await node.apply()
    assert await node.apply(sysctls={"vm.max_map_count": "70000"})
    node.restart_agent()
    assert await node.life.cycle()
    assert (node.sysctl("vm.max_map_count"), node.life.events()) == ("70000", [])
    assert "max_map_count" not in node.host.path(f"/etc/systemd/system/{UNIT}").read_text()
    assert await node.apply()
    assert node.sysctl("vm.max_map_count") == "262144"
    assert "max_map_count" in node.host.path(f"/etc/systemd/system/{UNIT}").read_text()


async def test_removing_a_needed_parameter_leaves_it_set(node: Node) -> None:
    assert await node.apply(sysctls={"net.ipv4.ip_forward": "1"})
    assert await node.apply()
    assert node.sysctl("net.ipv4.ip_forward") == "1"


@pytest.mark.parametrize(
    "settings", [{"sysctls": {"vm.missing": "1"}}, {"kernel_modules": ("missing",)}, {"kernel_modules": ("an_alias",)}]
)
async def test_what_the_kernel_lacks_fails_the_host_until_it_is_removed(node: Node, settings: dict[str, Any]) -> None:
    assert await node.apply()
    kept_for_boot = {path: path.read_text() for path in node.host.path("/etc").glob("*.d/*.conf")}
    assert not await node.apply(**settings)
    assert node.life.report.status().pending[0].reason == reasons.KERNEL_SETTING_FAILED
    assert {path: path.read_text() for path in kept_for_boot} == kept_for_boot
    assert await node.apply()


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_a_value_that_the_kernel_does_not_take_fails_the_host(
    node: Node, monkeypatch: pytest.MonkeyPatch, is_rejected: bool
) -> None:
    def write(name: str, value: str, root: Path) -> None:
        if is_rejected:
            raise OSError(22, "Invalid argument")

    assert await node.apply()
    monkeypatch.setattr(kernel, "write_sysctl", write)
    assert not await node.apply(sysctls={"vm.swappiness": "many"})
    assert node.life.report.status().pending[0].reason == reasons.KERNEL_SETTING_FAILED
    assert "swappiness" not in node.host.path(SYSCTL_FILE).read_text()


async def test_preflight_names_what_the_kernel_lacks(node: Node) -> None:
    lacks_module = stage(cluster=Cluster("v1.36.2", kernel_modules=("missing",), sysctls={"vm.nvme": "1"}))
    assert [check.name for check in await machine.modules(node.host, lacks_module)] == ["Module-missing"]
    assert await machine.parameters(node.host, lacks_module) == []
    lacks_parameter = stage(cluster=Cluster("v1.36.2", sysctls={"vm.nvme": "1", "vm.swappiness": "1"}))
    assert [check.name for check in await machine.parameters(node.host, lacks_parameter)] == ["Sysctl"]


async def test_a_file_for_the_boot_requires_a_reboot_when_it_comes_changes_or_goes(node: Node) -> None:
    for files in ((COMPANY,), (HostFile(COMPANY.path, content="vm.swappiness = 2\n"),), ()):
        assert await node.apply(files=files)
        node.restart_agent()
        (reason,) = await node.reboot_reasons() or ()
        assert COMPANY.path in reason
        node.boot()
        assert await node.life.cycle()
        assert await node.reboot_reasons() == ()


async def test_a_change_that_is_undone_requires_no_reboot(node: Node) -> None:
    assert await node.apply(files=(COMPANY,))
    assert await node.apply()
    assert await node.reboot_reasons() == ()


async def test_a_file_from_before_the_boot_requires_no_reboot(node: Node, place: Place) -> None:
    file = place(COMPANY.path, COMPANY.content or "")
    file.chmod(0o600)
    os.utime(file, (1000, 1000))
    assert await node.apply(files=(COMPANY,))
    assert await node.reboot_reasons() == ()


async def test_a_drop_in_requires_a_reboot_until_its_unit_restarts(node: Node, binaries: FakeBinaries) -> None:
    assert await node.apply(files=(DROP_IN,))
    commands = {call[0] for call in binaries.calls("systemctl")}
    assert commands == {"show", "daemon-reload"}
    assert len(await node.reboot_reasons() or ()) == 1
    node.start_containerd("another-run")
    assert await node.reboot_reasons() == ()


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_old_settings_repair_a_bad_drop_in_after_a_power_cut(node: Node, is_interrupted: bool) -> None:
    assert await node.apply(files=(DROP_IN,))
    node.boot(containerd="failed")
    assert not await node.life.cycle()
    watcher = UnitFileWatcher(Scope(node.host, node.life.report, lambda: node.life.specs.spec))
    await watcher.check_and_report()
    (warning,) = node.life.report.status().warnings
    assert (warning.name, warning.parameter) == (findings.UNIT_FILE_FAILING.id, DROP_IN.path)

    if is_interrupted:  # between the removal and the reload
        node.systemctl.reload_fails = True
        assert not await node.apply()
        assert not node.host.path(DROP_IN.path).exists()
        node.systemctl.reload_fails = False
        node.restart_agent()
        assert await node.life.cycle()
    else:
        assert await node.apply()
        await watcher.check_and_report()
        assert node.life.report.status().warnings == ()
    assert (await node.host.systemd.show(CONTAINERD)).active == "active"
    assert await node.reboot_reasons() == ()


async def test_a_reload_that_is_interrupted_after_the_write_is_repeated(node: Node) -> None:
    node.systemctl.reload_fails = True
    assert not await node.apply(files=(DROP_IN,))
    node.systemctl.reload_fails = False
    node.restart_agent()
    assert await node.life.cycle()
    assert node.systemctl.is_loaded


async def test_a_drop_in_that_the_last_release_wrote_is_unloaded_too(node: Node) -> None:
    node.life.wanted = Wanted(OperatorFile(Path(DROP_IN.path), (DROP_IN.content or "",)))
    assert await node.apply()
    node.restart_agent()
    assert await node.apply(files=(DROP_IN,))
    assert node.systemctl.is_loaded
    assert await node.apply()
    assert not node.systemctl.is_loaded
