"""Bad input and faults end in success or in one clear error with a next step, and the host can join afterwards.

The tests run in order. On host `one`, `kfctl init` fails in every way and then succeeds; on `two`, `kfctl join` does.
"""

import json
import re

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.errors import FAILED, INTERRUPTED, UNREACHABLE, fails
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, JOIN, NO_ENFORCER, Operator

pytestmark = pytest.mark.timeout(1800)
VERSION = CURRENT
INIT = ("kfctl", "init", f"--bundle={BUNDLE}", NO_ENFORCER)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    one, two = lab.create_all({"one": "trixie", "two": "trixie"})
    operator = Operator(lab, "trixie", VERSION, [one], [two])
    operator.install()
    one.put(bundle.ensure(VERSION), BUNDLE)
    return operator


@pytest.fixture
def one(operator: Operator) -> Host:
    return operator.first


@pytest.fixture
def two(operator: Operator) -> Host:
    return operator.workers[0]


def with_option(argv: list[str], option: str, value: str) -> list[str]:
    """Return the command with a different value for `option`."""
    index = argv.index(option) + 1
    return [*argv[:index], value, *argv[index + 1 :]]


def reset_two(operator: Operator, two: Host) -> None:
    operator.first.run("kfctl", "node", "remove", two.name, "--no-drain", "--yes", timeout=300)


# -- kfctl init


def test_init_changes_nothing_if_it_could_not_enforce_policies(one: Host) -> None:
    """The bundle gets no image of the enforcer, so the result does not depend on this machine's kernel."""
    manifest = json.loads(one.read(f"{BUNDLE}/manifest.json"))
    manifest["artifacts"] = [item for item in manifest["artifacts"] if item["name"] != "kube-network-policies"]
    one.run("cp", "-r", "--reflink=auto", BUNDLE, "/root/older")
    one.write("/root/older/manifest.json", json.dumps(manifest))
    fails(one, "kfctl", "init", "--bundle=/root/older", says=("networkPolicies: ignored", NO_ENFORCER))
    assert not one.exists("/etc/kubefort/kfctl.json")
    one.run("rm", "-r", "/root/older")


def test_init_rejects_corrupt_bundle(one: Host, operator: Operator) -> None:
    one.run("cp", "-r", "--reflink=auto", BUNDLE, "/root/corrupt")
    one.run("dd", "if=/dev/urandom", "of=/root/corrupt/images/etcd.tar", "bs=1k", "count=1", "seek=9", "conv=notrunc")
    fails(one, "kfctl", "verify", "/root/corrupt", says=("etcd.tar", "damaged|checksum"))
    fails(
        one,
        "kfctl",
        "init",
        "--bundle=/root/corrupt",
        NO_ENFORCER,
        says=("etcd.tar", "damaged", "copy the bundle again"),
    )
    one.run("rm", "-r", "/root/corrupt")


def test_init_reports_full_disk(one: Host, operator: Operator) -> None:
    one.fill_disk("/var/lib", leave_mib=150)
    try:
        fails(one, *INIT, says=("MiB free", "df -h"))
    finally:
        one.free_disk("/var/lib")


def test_init_rejects_overlapping_subnets(one: Host, operator: Operator) -> None:
    fails(one, *INIT, "--pod-network-cidr=10.96.0.0/16", says=("overlap", r"10\.96\.0\.0/1[26]"))


def test_init_rejects_pod_subnet_that_overlaps_host_network(one: Host, operator: Operator) -> None:
    net = f"{one.address.rpartition('.')[0]}.0/24"
    output = fails(one, *INIT, f"--pod-network-cidr={net}", says=("overlap|inside", re.escape(net)))
    assert "kubernetes" not in one.run("ls", "/etc").split(), output


def test_init_rejects_existing_etcd_data_directory(one: Host, operator: Operator) -> None:
    one.run("mkdir", "-p", "/var/lib/etcd/member/wal")
    fails(one, *INIT, says=(r"\[DirAvailable--var-lib-etcd\]", "mv /var/lib/etcd", "kfctl operation resume|again"))
    assert one.exists("/var/lib/etcd/member/wal"), "data that Kubefort did not create must be kept"
    one.run("rm", "-r", "/var/lib/etcd")


