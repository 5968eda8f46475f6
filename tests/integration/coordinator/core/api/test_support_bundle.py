"""Plant secrets everywhere in a real coordinator and on a real agent's host, and find none in the support bundle."""

import base64
import json
import os
import shlex
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from kfctl.actions.diagnostics import support_archive, support_bundle
from kfctl.api import credentials
from kubefort.model.access import AuditEntry
from kubefort.model.hosts import support
from kubefort.model.hosts.status import Condition, Event, KubeletFiles, Pending
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.settings.cluster import S3, ComponentSettings, EtcdSnapshots, HostFile, Proxy, Registry
from kubefort.model.settings.power import Bmc
from kubefort.pki.identity import Identity
from kubefort.system import files
from kubefort_agent.features.logs import support as collector
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged

from tests.support import planted
from tests.support.coordinator.loopback import Loopback

SETTINGS = ("flag", "env", "patch", "file", "kubelet", "mirror", "proxy", "s3-url")
STORED = ("argument", "registry", "helm", "s3", "bmc")
UNKNOWN = ("adopted", "manifest-env", "url", "header")


@dataclass
class Planted:
    """`values` are all secrets. `root` is the root directory of cp-1."""

    root: Path
    values: list[bytes]


def copy_coordinator(loopback: Loopback, root: Path) -> None:
    """Put the coordinator's files where they are on its own host."""
    shutil.copytree(loopback.coordinator.directory, root / "var/lib/kubefort/coordinator", dirs_exist_ok=True)


