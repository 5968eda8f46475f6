from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort_agent.core.resources import cleanup
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.swap import NoSwap
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries
from tests.support.agent.commands import FakeUnit, Systemctl
from tests.support.agent.kernel_routes import FakeRoutes

Place = Callable[[str, str], Path]


async def test_a_sysctl_is_set_now_and_for_later_boots(host: Host, place: Place) -> None:
    place("/proc/sys/net/ipv4/ip_forward", "0\n")
    sysctl = Sysctl("net.ipv4.ip_forward", "1")
    undo = await sysctl.undo(host)
    assert "sysctl net.ipv4.ip_forward: is 0, expected 1" in await sysctl.diff(host)
    await sysctl.apply(host)
    assert await sysctl.diff(host) == ()
    assert "net.ipv4.ip_forward = 1" in host.path("/etc/sysctl.d/99-kubefort.conf").read_text()
    for step in undo:
        await step.run(host)
    assert host.path("/proc/sys/net/ipv4/ip_forward").read_text() == "0\n"
    assert not host.path("/etc/sysctl.d/99-kubefort.conf").exists()


async def test_sysctls_share_a_file_and_are_removed_individually(host: Host, place: Place) -> None:
    for name in ("a", "b"):
        place(f"/proc/sys/net/ipv4/{name}", "0")
    first, second = Sysctl("net.ipv4.a", "1"), Sysctl("net.ipv4.b", "2")
    undo = await first.undo(host)
    for sysctl in (first, second):
        await sysctl.apply(host)
    for step in undo:
        await step.run(host)
    assert await second.diff(host) == ()
    assert "net.ipv4.a" not in host.path("/etc/sysctl.d/99-kubefort.conf").read_text()


async def test_a_new_value_replaces_the_old_line(host: Host, place: Place) -> None:
    place("/proc/sys/net/ipv4/a", "0")
    await Sysctl("net.ipv4.a", "1").apply(host)
    await Sysctl("net.ipv4.a", "2").apply(host)
    assert host.path("/etc/sysctl.d/99-kubefort.conf").read_text().count("net.ipv4.a") == 1


async def test_an_unknown_sysctl_is_an_error_with_a_hint(host: Host) -> None:
    with pytest.raises(KubefortError) as caught:
        await Sysctl("net.none.x", "1").apply(host)
    assert "sysctl -w net.none.x=1" in caught.value.hint


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/sys/module/br_netfilter/refcnt", "0"),
        ("/proc/sys/net/bridge/bridge-nf-call-iptables", "1"),
        ("/proc/modules", "br_netfilter 32768 0 - Live 0x0\n"),
    ],
)
async def test_loaded_or_built_in_module_is_in_sync(host: Host, place: Place, path: str, text: str) -> None:
    place(path, text)
    module = Module("br_netfilter")
    await module.apply(host)
    assert await module.diff(host) == ()


async def test_module_that_cannot_be_loaded_is_an_error(host: Host) -> None:
    (host.root.parent / "bin/modprobe").unlink()
    with pytest.raises(KubefortError, match="modprobe br_netfilter"):
        await Module("br_netfilter").apply(host)


async def test_swap_is_disabled_and_restored(host: Host, place: Place) -> None:
    fstab = "# static\nUUID=1 / ext4 defaults 0 1\n/dev/sda2 none swap sw 0 0\n"
    place("/etc/fstab", fstab)
    place("/proc/swaps", "Filename Type Size Used Priority\n/dev/sda2 partition 1 0 -2\n")
    swap = NoSwap()
    undo = await swap.undo(host)
    assert await swap.diff(host) == (
        "swap /dev/sda2: is in use, expected off",
        "/etc/fstab: - /dev/sda2 none swap sw 0 0",
    )
    await swap.apply(host)
    place("/proc/swaps", "Filename Type Size Used Priority\n")
    assert await swap.diff(host) == ()
    for step in undo:
        await step.run(host)
    assert host.path("/etc/fstab").read_text() == fstab


SWAPS = "Filename Type Size Used Priority\n"
UNIT = "dev-zram0.swap"  # the one that the fake systemctl lists


