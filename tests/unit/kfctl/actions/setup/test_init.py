import contextlib
import dataclasses
import fcntl
import io
import json
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from kfctl.actions.settings import apply
from kfctl.actions.setup import init as init_action
from kfctl.actions.setup.init import dry_init, init, require_one_subnet
from kfctl.actions.setup.init_config import InitOptions, requested_cluster, version_to_download
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, enrolment, this_host
from kubefort.config import kubectl
from kubefort.config.loader import ClusterFile
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.firewall.rules import RuleSet
from kubefort.model import document
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.operations.operation import BootstrapArguments, Loss, OperationState, Plan
from kubefort.model.releases import outdated
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import Cluster, HostEntry, Proxy, VirtualIP
from kubefort.model.versions import DEFAULT, pinned
from kubefort.pki.identity import Identity
from kubefort.system import paths

from tests.support.kfctl.cli import json_lines
from tests.support.kfctl.fake_coordinator import CertificateAuthority, FakeCoordinator, Running, operation
from tests.support.kfctl.overviews import HOST as READY

NEW = Cluster("v1.36.2", encryption_at_rest=True, profiling=False, deny_external_ips=True, network_policies="enforced")
CLUSTER = msgspec.structs.replace(NEW, endpoint="10.0.0.1:6443")
HOST = HostOverview("cp1", "control-plane", "127.0.0.1", "node", 3, True)


def bootstrap(status: str, **changes: Any) -> OperationState:
    return operation(status, id="bootstrap-1", kind="bootstrap", title="Bootstrap kubernetes", **changes)


def overview(status: str, cluster: Cluster = CLUSTER, hosts: tuple[HostOverview, ...] = (HOST,)) -> Overview:
    return Overview("9.9.9", 1000.0, cluster, hosts, (bootstrap(status),))


@pytest.fixture
def options(tmp_path: Path) -> InitOptions:
    directory = tmp_path / "bundle"
    directory.mkdir()
    manifest = {"kubernetesVersion": "v1.36.2", "etcdVersion": "3.6.13", "artifacts": []}
    (directory / "manifest.json").write_text(json.dumps(manifest))
    return InitOptions(tmp_path / "kfctl.json", None, None, None, None, (directory,), (), (), ())


