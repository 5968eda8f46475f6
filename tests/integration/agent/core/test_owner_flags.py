"""A real kubelet is tried with the flags of the host's owner, before a join and before an upgrade, and never starts."""

import re
from pathlib import Path

import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, NodeSpec, SmokeTestSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_agent import desired
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.features.preflight.registry import preflight
from kubefort_agent.system import CoordinatorSource, Host
from kubefort_agent.system.facts import HostFacts
from msgspec.structs import replace

from tests.lab import machine
from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.agent.specs import W1, make_cluster, make_spec
from tests.support.paths import REPOSITORY

DEFAULTS = "/etc/default/kubelet"
DROP_IN = "/etc/systemd/system/kubelet.service.d/20-own.conf"
NEW = Artifact("binary", "kubelet", "3" * 64, 1)
JOINING = make_spec(make_cluster(CURRENT), W1, stage="enrolled")


class Source(CoordinatorSource):
    """Serves a kubelet that has no network, and whose calls to the kernel are logged."""

    def __init__(self, directory: Path) -> None:
        machine.install({"strace": "strace"})
        self.script, self.calls = directory / "kubelet", directory / "calls"
        trace = f"strace -f -A -o {self.calls} -e trace=%file,connect,bind"
        self.script.write_text(f'#!/bin/sh\nexec unshare --net {trace} {fetch_binaries(CURRENT) / "kubelet"} "$@"\n')
        self.script.chmod(0o755)

    async def artifact(self, artifact: Artifact) -> Path:
        return self.script


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path / "root", Source(tmp_path))


def place(host: Host, path: str, text: str) -> None:
    host.path(path).parent.mkdir(parents=True, exist_ok=True)
    host.path(path).write_text(text)


async def checks(host: Host, spec: NodeSpec = JOINING) -> tuple[Check, ...]:
    return await preflight(host, spec, ("KubeletFlags",))


async def upgrade(host: Host, **extra_args: str) -> tuple[str, list[str]]:
    """Return the failure of a member's smoke test, and the messages of its events."""
    cluster = make_cluster(CURRENT, components={"kubelet": ComponentSettings(extra_args={**extra_args})})
    spec = make_spec(cluster, W1, smoke_test=SmokeTestSpec("1", (NEW,)))
    (test,) = (each for each in desired.resources(spec, HostFacts()) if isinstance(each, SmokeTest))
    host.path(test.command[0]).parent.mkdir(parents=True)
    host.path(test.command[0]).symlink_to(await host.source.artifact(NEW))
    events: list[str] = []
    host.event = lambda _, message, __: events.append(message)
    await test.apply(host)
    failure = "".join(await test.diff(host))
    assert (test.diff_reason(host) == reasons.SMOKE_TEST_FAILED) == bool(failure)
    return failure, events


@pytest.mark.parametrize("stage", ["enrolled", "node"])
async def test_flag_that_is_known_to_be_removed_needs_no_binary(tmp_path: Path, stage: str) -> None:
    host, spec = Host(tmp_path), replace(JOINING, stage=stage)
    place(host, DEFAULTS, (REPOSITORY / "tests/data/hosts/removed-flag.default-kubelet").read_text())
    before = await checks(host, replace(spec, cluster=make_cluster("v1.34.3")))
    assert [each.severity for each in before] == (["warning"] if stage == "enrolled" else [])  # nothing to download
    (check,) = await checks(host, replace(spec, cluster=make_cluster("v1.35.6")))
    assert check.severity == "error"
    assert f"--pod-infra-container-image in {DEFAULTS}" in check.message


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("words", "rejected"),
    [
        ("--root-dir /own/k --container-runtime-endpoint=unix:///own/s --kubeconfig=/own/c --oom-score-adj -9", ""),
        ("--help=false --version=false --root-dir=/own/k --", ""),
        ("--node-labels=zone=a --feature-gates=AllAlpha=false --cert-dir=/own/pki", ""),
        ("--v 2 --in-no-table secret", "--in-no-table"),
        ("--max-pods=secret", "--max-pods"),
        ("--log-file=/own/log", "--log-file"),
        ("--v=2 --root-dir", "--root-dir"),
        ("--fail-swap-on false", "--fail-swap-on"),
        ("-- --v=2", "--"),
        ("--help", "--help"),
        ("--feature-gates NoSuchGate=true", "--feature-gates"),
        ("--node-labels=node-role.kubernetes.io/worker=", "--node-labels"),
    ],
)
async def test_flags_are_tried_without_a_start(host: Host, tmp_path: Path, words: str, rejected: str) -> None:
    place(host, DEFAULTS, f'KUBELET_EXTRA_ARGS="{words}"\n')
    place(host, DROP_IN, f"[Service]\n# {words}\nLimitNOFILE=5000\n")
    found = await checks(host)
    assert [each.severity for each in found] == ["error" if rejected else "warning"]
    assert not host.path("/opt").exists()
    for message in (*(each.message for each in found if rejected), (await upgrade(host))[0]):
        assert (f"{rejected} in {DEFAULTS}" in message, bool(message)) == (bool(rejected),) * 2
        assert not re.search(f"secret|{DROP_IN}", message)
    calls = [each for each in (tmp_path / "calls").read_text().splitlines() if "execve(" not in each]
    assert calls
    assert [each for each in calls if re.search(r'"/own|"/var/lib|"/etc/kubernetes|"/run|connect\(|bind\(', each)] == []


@pytest.mark.e2e
async def test_value_that_only_a_start_would_reject_is_reported_as_not_checked(host: Host) -> None:
    place(host, DEFAULTS, "KUBELET_EXTRA_ARGS=--node-labels=zone=a --cpu-manager-policy=secret\n")
    ((check,), (failure, (event,))) = await checks(host), await upgrade(host)
    assert (check.severity, failure) == ("warning", "")
    assert [re.findall(r"--[\w-]+|secret", each) for each in (check.message, event)] == [["--cpu-manager-policy"]] * 2


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("settings", "file"),
    [
        ("Environment=KUBELET_EXTRA_ARGS=--gone=1", DROP_IN),
        ("ExecStart=\nExecStart=/usr/local/bin/kubelet $KUBELET_KUBEADM_ARGS \\\n  --gone=1", DROP_IN),
        ("EnvironmentFile=/etc/own/*.env", "/etc/own/a.env"),
    ],
)
async def test_flags_of_a_drop_in(host: Host, settings: str, file: str) -> None:
    place(host, DROP_IN, f"[Service]\n{settings}\n")
    place(host, "/etc/own/a.env", "KUBELET_EXTRA_ARGS=--gone=1\n")
    assert f"--gone in {file}" in (await upgrade(host))[0]


@pytest.mark.e2e
@pytest.mark.parametrize(
    "settings", ["ExecStart=\nExecStart=/usr/bin/wrapper --gone", "Environment=KUBELET_EXTRA_ARGS=--config-dir=/own"]
)
async def test_what_cannot_be_tried_is_reported(host: Host, settings: str) -> None:
    place(host, DROP_IN, f"[Service]\n{settings}\n")
    assert [(each.severity, DROP_IN in each.message) for each in await checks(host)] == [("warning", True)]
    failure, (first, second) = await upgrade(host, **{"max-pods": "$(PODS)"})
    assert (failure, DROP_IN in first, "--max-pods" in second) == ("", True, True)
