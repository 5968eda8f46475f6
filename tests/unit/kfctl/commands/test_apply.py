"""kfctl apply and kfctl plan -f send the file to the coordinator and show its plan."""

import json

import pytest
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments

from tests.support.cluster_file import HEAD
from tests.support.kfctl import calls
from tests.support.kfctl.bundles import WITH_ETCD_STEP, replace_downloads

RESTART = "components: {kube-apiserver: {extraArgs: {v: '4'}}}"
DOWNTIME = "the API will be unavailable"


@pytest.fixture
def file(tmp_path):
    """Return a function that writes cluster.yaml with these lines, and returns its path."""

    def write(*lines):
        (tmp_path / "cluster.yaml").write_text(HEAD + "\n".join(lines))
        return tmp_path / "cluster.yaml"

    return write


@pytest.fixture
def edit(cluster, tmp_path, monkeypatch):
    """Return a function that runs `kfctl config edit` with an editor."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def run(editor, *flags):
        monkeypatch.setenv("KUBE_EDITOR", editor)
        return cluster.kfctl("config", "edit", *flags)

    return run


def settings(cluster):
    return cluster.coordinator.records.require_cluster().cluster


def sent(requests, *, dry_run=False):
    chosen = [request for request in requests if request.dry_run == dry_run]
    return [document.decode(request.arguments, ApplyArguments, "the request") for request in chosen]


def test_plan_and_dry_run_show_the_same_plan(cluster, file):
    path = file(RESTART, "kubernetesVersion: v1.36.2")
    calls.edit_answers(cluster, "StartPlan", "plan", lambda plan: {**plan, "warnings": ["unused"]})
    planned, rehearsed = cluster.kfctl("plan", "-f", path), cluster.kfctl("apply", "-f", path, "--dry-run")
    assert planned.stdout == rehearsed.stdout
    assert (planned.exit_code, rehearsed.exit_code, calls.started(cluster)) == (3, 0, [])
    assert "unused" in planned.stderr

    plan = cluster.json("apply", "-f", path, "--dry-run")
    first, second = plan["operations"]
    headings = [line for line in planned.stdout.splitlines() if line[:1].strip()]
    assert headings == [*plan["differences"], first["title"], second["title"]]
    phase = f"\n  {first['phases'][0]['title']}\n"
    assert phase not in planned.stdout
    assert phase in cluster.kfctl("plan", "-f", path, "--show-phases").stdout


def test_a_viewer_plans_without_reading_or_storing_files(cluster, file, tmp_path):
    (tmp_path / "a").write_text("only the admin has this")
    path = file("files: [{path: /etc/a, source: a}]")
    assert cluster.kfctl("apply", "-f", path).exit_code == 0
    (tmp_path / "a").unlink()
    file("files: [{path: /etc/a, source: a}]", RESTART)
    viewer, requests = cluster.add_operator("alice", "viewer"), calls.record(cluster, "StoreFile", "StartPlan")
    planned = cluster.kfctl("plan", "-f", path, config=viewer)
    assert (planned.exit_code, "files./etc/a.source" in planned.stdout) == (3, True)
    assert cluster.kfctl("apply", "-f", path, config=viewer).exit_code == 1
    assert requests == []


def test_apply_starts_the_plan_once_and_follows_the_operation(cluster, file):
    path, requests = file(RESTART), calls.record(cluster, "StartPlan")
    done = cluster.kfctl("apply", "-f", path, "--max-unavailable=10%", "-o", "json")
    assert (done.exit_code, json.loads(done.stdout.splitlines()[-1])["status"]) == (0, "applied")
    assert sent(requests) == [ApplyArguments(str(path), path.read_bytes(), max_unavailable="10%")]
    assert (calls.started(cluster), cluster.operation().status) == (["configure"], "succeeded")
    assert cluster.host("cp1").applied.cluster.component("kube-apiserver").extra_args == {"v": "4"}


def test_an_empty_plan_is_reported_as_unchanged(cluster, file):
    assert cluster.kfctl("plan", "-f", file()).exit_code == 0
    assert cluster.json("apply", "-f", file())["status"] == "unchanged"
    assert calls.started(cluster) == []


def test_apply_prints_the_warnings_of_the_first_operation_once(cluster, file):
    calls.edit_answers(cluster, "WatchOperation", "operation", lambda state: {**state, "warnings": [DOWNTIME]})
    assert cluster.kfctl("apply", "-f", file(RESTART)).output.count(DOWNTIME) == 1


def test_resuming_a_queued_operation_prints_the_warnings_it_starts_with(cluster, file):
    cluster.host("cp1").is_stuck = True
    cluster.kfctl("apply", "-f", file("kubernetesVersion: v1.36.2"), "--timeout=1s")
    assert DOWNTIME in "".join(cluster.abort().warnings)
    assert DOWNTIME not in cluster.kfctl("operation resume --timeout=1s").output

    cluster.abort()
    calls.edit_answers(cluster, "ResumeOperation", "operation", lambda state: {**state, "phases": []})  # as if queued
    assert cluster.kfctl("operation resume --timeout=1s").stdout.count(DOWNTIME) == 1


def test_a_new_version_is_downloaded_after_the_file_was_checked_and_never_in_a_dry_run(simulate, file):
    cluster = simulate(1, 0)
    downloads = replace_downloads(cluster)
    path = file("kubernetesVersion: v1.36.9")
    assert (cluster.kfctl_on("coordinator", "plan", "-f", path).exit_code, downloads) == (3, [])
    calls.refuse(cluster, "StartPlan", "the file is wrong")
    assert (cluster.kfctl_on("coordinator", "apply", "-f", path).exit_code, downloads) == (1, [])

    requests = calls.record(cluster, "StartPlan")
    done = cluster.kfctl_on("coordinator", "apply", "-f", path, "--delete-emptydir-data")
    assert (done.exit_code, [wanted.kubernetes_version for wanted, _ in downloads]) == (0, ["v1.36.9"])
    assert done.stdout.startswith("kubernetesVersion: v1.35.6 -> v1.36.9\n\nUpgrade")
    assert [arguments.awaited_bundles for arguments in sent(requests, dry_run=True)] == [("v1.36.9",), ()]
    assert settings(cluster).kubernetes_version == "v1.36.9"
    assert calls.stored_arguments(cluster, "upgrade").drain.delete_emptydir_data


def test_a_download_has_the_load_balancer_of_the_file(cluster, file):
    downloads = replace_downloads(cluster)
    cluster.kfctl_on(
        "coordinator", "apply", "-f", file("kubernetesVersion: v1.36.9", "loadBalancer: nginx"), "--timeout=1s"
    )
    assert [wanted.load_balancer for wanted, _ in downloads] == ["nginx"]


def test_edit_applies_the_edited_settings(cluster, edit, tmp_path):
    assert (edit("true").exit_code, calls.started(cluster)) == (0, [])
    result = edit("sed -i '$a kubelet: {maxPods: 50}'", "--max-unavailable=2")
    assert (result.exit_code, cluster.host("w1").applied.cluster.kubelet) == (0, {"maxPods": 50})
    assert calls.stored_arguments(cluster).max_unavailable == "2"
    assert list(tmp_path.glob("kfctl-edit-*")) == []


@pytest.mark.parametrize(("line", "changes_meanwhile"), [("profile: unknown", False), ("certSans: [a.example]", True)])
def test_an_edit_that_is_not_applied_is_kept(cluster, edit, tmp_path, line, changes_meanwhile):
    names = ["a", "b" if changes_meanwhile else "a"]
    calls.edit_answers(cluster, "GetClusterFile", "file", lambda file: {**file, "name": names.pop()})
    requests = calls.record(cluster, "StartPlan")
    result = edit(f"sed -i '$a {line}'")
    (kept,) = tmp_path.glob("kfctl-edit-*/cluster.yaml")
    assert (result.exit_code, str(kept) in result.stderr, requests) == (1, True, [])
    assert ("changed meanwhile" in result.stderr) == changes_meanwhile
    assert line in kept.read_text()


def test_a_dry_run_keeps_the_edit(cluster, edit, tmp_path):
    result = edit("sed -i '$a certSans: [a.example]'", "--dry-run")
    (kept,) = tmp_path.glob("kfctl-edit-*/cluster.yaml")
    assert (result.exit_code, str(kept) in result.stderr, "a.example" in kept.read_text()) == (0, True, True)
    assert calls.started(cluster) == []


def complete_file(cluster, file):
    """Return a complete cluster.yaml that omits only the host w2."""
    exported = cluster.json("config view")
    exported["hosts"] = [host for host in exported["hosts"] if host["name"] != "w2"]
    path = file()
    path.write_text(json.dumps(exported))
    return path


@pytest.mark.parametrize("yes", [False, True])
def test_removals_are_listed_and_confirmed(cluster, file, yes):
    path = complete_file(cluster, file)
    assert cluster.kfctl("node label w1 disk=ssd").exit_code == 0
    plan, requests = cluster.json("apply", "-f", path, "--dry-run"), calls.record(cluster, "StartPlan")
    (removal,), (kept,) = plan["removals"], plan["kept"]
    for answer in ("", "n\n"):
        assert (cluster.kfctl("apply", "-f", path, input=answer).exit_code, sent(requests)) == (1, [])

    result = cluster.kfctl("apply", "-f", path, "--yes") if yes else cluster.kfctl("apply", "-f", path, input="y\n")
    assert (result.exit_code, "disk" in cluster.node("w1")["metadata"]["labels"]) == (0, False)
    assert [(request.confirmed, request.yes) for request in sent(requests)] == [(() if yes else (removal,), yes)]
    assert [result.output.count(f"  {line}\n") for line in (removal, kept)] == [1, 1]


def test_steps_of_etcd_are_confirmed(simulate, file):
    cluster = simulate(1, 0, **WITH_ETCD_STEP)
    command = ("apply", "-f", file("kubernetesVersion: v1.35.6"), "-o", "json")
    refused = cluster.kfctl(*command, input="n")
    assert (refused.exit_code, calls.started(cluster)) == (1, [])
    assert "etcd: 3.5.26 -> 3.6.13" in refused.stderr
    assert cluster.kfctl(*command, input="y").exit_code == 0
    assert settings(cluster).kubernetes_version == "v1.35.6"


@pytest.mark.parametrize("yes", [False, True])
def test_losses_are_listed_and_confirmed_without_confirming_drains(cluster, file, yes):
    path, requests = file("etcdSnapshots: {retention: 1}"), calls.record(cluster, "StartPlan")
    (loss,) = cluster.json("apply", "-f", path, "--dry-run")["operations"][0]["losses"]
    assert (cluster.kfctl("apply", "-f", path, input="").exit_code, sent(requests)) == (1, [])

    result = cluster.kfctl("apply", "-f", path, "--yes") if yes else cluster.kfctl("apply", "-f", path, input="y\n")
    assert (result.exit_code, settings(cluster).etcd_snapshots.retention) == (0, 1)
    (request,) = sent(requests)
    assert (request.confirmed, request.drain.confirmed) == (() if yes else (loss["message"],), yes)
    assert result.output.count(loss["message"]) == 1


def test_a_plan_without_changes_says_what_it_keeps(cluster, file):
    path = complete_file(cluster, file)
    (kept,) = cluster.json("plan", "-f", path)["kept"]
    result = cluster.kfctl("plan", "-f", path)
    assert (result.exit_code, "w2" in kept, kept in result.stdout) == (0, True, True)
