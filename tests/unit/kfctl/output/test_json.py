"""The `-o json` output of every command has the shape in docs/reference/json-output.txt, which scripts rely on."""

import json
import os
import re
from pathlib import Path
from unittest.mock import AsyncMock

import click
import msgspec
from kfctl.actions.adoption import adopt
from kfctl.actions.adoption.adopt_config import KubeadmState
from kfctl.api.client import Client
from kfctl.cli import exit_codes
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
from kubefort.model.operations.operation import Loss, OperationState, PhaseState, RestartArguments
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
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots, VirtualIP
from kubefort.model.settings.power import PowerReading

from tests.explore.bundles import bundle
from tests.explore.objects import pod
from tests.support.cluster_file import HEAD
from tests.support.kfctl import calls
from tests.support.kfctl.bundles import run_added_bundles
from tests.support.kfctl.cli import COMMANDS as ALL
from tests.support.kfctl.kubeadm import found as kubeadms
from tests.support.kfctl.logs import log_of
from tests.support.kfctl.machine import Machine
from tests.support.kfctl.overviews import operation, queried
from tests.support.paths import REPOSITORY
from tests.support.vip.status import ACTIVE

PUBLISHED = REPOSITORY / "docs/reference/json-output.txt"
OWN_FORM = {"config print-defaults", "config schema", "config view", "kubeconfig", "completion"}
"""These commands print a document in another format."""

COMMANDS = {
    "init": "--kubernetes-version v1.36.2 --dry-run",
    "join": "192.0.2.254 --token TOKEN --ca-cert-hash PIN --dry-run",
    "adopt": "--dry-run",
    "hand-back": "--dry-run",
    "token create": "",
    "token list": "",
    "token delete": "TOKEN",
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
    "node remove": "w1 --replace-with w4 --yes",
    "node revoke": "w2 --yes",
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
    "operation watch": "OPERATION",
    "operation pause": "OPERATION",
    "operation abort": "OPERATION",
    "operation resume": "OPERATION",
    "certs list": "",
    "certs renew": "--host cp1",
    "certs csr": "",
    "certs import": "signed.crt",
    "certs rotate": "ca",
    "upgrade plan": "v1.36.3",
    "upgrade apply": "v1.36.3 --yes",
    "upgrade status": "",
    "upgrade rollback": "--yes",
    "self-upgrade": "0.2.0",
    "config validate": "cluster.yaml",
    "bundle create": "v1.36.2 --dry-run",
    "bundle add": "bundle",
    "verify": "bundle",
    "bundle list": "",
    "etcd snapshot save": "before",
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
    "operator set-role": "carol viewer",
    "audit": "--limit=1",
    "operator revoke": "bob --yes",
    "reset": "--dry-run",
    "version": "",
    "accept-data": "cp1 --yes",
    "address reconnect": "192.0.2.254 --dry-run",
}
FIRST = ("bundle add",)
LAST = ("etcd snapshot delete", "node revoke", "shutdown")
"""The commands that others depend on, and those that take away what others need."""
ON_MACHINES = {"init": "new", "join": "new", "adopt": "new", "reset": "new", "address reconnect": "w1"}
SHOW_THE_OVERVIEW = {
    *("status", "nodes", "vip status", "plan", "doctor", "operation list", "certs list", "certs csr"),
    *("upgrade status", "etcd snapshot list"),
}
WITH_A_STAND_IN = {
    *("address set", "node power on", "node power off", "node power cycle", "node fence", "node remove", "vip move"),
    *("etcd rebuild", "certs import", "certs rotate", "self-upgrade", "etcd snapshot add", "accept-data"),
}
"""Their operations need BMCs, packages, further hosts or an hour. kfctl prints every operation in the same way."""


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


def full_overview() -> Overview:
    """Return an overview that has the optional fields which a healthy cluster leaves empty."""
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
    upgraded = operation(
        "succeeded", kind="upgrade", warnings=("a warning",), losses=(Loss("emptydir", "pod default/web"),)
    )
    saved = SnapshotOverview("before", 900.0, 901.0, 4096, 21, 20, "v1.36.2")
    asked = SigningRequest("cp1.kubelet", "kubernetes", "PEM")
    overview = Overview("9.9.9", 1000.0, cluster, (host,), (upgraded,), "v1.35.6", (saved,), (asked,))
    backup = BackupOverview(800.0, ("pki/snapshots.key",), ("hosts",))
    health = ClusterHealth(
        (Finding("DNSTimeout", "no DNS", "no response", (fixes.shell("ip route", host="cp1"),), ("cp1",)),)
    )
    return msgspec.structs.replace(overview, backup=backup, health=health)


