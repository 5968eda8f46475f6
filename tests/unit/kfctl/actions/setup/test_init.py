import contextlib
import dataclasses
import io
import json
import re
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from kfctl.actions.settings import apply
from kfctl.actions.setup import init as init_action
from kfctl.actions.setup import init_config
from kfctl.actions.setup.init import require_one_subnet
from kfctl.actions.setup.init_config import InitOptions, requested_cluster, version_to_download
from kfctl.cli.source_options import Sources
from kfctl.local import this_host
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.status import Check, RuntimeStatus
from kubefort.model.operations.operation import BootstrapArguments, Loss, Plan, ResetArguments
from kubefort.model.releases import outdated
from kubefort.model.reports.overview import Overview
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import Cluster, HostEntry, Proxy, VirtualIP
from kubefort.model.settings.patches import PatchSettings
from kubefort.model.versions import DEFAULT, pinned
from kubefort.system import files, paths
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.support.cluster_file import HEAD
from tests.support.kfctl import calls
from tests.support.kfctl.bundles import run_added_bundles
from tests.support.kfctl.cli import json_lines
from tests.support.kfctl.identities import aged, of_another_cluster
from tests.support.kfctl.machine import Machine
from tests.support.kfctl.overviews import operation

NEW = Cluster("v1.36.2", encryption_at_rest=True, profiling=False, deny_external_ips=True, network_policies="enforced")
SWAP = Check("Swap", "error", "swap is on", "run swapoff -a")
SETUP = "set up the coordinator at 192.0.2.1"
PROXY = "http://proxy.example.org:3128"


@pytest.fixture
def cluster(simulate):
    """Return a coordinator on cp1 that has no cluster and no bundle yet."""
    cluster = simulate(0, 0, replicated=True, releases={})
    run_added_bundles(cluster)
    return cluster


@pytest.fixture
def cp1(cluster):
    return Machine(cluster, "cp1")


@pytest.fixture
def options(tmp_path: Path) -> InitOptions:
    return InitOptions(tmp_path / "kfctl.json", None, None, None, None, (bundle(tmp_path / "bundle"),), (), (), ())


@pytest.fixture
def init(cp1, options):
    """Return a function that runs `kfctl init` on cp1 with a bundle. It may write `settings` to a cluster.yaml."""

    def run(flags="", settings=None):
        if settings is not None:
            file = options.bundles[0].with_name("cluster.yaml")
            file.write_text(HEAD + settings)
            flags += f" --config {file}"
        return cp1.kfctl(f"init --bundle {options.bundles[0]} {flags}")

    return run


def bootstraps(cluster):
    return [state.status for state in cluster.operations]


def tokens(cluster):
    return [(token.role, token.pool, token.uses_left) for token in cluster.coordinator.tokens.valid()]


def fail_preflight(cp1, init, flags=""):
    cp1.host.preflight = (SWAP,)
    result = init(flags)
    assert result.exit_code == 1
    cp1.host.preflight = ()
    return result


def test_init_runs_all_steps_in_order(cluster, cp1, init):
    requests = calls.record(cluster, "AddBundle", "StartOperation", "CreateToken", "Enrol", "WatchOperation")
    result = init()
    assert (result.exit_code, bootstraps(cluster)) == (0, ["succeeded"]), result.output
    assert cp1.services == [SETUP, "restart the agent"]
    order = [type(request).__name__.removesuffix("Request") for request in requests]
    assert order == ["AddBundle", "StartOperation", "CreateToken", "Enrol", "WatchOperation", *["CreateToken"] * 2]
    assert document.decode(requests[1].arguments, BootstrapArguments, "the request") == BootstrapArguments(NEW, "cp1")
    assert (cp1.identity.common_name, cp1.host.serves_api) == ("cp1", True)
    left = {token.role: round((token.expires - cluster.now) / 3600) for token in cluster.coordinator.tokens.valid()}
    assert (left, len(tokens(cluster))) == ({"control-plane": 2, "worker": 24}, 2)
    assert "cluster is ready" in result.stdout
    assert result.stdout.count("kfctl join 192.0.2.1 --token") == 2
    assert "controlPlaneWorkloads: true" in result.stdout