@pytest.fixture
def host(coordinator: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make this host cp1, with a running coordinator. Return the list that records setup and service calls."""
    calls: list[str] = []
    fake = coordinator.fake
    fake.states = [bootstrap("running"), bootstrap("succeeded")]

    async def start(unit: str, restart: bool = False) -> None:
        calls.append(f"{'restart' if restart else 'start'} {unit}")

    async def stop(unit: str) -> None:
        pass

    async def set_up(address: str, config: Path) -> Operator:
        calls.append(f"setup {address}")
        if not config.exists():
            credentials.save(config, coordinator.operator("root@cp1"))
        return credentials.load(config)

    async def here(*_: object, **__: object) -> str:
        return "127.0.0.1"

    for name, value in (("IDENTITY", "identity"), ("AGENT_CONFIG", "agent.yaml"), ("RUN", "run")):
        monkeypatch.setattr(paths, name, tmp_path / value)
    monkeypatch.setattr(kubectl, "DIRECTORY", tmp_path / "kubectl")
    monkeypatch.setattr(paths, "ENROLMENT_PORT", coordinator.enrolment_port)
    monkeypatch.setattr(coordinator_setup, "coordinator", set_up)
    monkeypatch.setattr(this_host, "start_service", start)
    monkeypatch.setattr(this_host, "stop_service", stop)
    monkeypatch.setattr(this_host, "advertise_address", here)
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    monkeypatch.setattr(this_host, "hostname", lambda: "cp1")
    return calls


def bootstrap_request(fake: FakeCoordinator) -> BootstrapArguments:
    (request,) = fake.requests("StartOperation")
    assert request.kind == "bootstrap"
    return document.decode(request.arguments, BootstrapArguments, "arguments")


async def test_init_runs_all_steps_in_order(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    await init(options, 30, "text")
    assert host == ["setup 127.0.0.1", f"restart {enrolment.AGENT}"]
    order = [name for name, _ in fake.asked]
    assert order == [
        *("GetOverview", "GetOverview"),  # the second asks whether the leader can read the bundle where it is
        "AddBundle",
        "ListBundles",
        "StartOperation",
        "CreateToken",
        "Enrol",
        "WatchOperation",
        "GetOverview",
        "CreateToken",
        "CreateToken",
        "GetOverview",
    ]
    assert bootstrap_request(fake) == BootstrapArguments(NEW, "cp1")
    own, *others = fake.requests("CreateToken")
    assert (own.role, own.uses) == ("control-plane", 1)
    assert [(each.role, each.lifetime_s / 3600) for each in others] == [("control-plane", 2), ("worker", 24)]
    assert Identity.load(paths.IDENTITY).common_name == "cp1"
    output = capsys.readouterr().out
    assert "cluster is ready" in output
    assert output.count("kfctl join 10.0.0.1 --token") == 2


async def test_init_warns_about_outdated_releases(
    host: list[str],
    fake: FakeCoordinator,
    options: InitOptions,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outdated, "today", lambda: "2026-12-28")
    assert READY.status is not None
    status = msgspec.structs.replace(READY.status, runtime=RuntimeStatus("1.6.20"))
    fake.overview = Overview("9.9.9", 1000.0, hosts=(msgspec.structs.replace(READY, status=status),))
    await init(options, 30, "text")
    output = "".join(capsys.readouterr())
    assert f"warning: {outdated.warning('Kubernetes', 'v1.36.2')}" in output
    assert f"warning: {outdated.warning('containerd', '1.6.20')}" in output
    assert output.count("warning: ") == 2


async def test_the_manifests_of_an_addon_are_relative_to_cluster_yaml(
    host: list[str], fake: FakeCoordinator, options: InitOptions, tmp_path: Path
) -> None:
    directory = tmp_path / "cluster"
    (directory / "net").mkdir(parents=True)
    text = "apiVersion: v1\nkind: Namespace\nmetadata: {name: net}\n"
    (directory / "net/a.yaml").write_text(text)
    (directory / "cluster.yaml").write_text(
        "apiVersion: kubefort.dev/v1\nkind: Cluster\npodNetwork: manifest\n"
        "addons: [{name: net, manifests: [net/a.yaml]}]\n"
    )
    await init(dataclasses.replace(options, cluster_file=directory / "cluster.yaml"), 30, "text")
    (reference,) = bootstrap_request(fake).cluster.addons[0].manifests
    assert host_files.is_stored(reference)


async def test_the_password_of_a_bmc_is_sent_as_a_file(
    host: list[str], fake: FakeCoordinator, options: InitOptions, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("hunter2\n")
    entry = "{name: cp1, role: control-plane, bmc: {address: 'ipmi://bmc', username: a, passwordFile: password}}"
    (tmp_path / "cluster.yaml").write_text(f"apiVersion: kubefort.dev/v1\nkind: Cluster\nhosts: [{entry}]\n")
    await init(dataclasses.replace(options, cluster_file=tmp_path / "cluster.yaml"), 30, "text")
    (reference,) = host_files.bmc_sources(each.bmc for each in bootstrap_request(fake).hosts)
    assert host_files.is_stored(reference)
    assert [each.content for each in fake.requests("StoreFile")] == [b"hunter2\n"]


async def test_init_creates_a_token_for_each_pool_of_the_listed_hosts(
    host: list[str], fake: FakeCoordinator, options: InitOptions, tmp_path: Path
) -> None:
    path = tmp_path / "pools.yaml"
    path.write_text(
        "{apiVersion: kubefort.dev/v1, kind: Cluster, nodePools: [{name: gpu}], hosts: ["
        "{name: cp1, role: control-plane}, {name: w1, role: worker}, "
        "{name: g1, role: worker, pool: gpu}, {name: g2, role: worker, pool: gpu}]}"
    )
    await init(dataclasses.replace(options, cluster_file=path), 30, "text")
    invitations = fake.requests("CreateToken")[1:3]
    assert [(asked.pool, asked.uses) for asked in invitations] == [("", 1), ("gpu", 2)]


async def test_init_on_a_finished_cluster_changes_nothing(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.overview = overview("succeeded")
    with pytest.raises(Refused, match="cp1 is not a member") as caught:
        await init(options, 30, "json")
    assert "kfctl token create --role control-plane" in caught.value.hint
    fake.ca.identity("cp1").save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text("coordinator: [10.0.0.1:7444]\n")
    fake.asked.clear()
    await init(options, 30, "json")
    assert [name for name, _ in fake.asked] == ["GetOverview"]
    assert json_lines(capsys.readouterr().out)[-1] == {"type": "result", "status": "unchanged"}
    await init(dataclasses.replace(options, basic_addons=True), 30, "text")
    assert "add metrics-server and local-path to `addons`" in "".join(capsys.readouterr())


async def test_init_readmits_first_host_if_its_certificate_expired(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.overview = overview("succeeded")
    fake.ca.expired("cp1").save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text("coordinator: [10.0.0.1:7444]\n")
    await init(options, 30, "json")
    assert Identity.load(paths.IDENTITY).lifetime_remaining > 0
    assert (fake.requests("CreateToken")[0].role, len(fake.requests("Enrol"))) == ("control-plane", 1)
    assert json_lines(capsys.readouterr().out)[-1] == {"type": "result", "host": "cp1", "status": "readmitted"}


async def test_init_starts_new_bootstrap_after_last_host_was_removed(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    fake.overview = msgspec.structs.replace(overview("succeeded"), cluster=None, hosts=())
    await init(options, 30, "text")
    assert bootstrap_request(fake).first == "cp1"


@pytest.mark.parametrize("workloads", [True, False])
async def test_init_says_if_pods_have_nowhere_to_run(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str], workloads: bool
) -> None:
    fake.overview = overview("running", msgspec.structs.replace(CLUSTER, control_plane_workloads=workloads))
    await init(options, 30, "text")
    assert ("controlPlaneWorkloads: true" in capsys.readouterr().out) != workloads


async def test_a_second_init_follows_the_running_bootstrap(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    fake.overview = overview("running")
    await init(options, 30, "text")
    assert fake.requests("StartOperation") == fake.requests("ResumeOperation") == []
    assert len(fake.requests("WatchOperation")) == 1


@pytest.mark.parametrize("status", ["failed", "aborted"])
async def test_second_init_resumes_stopped_bootstrap(
    host: list[str], fake: FakeCoordinator, options: InitOptions, status: str
) -> None:
    fake.overview = overview(status)
    await init(options, 30, "text")
    assert [request.id for request in fake.requests("ResumeOperation")] == ["bootstrap-1"]
    assert fake.requests("StartOperation") == []


@pytest.mark.parametrize("changes", [{}, {"kubernetes_version": "v1.36.2"}])
async def test_second_init_with_same_options_resumes_with_new_ignored_checks(
    host: list[str], fake: FakeCoordinator, options: InitOptions, changes: dict[str, Any]
) -> None:
    fake.overview = overview("failed")
    await init(InitOptions(**{**vars(options), "ignored": ("NumCPU",), **changes}), 30, "text")
    (request,) = fake.requests("ResumeOperation")
    assert (request.id, list(request.ignored_checks)) == ("bootstrap-1", ["NumCPU"])


async def test_second_init_with_different_options_restarts_bootstrap(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.overview = overview("failed", msgspec.structs.replace(NEW, vip=VirtualIP("10.0.0.100")))
    await init(InitOptions(**{**vars(options), "vip": "10.0.0.101"}), 30, "text")
    assert bootstrap_request(fake).cluster.vip == VirtualIP("10.0.0.101")
    assert "new settings: vip" in capsys.readouterr().out


@pytest.mark.parametrize("in_environment", [True, False])
async def test_second_init_keeps_the_proxy_of_the_first(
    host: list[str], fake: FakeCoordinator, options: InitOptions, in_environment: bool
) -> None:
    proxy = Proxy(https_proxy="http://proxy.example.org:3128")
    fake.overview = overview("failed", msgspec.structs.replace(NEW, vip=VirtualIP("10.0.0.100"), proxy=proxy))
    await init(dataclasses.replace(options, vip="10.0.0.100", proxy=proxy if in_environment else None), 30, "text")
    assert len(fake.requests("ResumeOperation")) == 1


@pytest.mark.parametrize("status", ["failed", "running"])
async def test_second_init_says_that_it_does_not_take_a_new_proxy(
    host: list[str],
    fake: FakeCoordinator,
    options: InitOptions,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    status: str,
) -> None:
    monkeypatch.setenv("https_proxy", "http://proxy.example.org:3128")
    fake.overview = overview(status, msgspec.structs.replace(CLUSTER, endpoint="192.0.2.100:6443"))
    await init(options, 30, "text")
    output = capsys.readouterr().out
    assert "httpsProxy: http://proxy.example.org:3128" in output
    assert 'export no_proxy="$no_proxy,192.0.2.100"' in output


def test_init_says_that_a_release_does_not_change_a_bundle(
    host: list[str], options: InitOptions, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    sources = Sources(releases=(("runc", "1.5.2"),))
    init_action.with_bundle(dataclasses.replace(options, bundles=(tmp_path,)), sources, "text")
    assert "--release is ignored" in capsys.readouterr().out


def test_init_takes_the_proxy_only_until_the_control_plane_exists(
    options: InitOptions, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "KUBERNETES", tmp_path)
    monkeypatch.setenv("https_proxy", "http://proxy.example.org:3128")
    monkeypatch.setenv("http_proxy", "")
    monkeypatch.setenv("no_proxy", "")
    assert init_action.with_proxy(options, "text").proxy == Proxy(https_proxy="http://proxy.example.org:3128")
    (tmp_path / "admin.conf").touch()
    assert init_action.with_proxy(options, "text").proxy is None


async def test_failed_bootstrap_reports_error_and_resume_command(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    fake.states = [bootstrap("failed", error="[Swap] swap is on", hint="run swapoff -a")]
    with pytest.raises(KubefortError) as caught:
        await init(options, 30, "text")
    assert caught.value.message == "Bootstrap kubernetes: [Swap] swap is on"
    fix, resume = caught.value.hint.splitlines()
    assert fix == "run swapoff -a"
    assert "`kfctl operation resume bootstrap-1`" in resume


async def test_flags_override_the_file(
    firewall: list[RuleSet], host: list[str], fake: FakeCoordinator, options: InitOptions, tmp_path: Path
) -> None:
    config = tmp_path / "cluster.yaml"
    config.write_text(
        "apiVersion: kubefort.dev/v1\nkind: Cluster\nname: prod\nvip: {address: 10.0.0.7, vrid: 9}\n"
        "hosts:\n- {name: cp1, role: control-plane}\n- {name: w1, role: worker}\n"
    )
    changes = {"cluster_file": config, "vip": "10.0.0.8", "pod_subnets": ("10.1.0.0/16",)}
    await init(InitOptions(**{**vars(options), **changes}), 30, "text")
    arguments = bootstrap_request(fake)
    assert arguments.cluster.name == "prod"
    assert arguments.cluster.vip == VirtualIP("10.0.0.8", vrid=9)
    assert arguments.cluster.pod_subnets == ("10.1.0.0/16",)
    assert [entry.name for entry in arguments.hosts] == ["cp1", "w1"]
    assert [port.number for rules in firewall for port in rules.ports] == [7443, 7444, 7446], (
        "w1 enrols before cp1 changes"
    )


async def test_basic_addons_are_requested_with_their_versions(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    await init(dataclasses.replace(options, basic_addons=True), 30, "text")
    found = bootstrap_request(fake).cluster.addons
    assert [(each.name, bool(each.version)) for each in found] == [("metrics-server", True), ("local-path", True)]


WRONG = [
    ({"kubernetes_version": "v1.35.0"}, "v1.35.0.*available: v1.36.2"),
    ({"vip": "10.244.0.1"}, "vip.address: 10.244.0.1 is inside podSubnets"),
    ({"service_subnets": ("10.244.0.0/16",)}, "overlaps podSubnets"),
    ({"bundles": (Path("/nonexistent"),)}, "/nonexistent is not a bundle"),
]


@pytest.mark.parametrize(("changes", "output"), WRONG)
async def test_invalid_options_start_no_operation(
    host: list[str], fake: FakeCoordinator, options: InitOptions, changes: dict[str, Any], output: str
) -> None:
    with pytest.raises(InvalidInput, match=output):
        await init(InitOptions(**{**vars(options), **changes}), 30, "text")
    assert fake.requests("StartOperation") == fake.requests("Enrol") == []


async def test_init_fails_if_file_does_not_list_this_host(
    host: list[str], fake: FakeCoordinator, options: InitOptions, tmp_path: Path
) -> None:
    config = tmp_path / "cluster.yaml"
    config.write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\nhosts:\n- {name: a, role: control-plane}\n")
    with pytest.raises(InvalidInput, match=r"cp1.*control-plane hosts \(a\)"):
        await init(InitOptions(**{**vars(options), "cluster_file": config}), 30, "text")
    assert host == []


async def test_concurrent_init_is_rejected(host: list[str], options: InitOptions) -> None:
    paths.RUN.mkdir()
    with (paths.RUN / "init.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Refused, match="another `kfctl init`"):
            await init(options, 30, "text")
    assert host == []


async def test_dry_run_without_coordinator_lists_steps(
    host: list[str], fake: FakeCoordinator, options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    await dry_init(options, "json")
    (result,) = json_lines(capsys.readouterr().out)
    assert result["status"] == "dry-run"
    assert "cluster kubernetes with Kubernetes v1.36.2" in str(result["steps"])
    assert (host, fake.asked) == ([], [])


async def test_dry_run_without_a_bundle_only_names_the_download(
    host: list[str], options: InitOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    await dry_init(dataclasses.replace(options, bundles=()), "json")
    result = json_lines(capsys.readouterr().out)[-1]
    assert f"download Kubernetes {pinned(DEFAULT)}" in str(result["steps"])


@pytest.mark.parametrize(
    ("flag", "in_file", "stored", "expected"),
    [
        ("", "", [], DEFAULT),
        ("", "", ["v1.34.3"], ""),
        ("", "v1.35.6", ["v1.34.3"], "v1.35.6"),
        ("1.34.3", "v1.35.6", [], "v1.34.3"),
        ("1.34.3", "", ["v1.34.3"], ""),
        ("1.34", "", ["v1.34.3"], ""),
        ("", "v1.35", ["v1.34.3"], "v1.35"),
    ],
)
def test_version_to_download(options: InitOptions, flag: str, in_file: str, stored: list[str], expected: str) -> None:
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", kubernetes_version=in_file)
    options = dataclasses.replace(options, kubernetes_version=flag)
    assert version_to_download(options, file, stored) is None
    assert version_to_download(dataclasses.replace(options, bundles=()), file, stored) == (expected or None)


async def test_bundle_for_another_architecture_changes_nothing(host: list[str], options: InitOptions) -> None:
    manifest = options.bundles[0] / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"architecture": "arm64"}))
    with pytest.raises(Refused):
        await init(options, 30, "text")
    assert host == []


async def test_newest_bundle_is_the_default_version(fake: FakeCoordinator, options: InitOptions) -> None:
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    versions = ["v1.36.2", "v1.36.10", "v1.36.10-rc.1"]
    cluster, _ = requested_cluster(options, file, versions)
    assert cluster.kubernetes_version == "v1.36.10"


async def test_init_fails_on_member_of_another_cluster(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    CertificateAuthority().identity("cp1").save(paths.IDENTITY)
    paths.AGENT_CONFIG.write_text("coordinator: [10.9.9.9:7444]\n")
    with pytest.raises(Refused, match="member of another cluster"):
        await init(options, 30, "text")
    assert fake.asked == []


async def test_host_unknown_to_coordinator_enrols_again(
    host: list[str], fake: FakeCoordinator, options: InitOptions
) -> None:
    await init(options, 30, "text")
    fake.failures["WatchOwnOperation"] = Refused("cp1 not found")
    await init(options, 30, "text")
    assert len(fake.requests("Enrol")) == 2


async def test_a_layer_2_virtual_ip_across_subnets_is_refused(
    options: InitOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def networks() -> tuple[str, ...]:
        return ("10.0.1.0/24",)

    def file(vip: VirtualIP, other: str) -> ClusterFile:
        hosts = (HostEntry("cp2", "control-plane", other), HostEntry("w1", "worker", "10.0.3.1"))
        return ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", vip=vip, hosts=hosts)

    async def is_behind_gateway(address: str, own: str) -> bool:
        return address != "10.0.1.2"

    monkeypatch.setattr(this_host, "networks", networks)
    monkeypatch.setattr(this_host, "is_behind_gateway", is_behind_gateway)
    await require_one_subnet(options, file(VirtualIP("10.0.1.100"), "10.0.1.2"), "10.0.1.1")
    await require_one_subnet(options, file(VirtualIP("192.0.2.10", mode="bgp"), "10.0.2.1"), "10.0.1.1")
    for other in ("10.0.2.1", "10.0.1.3"):
        with pytest.raises(Refused):
            await require_one_subnet(options, file(VirtualIP("10.0.1.100"), other), "10.0.1.1")


@pytest.mark.parametrize(("answer", "yes"), [("y\n", False), ("", True), ("", False)])
async def test_a_resumed_init_asks_before_the_losses_of_a_changed_addon(
    options: InitOptions, monkeypatch: pytest.MonkeyPatch, answer: str, yes: bool
) -> None:
    plan = Plan((operation(losses=(Loss("data", "the broken add-on"),)),))
    send = AsyncMock(side_effect=[plan, Plan()])
    monkeypatch.setattr(apply, "send", send)
    monkeypatch.setattr(init_action, "_add_bundles", AsyncMock())
    monkeypatch.setattr(init_action, "_is_cluster_complete", AsyncMock(return_value=True))
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    options = dataclasses.replace(options, cluster_file=Path("cluster.yaml"), yes=yes)
    stopped = msgspec.structs.replace(overview("failed"), addons=(Mock(),))
    with contextlib.nullcontext() if answer or yes else pytest.raises(Refused):
        run = init_action._InitRun(options, Mock(), "cp1", "10.0.0.1", AsyncMock(), 1.0, Mock())
        await run.ensure_bootstrap(stopped)
    started = [each.kwargs["flags"].confirmed for each in send.call_args_list if not each.kwargs["dry_run"]]
    assert started == ([("the broken add-on",)] if answer or yes else [])
