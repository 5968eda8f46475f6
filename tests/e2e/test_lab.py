"""Check the lab features that all other end-to-end tests rely on."""

from collections.abc import Iterator

import pytest

from tests.lab import CommandError, Host, HostOff, Lab
from tests.lab.shell import until


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab("selftest") as lab:
        lab.create_all({"one": "trixie", "two": "trixie"})
        yield lab


@pytest.fixture(scope="module")
def one(lab: Lab) -> Host:
    return lab.host("one")


@pytest.fixture(scope="module")
def two(lab: Lab) -> Host:
    return lab.host("two")


def reaches(host: Host, other: Host) -> bool:
    return host.run_coded("ping", "-c1", "-W1", other.address, check=False, timeout=10)[0] == 0


def test_each_host_has_its_own_name_machine_id_and_address(one: Host, two: Host) -> None:
    assert one.wait_boot() == two.wait_boot() == "running"
    assert one.run("hostname").strip() == "one"
    assert len(one.read("/etc/machine-id").strip()) == 32
    assert one.read("/etc/machine-id") != two.read("/etc/machine-id")
    assert one.address in one.run("ip", "-4", "addr", "show", "eth0")


def test_the_gateway_keeps_packets_on_this_machine(one: Host) -> None:
    gateway = f"{one.address.rpartition('.')[0]}.1"
    assert f"From {gateway} " in one.run("ping", "-c1", "-W5", "198.51.100.1", check=False)


def test_commands_run_inside_and_fail_with_their_output(one: Host) -> None:
    with pytest.raises(CommandError, match="No such file") as failed:
        one.run("cat", "/nowhere")
    assert failed.value.code == 1
    assert one.run_coded("sh", "-c", "exit 7", check=False)[0] == 7
    assert one.run("cat", "/proc/1/comm").strip() == "systemd"
    with pytest.raises(CommandError, match="in time"):
        one.run("sleep", "30", timeout=0.3)


@pytest.mark.parametrize("name", ["one", "two"])
def test_containerd_and_docker_run_containers(lab: Lab, name: str) -> None:
    host = lab.host(name)
    host.run("mkdir", "-p", "/var/tmp/root/bin")
    host.run("cp", "/bin/busybox", "/var/tmp/root/bin/")
    output = host.run("ctr", "run", "--rm", "--rootfs", "/var/tmp/root", "lab-ctr", "/bin/busybox", "echo", "from ctr")
    assert output == "from ctr\n"
    host.run("systemctl", "start", "docker", timeout=90)
    host.run("sh", "-c", "tar -C /var/tmp/root -c . | docker import - tiny")
    # A negative score needs a capability that this machine may lack: the lab's runc wrapper handles that.
    output = host.run("docker", "run", "--rm", "--oom-score-adj=-500", "tiny", "/bin/busybox", "echo", "from docker")
    assert output == "from docker\n"
    host.run("systemctl", "stop", "docker", "docker.socket")


def test_power_cut_loses_only_unsynced_writes(lab: Lab, one: Host, two: Host) -> None:
    for host in (one, two):
        host.run("sh", "-c", "echo kept >/var/lib/kept && sync /var/lib/kept")
        host.run("sh", "-c", "echo lost >/var/lib/lost && mv /var/lib/lost /var/lib/renamed && echo x >>/etc/hosts")
    names = one.read("/etc/hosts")
    lab.cut_power()
    assert not one.powered
    with pytest.raises(HostOff):
        one.run("true")
    lab.restore_power(wait=True)
    for host in (one, two):
        assert host.read("/var/lib/kept") == "kept\n"
        assert not host.exists("/var/lib/lost")
        assert not host.exists("/var/lib/renamed") or host.read("/var/lib/renamed") == ""
    assert one.read("/etc/hosts") != names
    assert one.run("cat", "/var/lib/kept") == "kept\n"


def test_crash_keeps_unsynced_writes(one: Host) -> None:
    one.write("/var/lib/written", "still here")
    one.crash()
    assert not one.powered
    one.start()
    assert one.wait_boot() == "running"
    assert one.read("/var/lib/written") == "still here"


def test_a_pulled_cable_and_a_partition_stop_the_traffic(lab: Lab, one: Host, two: Host) -> None:
    assert reaches(one, two)
    one.pull_cable()
    assert one.read("/sys/class/net/eth0/carrier").strip() == "0"
    assert not reaches(one, two)
    one.plug_cable()
    assert one.read("/sys/class/net/eth0/carrier").strip() == "1"
    until("the bridge forwards again", lambda: reaches(one, two), 30)  # the kernel can take up to a second
    lab.partition([one], [two])
    assert not reaches(one, two)
    assert not reaches(two, one)
    lab.heal()
    assert reaches(one, two)


def test_full_disk_and_clock_offset(one: Host) -> None:
    one.fill_disk("/var")
    assert "No space left" in one.run("dd", "if=/dev/zero", "of=/var/tmp/more", "bs=1M", "count=8", check=False)
    one.free_disk("/var")
    one.run("dd", "if=/dev/zero", "of=/var/tmp/more", "bs=1M", "count=8")
    ahead = int(one.run(*one.with_clock(3600, "date", "+%s"))) - int(one.run("date", "+%s"))
    assert 3590 < ahead < 3610


def test_a_host_that_reboots_itself_returns_with_a_new_boot_id(one: Host) -> None:
    def boot_id() -> str:
        try:
            return one.read("/proc/sys/kernel/random/boot_id")
        except HostOff, CommandError:
            return before

    before = one.read("/proc/sys/kernel/random/boot_id")
    one.run("systemd-run", "--on-active=1", "--timer-property=AccuracySec=100ms", "systemctl", "reboot")
    until("the host has a new boot ID", lambda: boot_id() != before, 90)
    assert one.wait_boot() == "running"
    assert len(one.read("/proc/sys/kernel/random/boot_id")) == len(before)


def test_hosts_get_other_addresses_while_they_are_off(lab: Lab, one: Host, two: Host) -> None:
    old = one.address.rpartition(".")[0]
    lab.cut_power()
    lab.set_address(one, f"{old}.99")
    lab.move()
    lab.restore_power(wait=True)
    assert one.address.endswith(".99")
    assert not one.address.startswith(f"{old}.")
    assert f"inet {one.address}/24" in one.run("ip", "address", "show", "eth0")
    assert reaches(one, two)
