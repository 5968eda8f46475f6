"""The `-o json` output of every command has the shape in docs/reference/json-output.txt, which scripts rely on."""

import json
import re
from pathlib import Path

import click
import msgspec
import pytest
from kfctl.actions.adoption import adopt
from kfctl.actions.adoption.adopt_config import KubeadmState
from kfctl.cli import exit_codes
from kfctl.local import probes, this_host
from kubefort.model.hosts.log import LogLine
from kubefort.model.hosts.status import (
    BgpFailure,
    BgpSession,
    BgpStatus,
    CertificateState,
    Check,
    Condition,
    Event,
    Facts,
    NodeStatus,
    Pending,
)
from kubefort.model.network.vip import VipStatus
from kubefort.model.operations.operation import EtcdStep, Loss, OperationState, PhaseState, Plan
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import (
    BackupOverview,
    HostOverview,
    HostPower,
    Overview,
    SigningRequest,
    SnapshotOverview,
)
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots, HostEntry, VirtualIP
from kubefort.pki import identity
from kubefort.system import paths

from tests.support.kfctl.cli import COMMANDS as ALL
from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, Running, operation
from tests.support.kfctl.kubeadm import found as kubeadms
from tests.support.paths import REPOSITORY
from tests.support.vip.status import ACTIVE

PUBLISHED = REPOSITORY / "docs/reference/json-output.txt"
OWN_FORM = {"config print-defaults", "config schema", "config view", "kubeconfig", "completion"}
"""These commands print a document in another format."""

COMMANDS = {
    "init": "--dry-run",
    "join": "127.0.0.1:PORT --token abcdef.0123456789abcdef --ca-cert-hash PIN --dry-run",
    "adopt": "--dry-run",
    "token create": "",
    "token list": "",
    "token delete": "abcdef",
    "status": "",
    "nodes": "",
    "node cordon": "w1",
    "node uncordon": "w1",
    "node drain": "w1 --yes",
    "node label": "w1 disk=ssd",
    "node taint": "w1 gpu:NoSchedule",
    "address set": "w1=10.0.0.9",
    "node reboot": "w1 --yes",
    "node power status": "w1",
    "node power on": "w1",
    "node power off": "w1 --yes",
    "node power cycle": "w1 --yes",
    "node fence": "w1 --yes",
    "node remove": "cp1 --replace-with cp4 --yes",
    "node revoke": "cp1 --yes",
    "node readmit": "cp1",
    "node pause": "cp1 --duration 2h",
    "node unpause": "cp1",
    "events": "",
    "logs": "etcd",
    "vip status": "",
    "vip move": "cp1",
    "etcd rebuild": "cp2",
    "etcd defrag": "",
    "plan": "",
    "apply": "-f changed.yaml --yes",
    "config edit": "--yes",
    "doctor": "",
    "support-bundle": "cp1 w9",
    "operation list": "",
    "operation watch": "op-1",
    "operation pause": "op-1",
    "operation abort": "op-1",
    "operation resume": "op-1",
    "certs list": "",
    "certs renew": "--host cp1",
    "certs csr": "",
    "certs import": "signed.crt",
    "certs rotate": "ca",
    "upgrade plan": "v1.36.3 --multi-minor",
    "upgrade apply": "v1.36.3 --yes",
    "upgrade status": "",
    "upgrade rollback": "--yes",
    "self-upgrade": "0.2.0",
    "config validate": "cluster.yaml",
    "bundle create": "v1.36.2 --dry-run",
    "bundle add": "bundle",
    "verify": "bundle",
    "bundle list": "",
    "etcd snapshot save": "",
    "etcd snapshot add": "snapshot.db",
    "etcd snapshot list": "",
    "etcd snapshot verify": "before",
    "etcd snapshot delete": "before --yes",
    "backup": "backup.tar --dry-run",
    "restore": "--snapshot before --discard-current-data --yes",
    "coordinator take-over": "--yes",
    "restart": "etcd",
    "shutdown": "--yes",
    "metrics setup": "scrape --dry-run",
    "operator list": "",
    "operator request": "",
    "operator create": "alice --csr alice.csr",
    "operator accept": "alice.json",
    "operator set-role": "alice viewer",
    "audit": "",
    "operator revoke": "admin@laptop --yes",
    "reset": "--dry-run",
    "version": "",
    "accept-data": "cp1 --yes",
    "address reconnect": "127.0.0.1:PORT --dry-run",
}