def test_init_warns_about_outdated_releases(cp1, init, monkeypatch):
    monkeypatch.setattr(outdated, "today", lambda: "2026-12-28")
    cp1.host.edit_status = lambda _, status: replace(status, runtime=RuntimeStatus("1.6.20"))
    output = init("--control-plane-workloads").output
    assert f"warning: {outdated.warning('Kubernetes', 'v1.36.2')}" in output
    assert f"warning: {outdated.warning('containerd', '1.6.20')}" in output
    assert output.count("warning: ") == 2, "pods have somewhere to run"


def test_the_manifests_of_an_addon_are_relative_to_cluster_yaml(cluster, init, tmp_path):
    (tmp_path / "net").mkdir()
    (tmp_path / "net/a.yaml").write_text("apiVersion: v1\nkind: Namespace\nmetadata: {name: net}\n")
    init("--timeout=1s", "podNetwork: manifest\naddons: [{name: net, manifests: [net/a.yaml]}]")
    (reference,) = calls.stored_arguments(cluster).cluster.addons[0].manifests
    assert host_files.is_stored(reference)


def test_the_password_of_a_bmc_is_sent_as_a_file(cluster, init, tmp_path):
    (tmp_path / "password").write_text("hunter2\n")
    calls.refuse(cluster, "Enrol", "stop before a host's BMC is asked")
    entry = (
        "{name: cp1, role: control-plane, bmc: {address: 'ipmi://127.0.0.1:9', username: a, passwordFile: password}}"
    )
    stored = calls.record(cluster, "StoreFile")
    init("", f"hosts: [{entry}]")
    (reference,) = host_files.bmc_sources(host.bmc for host in calls.stored_arguments(cluster).hosts)
    assert host_files.is_stored(reference)
    assert [request.content for request in stored] == [b"hunter2\n"]


def test_init_creates_a_token_for_each_pool_of_the_listed_hosts(cluster, init):
    hosts = "{name: cp1, role: control-plane}, {name: w1, role: worker}, "
    hosts += "{name: g1, role: worker, pool: gpu}, {name: g2, role: worker, pool: gpu}"
    init("--timeout=1s", f"nodePools: [{{name: gpu}}]\nhosts: [{hosts}]")
    assert sorted(tokens(cluster)) == [("worker", "", 1), ("worker", "gpu", 2)]


def test_init_on_a_finished_cluster_changes_nothing(cluster, cp1, init):
    assert init().exit_code == 0
    requests = calls.record(cluster)
    assert json_lines(init("-o json").stdout)[-1] == {"type": "result", "status": "unchanged"}
    assert "add metrics-server and local-path to `addons`" in init("--basic-addons").output
    shutil.rmtree(cp1.path(paths.IDENTITY))
    refused = init()
    assert (refused.exit_code, "cp1 is not a member" in refused.stderr) == (1, True)
    assert "kfctl token create --role control-plane" in refused.stderr
    assert {type(request).__name__ for request in requests} == {"GetOverviewRequest"}


def test_init_readmits_first_host_if_its_certificate_expired(cluster, cp1, init):
    assert init().exit_code == 0
    files.write(cp1.path(paths.KUBERNETES / "kubelet.conf"), "")
    aged(cp1.identity, cluster.coordinator.pki.fleet_ca, days_left=-1).save(cp1.path(paths.IDENTITY))
    assert json_lines(init("-o json").stdout)[-1] == {"type": "result", "host": "cp1", "status": "readmitted"}
    assert cp1.identity.lifetime_remaining > 0
    assert cluster.coordinator.records.host("cp1").key_hashes == (cp1.identity.key_hash,)
    assert bootstraps(cluster) == ["succeeded"]


def test_init_starts_new_bootstrap_after_last_host_was_removed(cluster, cp1, init):
    """The coordinator no longer knows the enrolment that is still on the host, so the host enrols again."""
    assert init().exit_code == 0
    first_key = cp1.identity.key
    assert cluster.run("reset", ResetArguments("cp1")).status == "succeeded"
    result = init()
    assert result.exit_code == 0, result.output
    assert [state.status for state in cluster.operations if state.kind == "bootstrap"] == ["succeeded"] * 2
    assert cp1.identity.key != first_key


def test_a_second_init_follows_the_running_bootstrap(cluster, init):
    assert (init("--timeout=1s").exit_code, bootstraps(cluster)) == (1, ["running"])
    requests = calls.record(cluster, "StartOperation", "ResumeOperation", "Enrol")
    assert (init().exit_code, bootstraps(cluster), requests) == (0, ["succeeded"], [])


