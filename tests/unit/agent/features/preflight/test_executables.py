"""Hosts on which binaries cannot be installed or executed."""

import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from kubefort import findings
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.model.reports.crash_signatures import explain
from kubefort_agent.features.preflight.registry import preflight
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import MASTER, WORKER
from tests.support.paths import REPOSITORY

Place = Callable[[str, str], Path]
DATA = REPOSITORY / "tests/data/hosts"
RULES = "/etc/fapolicyd/compiled.rules"
DENYING = (DATA / "fapolicyd.rules").read_text()
KUBELET = Artifact("binary", "kubelet", "2" * 64, 60 << 20)


def mount(host: Host, monkeypatch: pytest.MonkeyPatch, point: str, options: str) -> None:
    """Mount a file system with the options noexec and size=Nm."""
    (local := host.path(point)).mkdir(parents=True, exist_ok=True)
    flag, size = os.ST_NOEXEC * ("noexec" in options), int(options.rpartition("size=")[2].rstrip("m")) << 20
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=flag * path.is_relative_to(local)))
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: SimpleNamespace(free=size if path.is_relative_to(local) else 1 << 40)
    )


async def errors(host: Host, spec: NodeSpec) -> set[tuple[str, str]]:
    found = await preflight(host, replace(spec, artifacts=(KUBELET,)), ("NoExecMount", "DiskSpace"))
    assert {each.severity for each in found} <= {"error"}
    return {(each.name, each.parameter) for each in found}


async def test_small_opt_with_noexec(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    _, point, _, options, *_ = (DATA / "opt-noexec.fstab").read_text().splitlines()[-1].split()
    mount(host, monkeypatch, point, options)
    assert await errors(host, WORKER) == {("NoExecMount", "/opt"), ("DiskSpace", "/opt")}
    mount(host, monkeypatch, point, "size=200m")
    assert await errors(host, WORKER) == set()


async def test_installed_binaries_need_no_space(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place("/opt/kubefort/bin/v1.36.2/kubelet", "")
    mount(host, monkeypatch, "/opt/kubefort", "size=1m")
    assert await errors(host, WORKER) == set()
    upgraded = replace(WORKER, cluster=replace(WORKER.cluster, kubernetes_version="v1.36.3"))
    assert await errors(host, upgraded) == {("DiskSpace", "/opt/kubefort/bin")}


async def test_only_a_coordinator_runs_binaries_in_var(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    mount(host, monkeypatch, "/var", "noexec,size=99999m")
    assert (await errors(host, WORKER), await errors(host, MASTER)) == (set(), {("NoExecMount", "/var/lib/kubefort")})


async def test_printed_rules_satisfy_the_check_of_fapolicyd(host: Host, place: Place) -> None:
    place(RULES, DENYING)
    assert await preflight(host, MASTER, ("Fapolicyd",)) == ()
    await host.systemd.start("fapolicyd.service")
    (check,) = await preflight(host, MASTER, ("Fapolicyd",))
    assert (findings.of(check), check.severity) == (findings.FAPOLICYD, "error")
    printed = "".join(f"{each}\n" for each in re.findall("`(allow .*?)`", check.message))
    place(RULES, DENYING + printed)
    assert await preflight(host, MASTER, ("Fapolicyd",)) == (check,)
    place(RULES, printed + DENYING)
    assert await preflight(host, MASTER, ("Fapolicyd",)) == ()


@pytest.mark.parametrize(
    ("first", "config", "denied"),
    [
        ("allow perm=execute all : dir=/opt/kubefort/,/opt/cni/", "", False),
        ("allow_audit perm=any uid=0 : dir=/opt", "", False),
        ("deny_audit perm=any pattern=ld_so : all\nallow perm=any all : all", "", False),
        ("", "permissive = 1", False),
        ("", "#permissive = 1", True),
        ("allow perm=any all : dir=/opt/kubefort/", "", True),
        ("allow perm=open all : all", "", True),
        ("allow perm=any uid=0 trust=1 : all", "", True),
        ("deny perm=execute all : trust=0\nallow perm=any all : all", "", True),
    ],
)
async def test_first_matching_rule_decides(host: Host, place: Place, first: str, config: str, denied: bool) -> None:
    place(RULES, f"{first}\n{DENYING}")
    place("/etc/fapolicyd/fapolicyd.conf", config)
    await host.systemd.enable("fapolicyd.service")
    assert [each.severity for each in await preflight(host, WORKER, ("Fapolicyd",))] == ["error"] * denied


@pytest.mark.parametrize(
    ("line", "source"),
    [
        ("kubelet.service: Failed to execute /usr/local/bin/kubelet: Operation not permitted", "EPERM"),
        ("kubelet.service: Failed at step EXEC spawning /usr/local/bin/kubelet: Operation not permitted", "EPERM"),
        ("kubelet.service: Failed to locate executable /usr/local/bin/kubelet: Permission denied", "EACCES"),
    ],
)
def test_denied_execution_is_a_crash_signature(line: str, source: str) -> None:
    signature = explain("kubelet", [line])
    assert signature is not None
    assert source in signature.source