DOCUMENTS: tuple[type[msgspec.Struct], ...] = (
    *(Overview, Cluster, VirtualIP, HostOverview, NodeStatus, CertificateState, Facts, Condition, Check, VipStatus),
    *(Event, OperationState, PhaseState, SnapshotOverview, EtcdSnapshots, Finding, Fix, Pending),
)
KNOWN = {frozenset(field.encode_name for field in msgspec.structs.fields(kind)): kind.__name__ for kind in DOCUMENTS}


def shape(value: object, seen: dict[str, str]) -> str:
    """Describe a value, for example as {name: text, hosts: [HostOverview]}. Record each document type in `seen`."""
    if isinstance(value, list):
        return f"[{' | '.join(dict.fromkeys(shape(below, seen) for below in value))}]"
    if not isinstance(value, dict):
        return {str: "text", bool: "true|false", int: "number", float: "number"}.get(type(value), "null")
    inside = f"{{{', '.join(f'{key}: {shape(below, seen)}' for key, below in value.items())}}}"
    name = KNOWN.get(frozenset(value))
    if name is None:
        return inside
    seen[name] = max(inside, seen.get(name, ""), key=len)  # an empty list does not show its items
    return name


def documents(text: str) -> list[object]:
    """Parse the output as one JSON document, or as one per line."""
    try:
        return [json.loads(text)]
    except json.JSONDecodeError:
        return [json.loads(line) for line in text.splitlines()]


