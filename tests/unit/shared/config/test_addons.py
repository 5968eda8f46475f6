"""Validate `addons`, and read the files that they name."""

import io
import os
import tarfile
from pathlib import Path

import pytest
from kubefort.config import addon_files, addons, loader
from kubefort.errors import InvalidInput
from kubefort.model.settings.addons import Addon, Chart
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import BASIC, ENFORCER, KNOWN
from kubefort.system import files


def cluster(*listed: Addon) -> Cluster:
    return Cluster("v1.34.3", pod_network="manifest", addons=listed)


@pytest.mark.parametrize(
    ("addon", "path"),
    [
        (Addon("a"), ""),
        (Addon("a", ("a.yaml",), Chart("a")), ""),
        (Addon("a", ("a.yaml",), values={"a": 1}), ""),
        (Addon("--post-renderer", ("a.yaml",)), ".name"),
        (Addon("first", ("a.yaml",)), ".name"),
        (Addon("a", ("https://example.org/a.yaml",)), ".manifests[0]"),
        (Addon("a", chart=Chart("", "https://user:secret@example.org", "a", "1.0.0")), ".chart.repository"),
        (Addon("a", chart=Chart("", "oci://example.org/charts", "a", "^1.0")), ".chart.version"),
        (Addon("a", ("a.yaml",), version="1.0.0"), ""),
        (Addon("local-path", version="latest"), ".version"),
        (Addon("local-path", sha256="0" * 64), ".sha256"),
        (Addon(ENFORCER, version="v9.0.0"), ".sha256"),
        (Addon(ENFORCER, values={"a": 1}), ""),
    ],
)
def test_invalid_addons(addon: Addon, path: str) -> None:
    found = addons.problems(cluster(Addon("first", ("a.yaml",)), addon))
    assert [each.path for each in found] == [f"addons[1]{path}"]


def test_a_known_name_is_a_complete_entry() -> None:
    head = b"apiVersion: kubefort.dev/v1\nkind: Cluster\naddons: "
    file, _ = loader.parse(head + b"[metrics-server, {name: local-path, values: {a: 1}}, kube-network-policies]", "f")
    assert all(each.artifact_name and each.namespace == "kube-system" for each in file.all_addons)
    assert [each.version for each in addon_files.with_stored(file, {}).addons] == [e.version for e in KNOWN.values()]
    with pytest.raises(InvalidInput, match=", ".join(KNOWN)):
        loader.parse(head + b"[metrics]", "f")


def test_a_known_name_is_no_network_plugin() -> None:
    with pytest.raises(InvalidInput, match="list the network plugin"):
        loader.parse(b"{apiVersion: kubefort.dev/v1, kind: Cluster, podNetwork: manifest, addons: [local-path]}", "f")


def test_an_entry_with_a_source_gets_nothing_from_its_name() -> None:
    own = Addon("local-path", chart=Chart("own"))
    assert cluster(own).all_addons == (own,)


def test_the_basic_addons_come_after_a_network_plugin_and_before_applications() -> None:
    own, storage = Addon("own", ("a.yaml",)), Addon("local-path", version="1.0.0")
    assert cluster(own, storage).with_basic_addons == (own, storage, Addon("metrics-server"))
    assert Cluster("v1.34.3", addons=(own,)).with_basic_addons == (*map(Addon, BASIC), own)


def test_a_chart_directory_always_gives_the_same_archive_without_ignored_files(tmp_path: Path) -> None:
    for name in ("Chart.yaml", "templates/a.yaml", "templates/.a.swp", ".git/HEAD", "docs/a", "files/a.bak"):
        files.write(tmp_path / "web" / name, "a: b")
    files.write(tmp_path / "web/.helmignore", "# comment\ndocs/\n*.bak\n")
    settings = cluster(Addon("web", chart=Chart("web")))
    (archive,) = addon_files.read(settings, tmp_path).values()
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames() == ["chart/.helmignore", "chart/Chart.yaml", "chart/templates/a.yaml"]
    os.utime(tmp_path / "web/Chart.yaml", (1, 1))
    assert [*addon_files.read(settings, tmp_path).values()] == [archive]


@pytest.mark.parametrize(
    "addon",
    [
        Addon("faulty", ("missing.yaml",)),
        Addon("faulty", ("list.yaml",)),
        Addon("faulty", chart=Chart(".")),
        Addon("faulty", chart=Chart("list.yaml")),
        Addon("faulty", chart=Chart("", "oci://example.org", "a", "1.0.0"), values_files=("list.yaml",)),
    ],
)
def test_a_bad_file_names_its_addon(addon: Addon, tmp_path: Path) -> None:
    files.write(tmp_path / "list.yaml", "- a")
    with pytest.raises(InvalidInput, match="faulty"):
        addon_files.read(cluster(addon), tmp_path)