@pytest.mark.parametrize("port", ["6443", "2379"])
def test_init_rejects_port_in_use(one: Host, operator: Operator, port: str) -> None:
    with BackgroundCommand(one, "python3", "-m", "http.server", port):
        operator.retry("the port is in use", lambda: f":{port}" in one.run("ss", "-ltn"), 30)
        fails(one, *INIT, says=(rf"\[Port-{port}\].*python3", "ss -ltnp"))


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (f"kubernetesVersion: {VERSION}\nhots: []\n", r":2:1: hots: unknown key"),
        ("kubernetesVersion: [1]\n", r":1:20: kubernetesVersion"),
        ("a: &x [1]\nb: [*x, *x]\n", r":2:5: alias \*x"),
    ],
)
def test_init_reports_position_of_error_in_cluster_file(one: Host, operator: Operator, text: str, says: str) -> None:
    one.write("/root/wrong.yaml", text)
    fails(one, *INIT, "--config=/root/wrong.yaml", says=(says,))


def test_init_rejects_invalid_host_name(one: Host, operator: Operator) -> None:
    one.run("hostname", "localhost")
    try:
        fails(one, *INIT, says=('"localhost"', "hostnamectl set-hostname"))
    finally:
        one.run("hostname", "one")


def test_concurrent_init_is_rejected_and_interrupted_init_resumes(one: Host, two: Host, operator: Operator) -> None:
    """cluster.yaml also lists `two`, so the bootstrap waits for it and rejects a token for a different role."""
    one.write(CLUSTER_FILE, operator.cluster_file())
    with BackgroundCommand(one, *INIT, f"--config={CLUSTER_FILE}") as first:
        command = first.wait_for(rf"worker: ({JOIN.pattern})", 120)[1].split()
        fails(one, *INIT, says=("another `kfctl init`", "wait for it"))
        wrong = operator.token("control-plane")
        fails(two, *wrong, says=("two .* worker in cluster.yaml", "kfctl token create --role worker"))
        first.signal("INT")
        code, output = first.wait(30)
        assert code == INTERRUPTED, output
        assert re.search("kfctl operation watch", output), output
    with BackgroundCommand(one, *INIT, f"--config={CLUSTER_FILE}") as again:
        two.run(*command, timeout=400)
        again.succeed()
    checks.nodes_ready(operator)


def test_second_init_changes_nothing(one: Host, operator: Operator) -> None:
    assert "already exists" in one.run(*INIT)


# -- kfctl join


def test_join_rejects_used_up_token(two: Host, operator: Operator) -> None:
    reset_two(operator, two)
    command = operator.token()
    with BackgroundCommand(two, *command) as first:
        first.wait_for("enrolled", 60)
        with BackgroundCommand(two, *command) as second:  # two concurrent runs of the same join both succeed
            second.succeed()
        first.succeed()
    assert "already" in two.run(*command, timeout=120)
    reset_two(operator, two)
    fails(two, *command, says=("no uses left", "kfctl token create"))


def test_join_rejects_wrong_malformed_and_expired_tokens(two: Host, operator: Operator) -> None:
    good = operator.token()
    wrong = with_option(good, "--token", "abcdef.0123456789abcdef")
    fails(two, *wrong, says=("token is invalid", "kfctl token create"))
    fails(two, *with_option(good, "--token", "abc"), says=("invalid token", "kfctl token create"))
    short = operator.token("worker", "--ttl=1s")
    two.run("sleep", "1.2")
    fails(two, *short, says=("expired at", "kfctl token create"))


def test_join_rejects_wrong_ca_cert_hash(two: Host, operator: Operator) -> None:
    wrong = with_option(operator.token(), "--ca-cert-hash", "sha256:" + "0" * 64)
    fails(two, *wrong, says=("CA certificate hash", "kfctl token create"))
    assert not two.exists("/var/lib/kubefort/identity/tls.crt")


@pytest.mark.parametrize("offset", [40, -40])
def test_join_rejects_clock_skew(two: Host, operator: Operator, offset: int) -> None:
    command = operator.token()
    direction = "ahead of" if offset > 0 else "behind"
    fails(
        two, *two.with_clock(offset, *command), says=(rf"clock of two is (39|40|41) s {direction}", "systemd-timesyncd")
    )


@pytest.mark.parametrize("years", [1, -1, 11])
def test_join_names_the_clock_if_it_is_years_off(two: Host, operator: Operator, years: int) -> None:
    command = two.with_clock(years * 366 * 86400, *operator.token())
    found, output = two.run_coded(*command, check=False)
    assert found in (FAILED, UNREACHABLE), output
    assert re.search("clock", output), output