async def turn_swap_off_and_undo(host: Host, systemctl: Systemctl, before: FakeUnit) -> FakeUnit:
    """Return the state that a swap unit in the state `before` has after a join and a reset."""
    systemctl.units[UNIT] = before
    undo = await NoSwap().undo(host)
    await NoSwap().apply(host)
    assert systemctl.units[UNIT].active == "inactive"
    for step in undo:
        await step.run(host)
    return systemctl.units[UNIT]


@pytest.mark.parametrize("file", ["enabled", "disabled", "generated"])
@pytest.mark.parametrize("active", ["active", "inactive"])
async def test_reset_restores_a_swap_unit(
    host: Host, place: Place, binaries: FakeBinaries, systemctl: Systemctl, file: str, active: str
) -> None:
    place("/proc/swaps", SWAPS + "/dev/zram0 partition 1 0 100\n")
    if file != "generated":  # its file is in /etc, so systemd refuses to mask it
        binaries.add("systemctl", lambda argv: Failure() if argv[0] == "mask" else systemctl(argv))
    assert await turn_swap_off_and_undo(host, systemctl, FakeUnit(active, file)) == FakeUnit(active, file)


async def test_reset_keeps_a_swap_unit_masked_that_was_masked(
    host: Host, place: Place, binaries: FakeBinaries, systemctl: Systemctl
) -> None:
    place("/proc/swaps", SWAPS + "/dev/sda2 partition 1 0 -2\n")
    await turn_swap_off_and_undo(host, systemctl, FakeUnit("inactive", "masked"))
    assert not [call for call in binaries.calls("systemctl") if call[0] == "unmask"]


async def test_reset_turns_on_a_swap_file_with_a_space_in_its_path(
    host: Host, place: Place, binaries: FakeBinaries
) -> None:
    place("/proc/swaps", SWAPS + "/data/swap\\040file file 1 0 -2\n")
    for step in await NoSwap().undo(host):
        await step.run(host)
    assert binaries.calls("swapon") == [["/data/swap file"]]


async def test_route_is_compared_with_the_kernel_table(host: Host) -> None:
    host.routes = FakeRoutes()
    routes = PodRoutes(("10.244.0.0/16",), peers=(("10.244.1.0/24", "192.0.2.11"),))
    assert await routes.diff(host) == ("route 10.244.1.0/24: is missing, expected via 192.0.2.11",)
    await PodRoutes(routes.subnets, peers=(("10.244.1.0/24", "192.0.2.12"),)).apply(host)
    assert await routes.diff(host) == ("route 10.244.1.0/24: goes via 192.0.2.12, expected via 192.0.2.11",)
    await routes.apply(host)
    assert await routes.diff(host) == ()


async def test_fstab_comments_in_any_encoding_are_preserved(host: Host) -> None:
    before = b"# f\xfcr alle\n/dev/sda2 none swap sw 0 0 # gr\xfc\xdfe\n"
    fstab = host.path("/etc/fstab")
    fstab.write_bytes(before)
    swap = NoSwap()
    assert await swap.diff(host) == ("/etc/fstab: - /dev/sda2 none swap sw 0 0 # gr??e",)
    undo = await swap.undo(host)
    await swap.apply(host)
    assert await swap.diff(host) == ()
    assert fstab.read_bytes().startswith(b"# f\xfcr alle\n# kubefort")
    for step in undo:
        await step.run(host)
    assert fstab.read_bytes() == before


@pytest.mark.parametrize("in_use", [False, True])
async def test_reset_stops_the_pod_slice_unless_it_is_in_use(host: Host, systemctl: Systemctl, in_use: bool) -> None:
    systemctl.units["kubepods.slice"] = FakeUnit("active", "transient")
    group = host.path("/sys/fs/cgroup/kubepods.slice/kubepods-burstable.slice")
    group.mkdir(parents=True)
    if in_use:  # like a cgroup with a process, this directory cannot be removed
        (group / "cgroup.procs").write_text("4711\n")
    await cleanup.wipe(host, ())
    assert systemctl.units["kubepods.slice"].active == ("active" if in_use else "inactive")