def prepare(cluster, monkeypatch):
    """Create the operators, the log, the event and the files that the commands name."""

    async def read_cluster() -> KubeadmState:
        return kubeadms()

    monkeypatch.setattr(adopt, "_read_cluster", read_cluster)
    monkeypatch.setattr(Client, "power", AsyncMock(return_value=PowerReading("on", "matches")))  # no host has a BMC
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("KUBE_EDITOR", "cp edited.yaml")
    for name in ("bob", "carol"):
        cluster.json("token create", config=cluster.add_operator(name, "admin"))
    cluster.host("cp1").answers["log"] = log_of([(LogLine(1000.0, "ready"),)])
    cluster.coordinator.records.add_event(Event(cluster.now, "w1", "Drift", "put back", "Warning", ("- a",)))
    Path("signed.crt").write_text("-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----")
    hosts = "hosts: [{name: cp1, role: control-plane}, {name: cp2, role: control-plane}]"
    Path("cluster.yaml").write_text(HEAD + hosts)
    for name, number in (("changed.yaml", 3), ("edited.yaml", 2)):  # with a loss, kfctl prints the plan first
        settings = f"components: {{kube-apiserver: {{extraArgs: {{v: '{number}'}}}}}}"
        Path(name).write_text(f"{HEAD}{settings}\netcdSnapshots: {{retention: {number}}}")
    bundle(Path("bundle"), "v1.36.3", etcd="3.6.14")


def arrange(cluster, command):
    """Give a command something to print in each of its fields."""
    tap = cluster.simulation.tap
    tap.before.clear()
    tap.after.clear()
    run_added_bundles(cluster)
    if command in SHOW_THE_OVERVIEW:
        calls.answer_with(cluster, queried(full_overview()))
    if command in WITH_A_STAND_IN:
        calls.run_a_label_instead(cluster)
    if command in ("apply", "config edit", "upgrade rollback"):
        for rpc in ("StartOperation", "WatchOperation"):
            calls.edit_answers(cluster, rpc, "operation", lambda state: {**state, "warnings": ["a warning"]})
    if command == "plan":
        cluster.api.patch("nodes", cluster.node("w1"), {"metadata": {"labels": {"disk": None}}})
    if command == "operation pause":
        cluster.start("restart", RestartArguments("kubelet"))
    if command == "upgrade plan":
        cluster.api.add(pod("web", "w2", volumes=[{"name": "cache", "emptyDir": {}}]))
    if command == "operator set-role":
        cluster.wait(1)  # `audit` then shows its entry as the newest


def run(cluster, command):
    """Run a command with its arguments in COMMANDS, on the machine that it is for."""
    line = f"{command} -o json {COMMANDS[command]}".replace("PIN", cluster.coordinator.pki.ca_cert_hash)
    if "TOKEN" in line:
        line = line.replace("TOKEN", cluster.json("token create")["token"])
    line = line.replace("OPERATION", cluster.operation().id)
    if command in ("operator request", "operator accept"):
        return cluster.kfctl(line, config=Path("new.json"))
    if command == "backup":
        return cluster.kfctl(line)
    if command in ON_MACHINES:
        return Machine(cluster, ON_MACHINES[command]).kfctl(line)
    return cluster.kfctl_on("coordinator", line)


def test_json_output_of_every_command_matches_documented_shape(cluster, tmp_path, monkeypatch, request):
    assert set(COMMANDS) == set(ALL) - OWN_FORM - {"dashboard"}  # it never exits; its own tests read its JSON
    monkeypatch.chdir(tmp_path)
    prepare(cluster, monkeypatch)
    outputs = {}
    for command in (*FIRST, *(name for name in COMMANDS if name not in FIRST + LAST), *LAST):
        arrange(cluster, command)
        result = run(cluster, command)
        assert result.stdout, (command, result.stderr)
        if command == "operator request":
            Path("alice.csr").write_text(json.loads(result.stdout)["csr"])
        elif command == "operator create":
            Path("alice.json").write_text(result.stdout)
        outputs[command] = documents(result.stdout)

    found, seen = [], dict[str, str]()
    for command in COMMANDS:
        shapes = dict.fromkeys(shape(each, seen) for each in outputs[command])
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