def test_join_rejects_duplicate_host_name(two: Host, operator: Operator) -> None:
    two.run("hostname", "one")
    try:
        fails(two, *operator.token(), says=("another host named one", "kfctl node remove one"))
    finally:
        two.run("hostname", "two")


def test_join_accepts_host_name_with_dots(two: Host, operator: Operator) -> None:
    name = f"{two.name}.example.org"
    two.run("hostname", name)
    try:
        two.run(*operator.token(), timeout=300)
        assert checks.condition(operator.get("node", name), "Ready")
        operator.first.run("kfctl", "node", "remove", name, "--no-drain", "--yes", timeout=300)
    finally:
        two.run("hostname", two.name)


def test_join_rejects_duplicate_machine_id(one: Host, two: Host, operator: Operator) -> None:
    original = two.read("/etc/machine-id")
    two.write("/etc/machine-id", one.read("/etc/machine-id"))
    try:
        fails(two, *operator.token(), says=("same machine-id as one", "systemd-machine-id-setup"))
    finally:
        two.write("/etc/machine-id", original)


def test_commands_report_unreachable_coordinator(one: Host, two: Host, operator: Operator) -> None:
    command = operator.token()
    one.run("systemctl", "stop", "kubefort-coordinator", timeout=90)
    fails(two, *command, code=UNREACHABLE, says=("cannot (connect|reach)", "systemctl status kubefort-coordinator"))
    fails(one, "kfctl", "status", code=UNREACHABLE, says=("kubefort-coordinator",))
    one.run("systemctl", "start", "kubefort-coordinator", timeout=90)


def test_join_fixes_host_settings_and_survives_interruptions(one: Host, two: Host, operator: Operator) -> None:
    """The CRI plugin is disabled and /etc/fstab enables swap. Ctrl-C and a coordinator outage interrupt the join."""
    two.write("/etc/containerd/config.toml", 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n')
    two.run("systemctl", "restart", "containerd")
    two.write("/etc/fstab", two.run("cat", "/etc/fstab", check=False) + "/swapfile none swap sw 0 0\n")
    command = operator.token()
    with BackgroundCommand(two, *command) as first:
        first.wait_for("enrolled", 60)
        first.signal("INT")
        code, output = first.wait(30)
        assert code == INTERRUPTED, output
    with BackgroundCommand(two, *command) as again:
        again.wait_for("already enrolled", 60)
        one.run("systemctl", "kill", "--signal=KILL", "kubefort-coordinator")
        one.run("systemctl", "stop", "kubefort-coordinator", timeout=90)
        two.run("sleep", "3")
        one.run("systemctl", "start", "kubefort-coordinator", timeout=90)
        again.succeed()
    checks.nodes_ready(operator)
    assert "disabled_plugins" not in two.read("/etc/containerd/config.toml")
    swap = [line for line in two.read("/etc/fstab").splitlines() if "swap" in line]
    assert all(line.startswith("#") for line in swap), swap


def test_swap_enabled_at_runtime_is_turned_off(two: Host, operator: Operator) -> None:
    """Swap is global to the machine that the lab hosts share, so it must not outlive the test."""
    assert "/proc/swaps" not in two.run("mount"), "this test needs a machine without swap"
    file = "/var/lib/swapfile"
    two.run("fallocate", "--length=16M", file)
    two.run("chmod", "600", file)
    two.run("mkswap", file)
    two.run("swapon", file)
    try:
        operator.retry("swap is off", lambda: "swapfile" not in two.read("/proc/swaps"), 60)
    finally:
        two.run("swapoff", file, check=False)
        two.run("rm", file)
    checks.nodes_ready(operator)


def test_cluster_is_healthy_after_all_failures(operator: Operator) -> None:
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    states = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
    assert not [each for each in states if each["status"] == "running"]


def test_member_of_another_cluster_cannot_join(two: Host, operator: Operator) -> None:
    """The other coordinator is real, because a hash that no server has is refused for that reason."""
    other = ("kubefort-coordinator", "--state-dir=/root/other")
    ca_cert_hash = two.run(*other, "setup", f"--address={two.address}").strip()
    command = with_option(with_option(operator.token(), "join", two.address), "--ca-cert-hash", ca_cert_hash)
    with BackgroundCommand(two, *other, "run"):
        fails(two, *command, "--wait=1m", says=("member of another cluster", "kfctl reset"))