@pytest.fixture
async def site(loopback: Loopback, agent: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Planted:
    coordinator, records = loopback.coordinator, loopback.coordinator.records
    s = {name: planted.secret(name) for name in (*SETTINGS, *STORED, *UNKNOWN)}
    s |= {name: s[name].replace("/", "") for name in ("mirror", "proxy", "s3-url", "url")}
    record = records.require_cluster()
    component = ComponentSettings(extra_args={"oidc": s["flag"]}, extra_envs={"A": s["env"]}, patch={"a": [s["patch"]]})
    cluster = msgspec.structs.replace(
        record.cluster,
        components={"kube-apiserver": component},
        files=(HostFile("/etc/a", content=f"user: a\nanything: {s['file']}\n"),),
        registries={"r": Registry(mirrors=(f"https://u:{s['mirror']}@r",))},
        proxy=Proxy(f"http://u:{s['proxy']}@p"),
        etcd_snapshots=EtcdSnapshots(s3=S3("b", f"https://u:{s['s3-url']}@s3")),
        kubelet={"staticPodURLHeader": {"X": [s["kubelet"]]}},
    )
    with coordinator.publisher.transaction():
        records.put_cluster(msgspec.structs.replace(record, cluster=cluster))
    await loopback.until(lambda: not_converged(coordinator, "cp-1") is None)
    coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    coordinator.pki.store_file(f"{s['registry']}\n".encode())
    bmc = Bmc("ipmi://127.0.0.1:9", "admin", coordinator.pki.store_file(f"{s['bmc']}\n".encode()))
    coordinator.publisher.update_host("cp-1", bmc=bmc)
    coordinator.pki.store_file(f"database:\n  dsn: {s['helm']}\n".encode())
    files.write(coordinator.directory / "s3-credentials", f"[default]\naws_secret_access_key = {s['s3']}\n")
    keys = [each.read_text() for each in (*coordinator.directory.rglob("*.key"), *agent.rglob("tls.key"))]
    (encryption,) = (each for each in (coordinator.directory / "secrets").rglob("*encryption*"))
    known = [
        *(s[name].encode() for name in (*SETTINGS, *STORED)),
        *(key.splitlines()[2].encode() for key in keys[:-1] if key.count("\n") > 3),
        coordinator.pki.secret(coordinator.pki.ensure_vip_key(1)),
        base64.b64decode(encryption.read_text().partition("secret: ")[2].split()[0]),
    ]
    token = await loopback.token("worker")
    lines = [f"planted [{form}] end" for value in known for form in planted.forms(value)]
    lines += [f"dial https://u:{s['url']}@example.com", f"Authorization: Custom {s['header']}", f"join with {token}"]
    lines += [f"kubeconfig {base64.b64encode(keys[0].encode()).decode()}", json.dumps(keys[0]), *keys[0].splitlines()]
    text = "; ".join(lines)

    phase = PhaseState("a", "Configure cp-1", "failed", waiting_for=text)
    failed = OperationState("configure-9", "configure", "Configure", "failed", (phase,), error=f"it broke: {text}")
    records.put_operation(OperationRecord(failed, {"components": {"etcd": {"extraArgs": {"a": s["argument"]}}}}))
    for start in range(0, len(lines), 20):
        some = lines[start : start + 20]
        records.add_event(
            Event(1.0, "cp-1", f"Drift{start}", "; ".join(some), diff=tuple(f"+ {each}" for each in some))
        )
    coordinator.audit.record(AuditEntry(time.time(), "operator/a", "AddBundle", "failed", details={"directory": text}))
    await loopback.host("w-1", address="192.0.2.2").enrol(token)
    status = coordinator.sessions.session("cp-1").status
    assert status is not None
    coordinator.sessions.session("w-1").status = msgspec.structs.replace(
        status,
        conditions=(Condition("kubelet", False, text, log=tuple(lines)),),
        pending=(Pending("file", "OutOfSync", text),),
        kubelet=KubeletFiles(flags=s["adopted"]),
    )

    # Secrets that span two entries of a log, two reads of a pipe, and two of the parts in which a file is sent.
    lines += [f"split {s['flag'][:9]}", f"{s['flag'][9:]} done", *keys[-1].splitlines()]
    lines += [" ".join([s["env"]] * 4000)]
    entries = ({"__CURSOR": "c", "__REALTIME_TIMESTAMP": f"{time.time() * 1e6:.0f}", "MESSAGE": each} for each in lines)
    files.write(tmp_path / "journal", "".join(f"{json.dumps(each)}\n" for each in entries))
    files.write(tmp_path / "output", "\n".join(lines))
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S.0Z stderr", time.gmtime())
    log = "".join(f"{stamp} P {each[:15]}\n{stamp} F {each[15:]}\n" for each in lines)
    files.write(agent / "var/log/pods/kube-system_etcd-cp-1_0/etcd/0.log", log)
    manifest = f"command:\n- --oidc={s['flag']}\n- --v=2\nenv:\n  - name: B\n    value: {s['manifest-env']}\n"
    files.write(agent / "etc/kubernetes/manifests/kube-apiserver.yaml", manifest)
    scripts = {
        "journalctl": f'case "$*" in *kubelet*) cat {tmp_path}/journal ;; esac',
        "nft": f"cat {tmp_path}/output",
        "kubefort-agent": f'exec {shlex.quote(sys.executable)} -m kubefort_agent.main "$@"',
    }
    for name, script in scripts.items():
        files.write(tmp_path / "bin" / name, f"#!/bin/sh\n{script}\n", 0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setattr(support_bundle, "ROOT", tmp_path / "laptop")
    copy_coordinator(loopback, agent)
    others = (*(s[name] for name in UNKNOWN), token[7:], keys[-1].splitlines()[2])
    return Planted(agent, [*known, *(each.encode() for each in others)])


async def bundle(loopback: Loopback, who: Identity | None, directory: Path) -> dict[str, str]:
    if who is not None:
        credentials.save(directory / "laptop.json", credentials.admitted(loopback.fleet_address, who))
    request = support_bundle.SupportBundleRequest(
        (), "", local=False, max_hosts=20, since_s=86400.0, tail=5000, timeout_s=300.0
    )
    found = await support_bundle.collect(directory / "laptop.json", request, print)
    support_archive.write(found, directory / "out.tar.gz")
    return planted.read(directory / "out.tar.gz")


def statuses(found: dict[str, str]) -> list[str]:
    return [each["status"] for each in json.loads(found["index.json"])["hosts"]]


async def test_bundle_has_the_useful_text_and_no_planted_secret(
    loopback: Loopback, site: Planted, tmp_path: Path
) -> None:
    assert planted.leaks({"journal": (tmp_path / "journal").read_text()}, site.values)
    found = await bundle(loopback, loopback.operator, tmp_path)
    assert planted.leaks(found, site.values) == []
    assert statuses(found) == ["collected", "missing"]
    logs = ("hosts/cp-1/logs/kubelet.log", "hosts/cp-1/logs/etcd.log", "hosts/cp-1/facts/firewall.txt")
    for name in (*logs, *(f"cluster/{each}.json" for each in ("state", "operations", "events", "audit"))):
        assert "planted [(hidden)] end" in found[name], name
        assert "dial https://(hidden)@example.com" in found[name], name
    assert "split (hidden)" in found[logs[0]]
    assert "--oidc=(hidden)\n- --v=2" in found["hosts/cp-1/config/kube-apiserver.yaml"]
    assert json.loads(found["cluster/settings.json"])["hidden"]["components"]["kube-apiserver"]["extraArgs"] == ["oidc"]
    assert "w-1" in {name for each in json.loads(found["cluster/findings.json"]) for name in each["hosts"]}
    assert "127.0.0.1" in found["hosts/cp-1/facts/addresses.txt"]


async def test_operator_gets_no_control_plane_host_and_no_audit_log(
    loopback: Loopback, site: Planted, tmp_path: Path
) -> None:
    found = await bundle(loopback, loopback.add_operator("bob", "operator"), tmp_path)
    assert planted.leaks(found, site.values) == []
    assert statuses(found) == ["missing", "missing"]
    assert ("cluster/state.json" in found, "cluster/audit.json" in found) == (True, False)


@pytest.mark.parametrize("half_joined", [pytest.param(False, marks=pytest.mark.slow), True])
async def test_host_alone_needs_no_credentials_agent_or_spec(
    loopback: Loopback, site: Planted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, half_joined: bool
) -> None:
    root = shutil.copytree(site.root, tmp_path / "alone")
    if half_joined:
        (root / "var/lib/kubefort/spec.json").unlink()
        (root / "var/lib/kubefort/identity/tls.crt").unlink()
    monkeypatch.setattr(support_bundle, "ROOT", root)
    found = await bundle(loopback, None, tmp_path)
    assert planted.leaks(found, site.values) == []
    assert statuses(found) == ["collected"]
    assert {name.rpartition("/")[2] for name, text in found.items() if "planted [(hidden)] end" in text} == {
        *("kubelet.log", "etcd.log", "firewall.txt", "operations.json", "events.json")
    }


def test_kfctl_accepts_every_file_that_a_host_collects() -> None:
    assert {*collector.COMMANDS, "bgp", "plan"} == {*support.FACTS}
    assert {*collector.CONFIG_FILES} == {*support.CONFIGS}