@pytest.fixture
def world(fake: FakeCoordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set up a cluster for which every command has output."""

    async def here(*_: object, **__: object) -> str:
        return "127.0.0.1"

    async def read_cluster() -> KubeadmState:
        return kubeadms()

    async def local_state() -> probes.LocalState:
        return probes.LocalState("cp1", "single")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(probes, "local_state", local_state)
    monkeypatch.setenv("KUBE_EDITOR", "cp changed.yaml")
    for name in ("RUN", "INCOMING", "DATABASE", "REPLICA"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    monkeypatch.setattr(adopt, "_read_cluster", read_cluster)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    Path("signed.crt").write_text("-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----")
    monkeypatch.setattr(this_host, "hostname", lambda: "cp1")
    monkeypatch.setattr(this_host, "advertise_address", here)
    monkeypatch.setattr(paths, "IDENTITY", tmp_path / "identity")
    monkeypatch.setattr(paths, "DATABASE", tmp_path / "kubefort.db")
    monkeypatch.setattr(paths, "AGENT_CONFIG", tmp_path / "agent.yaml")
    facts = Facts("cp1", "m", "10.0.0.1", ("10.0.0.1",), time=998.5)
    status = NodeStatus(
        observed_generation=3,
        converged=False,
        facts=facts,
        conditions=(Condition("etcd", False, "no leader", log=("panic",), restarts=2),),
        pending=(Pending("file", "OutOfSync", "~ /etc/fstab"),),
        preflight=(Check("Swap", "error", "swap is on", "swapoff -a"),),
        vip=msgspec.to_builtins(ACTIVE),
        certificates=(CertificateState("apiserver", "kubernetes", "3f2a91c0", 1.0, 9e9, "this", 9e9),),
        warnings=(Check("EtcdDisk", "warning", "slow", "iostat"),),
        bgp=BgpStatus((BgpSession("10.0.0.254", "down", failure=BgpFailure.NO_ANSWER),), ("10.0.0.100/32",)),
    )
    modes = {"etcd": "static-pod"}
    host = HostOverview("cp1", "control-plane", "10.0.0.1", "node", 3, True, 1000.0, status, modes, "v1.36.2")  # type: ignore[arg-type]
    power = HostPower("Fenced", record=PowerRecord(fence=Fence()), refusal=PowerRefusal("Paused", "why"))
    host = msgspec.structs.replace(host, power=power)
    cluster = Cluster("v1.36.2", vip=VirtualIP("10.0.0.100"))
    upgraded = operation("succeeded", kind="upgrade", warnings=("a warning",))
    saved = SnapshotOverview("before", 900.0, 901.0, 4096, 21, 20, "v1.36.2")
    asked = SigningRequest("cp1.kubelet", "kubernetes", "PEM")
    fake.overview = Overview("9.9.9", 1000.0, cluster, (host,), (upgraded,), "v1.35.6", (saved,), (asked,))
    backup = BackupOverview(800.0, ("pki/snapshots.key",), ("hosts",))
    fake.overview = msgspec.structs.replace(fake.overview, backup=backup)
    fake.health = ClusterHealth(
        (Finding("DNSTimeout", "no DNS", "no response", (fixes.shell("ip route", host="cp1"),), ("cp1",)),)
    )
    fake.states = [operation("succeeded", warnings=("a warning",), losses=(Loss("emptydir", "pod default/web"),))]
    patch = EtcdStep("3.6.8", "3.6.13", "v1.36.3", "v1.36.3", reversible=True)
    fake.plan = Plan(tuple(fake.states), ("components.etcd.extraArgs: {} becomes {}",), etcd_steps=(patch,))
    fake.logs = {"cp1": [(LogLine(1000.0, "ready"),)]}
    fake.events = [Event(1000.0, "w1", "Drift", "put back", "Warning", ("- a",))]
    hosts = msgspec.to_builtins((HostEntry("cp1", "control-plane"), HostEntry("cp2", "control-plane")))
    settings = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "hosts": hosts}
    Path("cluster.yaml").write_text(json.dumps(settings))
    components = {"etcd": {"extraArgs": {"v": "4"}}}
    Path("changed.yaml").write_text(json.dumps({**settings, "hosts": [], "components": components}))
    Path("bundle").mkdir()
    Path("bundle/manifest.json").write_text('{"kubernetesVersion": "v1.36.2", "etcdVersion": "3.6", "artifacts": []}')


@pytest.mark.usefixtures("world")
def test_json_output_of_every_command_matches_documented_shape(
    kfctl: Kfctl, coordinator: Running, fake: FakeCoordinator, request: pytest.FixtureRequest
) -> None:
    assert set(COMMANDS) == set(ALL) - OWN_FORM - {"dashboard"}  # it never exits; its own tests read its JSON
    found, seen = [], dict[str, str]()
    for command, more in COMMANDS.items():
        typed = more.replace("PORT", str(coordinator.enrolment_port)).replace(
            "PIN", identity.certificate_hash(fake.ca.pem)
        )
        own = ("--kfctl-config", "new.json") if command in ("operator request", "operator accept") else ()
        if command == "address reconnect":  # the commands before it need a host that has not joined
            fake.ca.identity("cp1").save(paths.IDENTITY)
            paths.AGENT_CONFIG.write_text(f"coordinator: [192.0.2.9:{coordinator.port}]")
        result = kfctl(*own, *command.split(), "-o", "json", *typed.split())
        if command == "operator request":
            Path("alice.csr").write_text(json.loads(result.stdout)["csr"])
        elif command == "operator create":
            Path("alice.json").write_text(result.stdout)
        assert result.exception is None or isinstance(result.exception, SystemExit), (command, result.exception)
        assert result.stdout, (command, result.stderr)
        shapes = dict.fromkeys(shape(each, seen) for each in documents(result.stdout))
        found += [f"kfctl {command}", *(f"    {each}" for each in shapes)]
    text = "\n".join((*found, "", *(f"{name}\n    {inside}" for name, inside in sorted(seen.items())), ""))
    build = request.config.rootpath / "build" / PUBLISHED.name
    build.parent.mkdir(exist_ok=True)
    build.write_text(text)
    assert text == PUBLISHED.read_text(), f"if the change is intended: cp {build} {PUBLISHED}"


def test_every_exit_code_is_documented() -> None:
    documented = re.findall(r"^\| (\d+) \|", PUBLISHED.with_name("exit-codes.md").read_text(), re.MULTILINE)
    own = {value for name, value in vars(exit_codes).items() if name.isupper()}
    assert sorted(map(int, documented)) == sorted({0, click.UsageError.exit_code, *own})