@pytest.mark.parametrize("status", ["failed", "aborted"])
def test_second_init_resumes_stopped_bootstrap(cluster, cp1, init, status):
    fail_preflight(cp1, init)
    if status == "aborted":
        cluster.abort()
    assert bootstraps(cluster) == [status]
    assert (init().exit_code, bootstraps(cluster)) == (0, ["succeeded"])


@pytest.mark.parametrize("flag", ["", "--kubernetes-version=v1.36.2"])
def test_second_init_with_same_options_resumes_with_new_ignored_checks(cluster, cp1, init, flag):
    fail_preflight(cp1, init)
    requests = calls.record(cluster, "ResumeOperation")
    assert (init(f"{flag} --ignore-preflight-errors=NumCPU").exit_code, bootstraps(cluster)) == (0, ["succeeded"])
    assert [list(request.ignored_checks) for request in requests] == [["NumCPU"]]


def test_second_init_with_different_options_restarts_bootstrap(cluster, cp1, init):
    fail_preflight(cp1, init, "--vip 192.0.2.100")
    result = init("--vip 192.0.2.101")
    assert (result.exit_code, cp1.host.applied.cluster.vip.address) == (0, "192.0.2.101")
    assert "new settings: vip" in result.stdout


@pytest.mark.parametrize("in_environment", [True, False])
def test_second_init_keeps_the_proxy_of_the_first(cluster, cp1, init, monkeypatch, in_environment):
    monkeypatch.setenv("https_proxy", PROXY)
    fail_preflight(cp1, init, "--vip 192.0.2.100")
    if not in_environment:
        monkeypatch.delenv("https_proxy")
    result = init("--vip 192.0.2.100")
    assert (result.exit_code, "resuming: " in result.stdout) == (0, True)
    assert cp1.host.applied.cluster.proxy.https_proxy == PROXY


@pytest.mark.parametrize("status", ["failed", "running"])
def test_second_init_says_that_it_does_not_take_a_new_proxy(cluster, cp1, init, monkeypatch, status):
    cp1.host.is_stuck = True
    init("--vip 192.0.2.100 --timeout=1s")
    if status == "failed":
        cluster.finish()
    assert bootstraps(cluster) == [status]
    cp1.host.is_stuck = False
    files.write(cp1.path(paths.KUBERNETES / "admin.conf"), "")
    monkeypatch.setenv("https_proxy", PROXY)
    output = init().stdout
    assert f"httpsProxy: {PROXY}" in output
    assert 'export no_proxy="$no_proxy,192.0.2.100"' in output
    assert cp1.host.applied.cluster.proxy is None


def test_init_says_that_a_release_does_not_change_a_bundle(init):
    assert "--release is ignored" in init("--release runc=1.5.2 --timeout=1s").stdout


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


def test_failed_bootstrap_reports_error_and_resume_command(cluster, cp1, init):
    error = fail_preflight(cp1, init).stderr
    failed = cluster.operation()
    assert error.startswith(f"error: {failed.title}: ")
    assert "[Swap] swap is on" in error
    assert "run swapoff -a" in error
    assert f"`kfctl operation resume {failed.id}`" in error


def test_flags_override_the_file(cluster, init, firewall):
    hosts = "hosts: [{name: cp1, role: control-plane}, {name: w1, role: worker}]"
    settings = f"name: prod\nvip: {{address: 192.0.2.107, vrid: 9}}\n{hosts}"
    init("--vip 192.0.2.108 --pod-network-cidr 10.1.0.0/16 --timeout=1s", settings)
    arguments = calls.stored_arguments(cluster)
    assert arguments.cluster.name == "prod"
    assert arguments.cluster.vip == VirtualIP("192.0.2.108", vrid=9)
    assert arguments.cluster.pod_subnets == ("10.1.0.0/16",)
    assert [entry.name for entry in arguments.hosts] == ["cp1", "w1"]
    opened = [port.number for rules in firewall for port in rules.ports]
    assert opened == [7443, 7444, 7446], "w1 enrols before cp1 changes"


def test_basic_addons_are_requested_with_their_versions(cluster, init):
    requests = calls.record(cluster, "StartOperation")
    init("--basic-addons --timeout=1s")
    found = document.decode(requests[0].arguments, BootstrapArguments, "the request").cluster.addons
    assert [(each.name, bool(each.version)) for each in found] == [("metrics-server", True), ("local-path", True)]


