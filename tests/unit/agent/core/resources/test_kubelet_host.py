"""What the kubelet needs from its host: name servers for pods, a shutdown delay, and matching checkpoints."""

from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort_agent.core.components.kubelet import pod_resolv_conf
from kubefort_agent.core.resources import resolv_conf, shutdown_delay
from kubefort_agent.core.resources.kubelet_files import KubeletStateFiles
from kubefort_agent.core.resources.resolv_conf import PodResolvConf
from kubefort_agent.core.resources.shutdown_delay import ShutdownDelay
from kubefort_agent.features.preflight.disks import empty_directories
from kubefort_agent.system import Host, logind

from tests.support.agent.specs import MASTER, make_context, make_spec
from tests.support.paths import REPOSITORY

Place = Callable[[str, str], Path]
RESOLV = PodResolvConf("192.0.2.1", ("10.96.0.10",))
UNATTENDED = "/usr/lib/systemd/logind.conf.d/unattended-upgrades-logind-maxdelay.conf"


def servers(*addresses: str) -> str:
    return "".join(f"nameserver {each}\n" for each in addresses)


async def for_pods(host: Host) -> str:
    await RESOLV.apply(host)
    assert await RESOLV.diff(host) == ()
    return host.path(resolv_conf.PATH).read_text().partition("#")[0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ((REPOSITORY / "tests/data/host/resolv.conf.mixed").read_text(), servers("192.0.2.53")),
        (servers("::1", "127.0.0.53", "::", "::ffff:127.0.0.1", "0.0.0.0", "fd00::53"), servers("fd00::53")),
        (servers("fe80::1%eth0", "fe80::2", "10.96.0.10", "junk", "169.254.169.253"), servers("169.254.169.253")),
        (servers("::1", *(f"10.0.0.{n}" for n in (1, 1, 2, 3, 4))), servers("10.0.0.1", "10.0.0.2", "10.0.0.3")),
        (
            "#nameserver 10.0.0.9\nsearch a b\nnameserver\t10.0.0.1 ; x\noptions ndots:2",
            servers("10.0.0.1") + "search a b\noptions ndots:2\n",
        ),
        (servers("127.0.0.11") + "search a\n", servers("192.0.2.1") + "search a\noptions timeout:1 attempts:1\n"),
    ],
)
async def test_pods_get_only_servers_that_they_can_reach(host: Host, place: Place, text: str, expected: str) -> None:
    place("/etc/resolv.conf", text)
    assert await for_pods(host) == expected


async def test_copy_follows_the_host_but_survives_a_late_dhcp(host: Host, place: Place) -> None:
    place("/etc/resolv.conf", servers("127.0.0.53"))
    place("/run/systemd/resolve/resolv.conf", servers("10.0.0.1"))
    assert await for_pods(host) == servers("10.0.0.1")
    place("/run/systemd/resolve/resolv.conf", "# No DNS servers known.\n")
    assert await RESOLV.diff(host) == ()
    place("/run/systemd/resolve/resolv.conf", servers("10.0.0.2"))
    assert await RESOLV.diff(host)
    assert await for_pods(host) == servers("10.0.0.2")


@pytest.mark.parametrize(
    ("path", "value", "before", "after"),
    [(UNATTENDED, "30", 30, 60), ("/etc/systemd/logind.conf", "2min 5s", 125, 125), (UNATTENDED, "junk", 5, 60)],
)
async def test_shutdown_delay_is_raised_and_restored(
    host: Host, place: Place, path: str, value: str, before: int, after: int
) -> None:
    place(path, f"[Login]\n#InhibitDelayMaxSec=500\nInhibitDelayMaxSec={value}\n")
    delay = ShutdownDelay(60)
    steps = await delay.undo(host)
    await delay.apply(host)
    assert (logind.inhibit_delay(host.root), await delay.diff(host)) == (after, ())
    place(str(shutdown_delay.KUBELET_DROP_IN), "[Login]\nInhibitDelayMaxSec=60\n")
    for step in steps:
        await step.run(host)
    assert logind.inhibit_delay(host.root) == before
    assert not host.path(shutdown_delay.PATH.parent).exists()


@pytest.mark.parametrize(("policy", "kept"), [("", True), ("none", True), ("static", False)])
async def test_checkpoint_of_another_policy_is_removed(host: Host, place: Place, policy: str, kept: bool) -> None:
    state = place("/var/lib/kubelet/cpu_manager_state", '{"policyName": "none"}')
    await KubeletStateFiles(cpu_policy=policy).apply(host)
    assert state.exists() == kept


async def test_checkpoint_is_removed_when_a_policy_is_reverted(host: Host, place: Place) -> None:
    state = place("/var/lib/kubelet/cpu_manager_state", '{"policyName": "static"}')
    for each in (KubeletStateFiles(), KubeletStateFiles(cpu_policy="static")):
        await each.apply(host)
        assert (state.exists(), await each.diff(host)) == (True, ())
    await KubeletStateFiles().apply(host)
    assert not state.exists()


async def test_dot_files_do_not_belong_to_another_cluster(host: Host, place: Place) -> None:
    for path in ("/etc/kubernetes/manifests/.kubelet-keep", "/var/lib/etcd/.keep", "/var/lib/etcd/lost+found/1"):
        place(path, "")
    assert await empty_directories(host, MASTER) == []
    place("/etc/kubernetes/manifests/etcd.yaml", "")
    assert len(await empty_directories(host, MASTER)) == 1


IPV6_FIRST = (REPOSITORY / "tests/data/hosts/ipv6-servers-first.resolv.conf").read_text()


@pytest.mark.parametrize(
    ("subnets", "text", "expected"),
    [
        (("10.244.0.0/16",), IPV6_FIRST, ["192.0.2.53"]),
        (("fd00::/48",), servers("10.0.0.1", "10.0.0.2", "::ffff:10.0.0.3", "fd01::53"), ["fd01::53"]),
        (("10.244.0.0/16", "fd00::/48"), servers("fd01::53", "10.0.0.1"), ["fd01::53", "10.0.0.1"]),
        (("10.244.0.0/16",), servers("fd01::53"), [make_spec().node.address, "fd01::53"]),
    ],
)
async def test_pods_get_servers_of_their_ip_families(
    host: Host, place: Place, subnets: tuple[str, ...], text: str, expected: list[str]
) -> None:
    place("/etc/resolv.conf", text)
    copy = pod_resolv_conf(make_context(pod_subnets=subnets).spec)
    await copy.apply(host)
    lines = host.path(resolv_conf.PATH).read_text().splitlines()
    assert [each.split()[1] for each in lines if each.startswith("nameserver")] == expected
    assert await copy.diff(host) == ()