def test_invalid_options_start_no_operation(cluster, init):
    requests = calls.record(cluster, "StartOperation", "Enrol")
    for flags, error in (
        ("--kubernetes-version v1.35.0", "v1.35.0.*available: v1.36.2"),
        ("--vip 10.244.0.1", "vip.address: 10.244.0.1 is inside podSubnets"),
        ("--service-cidr 10.244.0.0/16", "overlaps podSubnets"),
        (f"--bundle {cluster.directory}", f"{cluster.directory} is not a bundle"),
    ):
        result = init(flags)
        assert (result.exit_code, requests) == (1, [])
        assert re.search(error, result.stderr)


def test_init_fails_if_file_does_not_list_this_host(cp1, init):
    result = init("", "hosts: [{name: a, role: control-plane}]")
    assert re.search(r"cp1.*control-plane hosts \(a\)", result.stderr)
    assert (result.exit_code, cp1.services) == (1, [])


def test_concurrent_init_is_rejected(cp1, init):
    with this_host.exclusive_lock("init", "", cp1.path(paths.RUN)):
        result = init()
    assert (result.exit_code, "another `kfctl init`" in result.stderr, cp1.services) == (1, True, [])


def test_dry_run_without_coordinator_lists_steps(cluster, cp1, init):
    cluster.admin_config.unlink()
    requests = calls.record(cluster)
    (result,) = json_lines(init("--dry-run -o json").stdout)
    assert result["status"] == "dry-run"
    assert "cluster kubernetes with Kubernetes v1.36.2" in str(result["steps"])
    assert (cp1.services, requests) == ([], [])


@pytest.mark.parametrize(
    ("has_downloaded", "in_file", "expected"), [(True, None, True), (True, False, False), (False, None, None)]
)
def test_only_a_cluster_that_was_downloaded_asks_for_patches(options, has_downloaded, in_file, expected):
    sources = Sources(binaries="https://mirror.example.org") if has_downloaded else None
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", patches=PatchSettings(check=in_file))
    cluster, _ = init_config.requested_cluster(dataclasses.replace(options, downloaded_from=sources), file, ["v1.36.2"])
    assert cluster.patches.check is expected
    assert cluster.patches.binaries_url == (sources or Sources()).binaries


def test_dry_run_without_a_bundle_only_names_the_download(cluster, cp1):
    result = json_lines(cp1.kfctl("init --dry-run -o json").stdout)[-1]
    assert f"download Kubernetes {pinned(DEFAULT)}" in str(result["steps"])
    assert (cp1.services, cluster.coordinator.bundles.all()) == ([], [])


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


def test_bundle_for_another_architecture_changes_nothing(cp1, init, options):
    manifest = options.bundles[0] / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"architecture": "arm64"}))
    result = init()
    assert (result.exit_code, "arm64" in result.stderr, cp1.services) == (1, True, [])


def test_newest_bundle_is_the_default_version(options: InitOptions) -> None:
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    versions = ["v1.36.2", "v1.36.10", "v1.36.10-rc.1"]
    cluster, _ = requested_cluster(options, file, versions)
    assert cluster.kubernetes_version == "v1.36.10"


def test_init_fails_on_member_of_another_cluster(cluster, cp1, init):
    of_another_cluster("cp1").save(cp1.path(paths.IDENTITY))
    cp1.point_agent_at("10.9.9.9")
    requests = calls.record(cluster)
    result = init()
    assert (result.exit_code, "member of another cluster" in result.stderr, requests) == (1, True, [])


def test_host_unknown_to_coordinator_enrols_again(cluster, cp1, init):
    fail_preflight(cp1, init)
    revoked = cp1.identity.key
    cluster.call("RevokeHost", name="cp1")
    assert (init().exit_code, bootstraps(cluster)) == (0, ["succeeded"])
    assert cp1.identity.key != revoked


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
    stopped = Overview("9.9.9", 1000.0, NEW, operations=(operation("failed", kind="bootstrap"),), addons=(Mock(),))
    with contextlib.nullcontext() if answer or yes else pytest.raises(Refused):
        run = init_action._InitRun(options, Mock(), "cp1", "10.0.0.1", AsyncMock(), 1.0, Mock())
        await run.ensure_bootstrap(stopped)
    started = [each.kwargs["flags"].confirmed for each in send.call_args_list if not each.kwargs["dry_run"]]
    assert started == ([("the broken add-on",)] if answer or yes else [])
