"""Test the parts of the lab that need no Docker, mounts or root."""

import json
import sys
import tarfile
from pathlib import Path

import pytest

from tests.lab import archive, image, network
from tests.lab.container import ContainerHost
from tests.lab.host import Host
from tests.lab.lab import each
from tests.lab.shell import CommandError, LabError, run, until


def small_image(directory: Path) -> archive.Image:
    binary = directory / "binary"
    binary.write_text("#!/bin/sh\n")
    return archive.Image("example.org/p:1", ["/bin/p"], {"bin/p": binary}, {"bin/sh": "p"})


def test_archive_has_docker_load_format(tmp_path: Path) -> None:
    archive.write(small_image(tmp_path), tmp_path / "p.tar")
    with tarfile.open(tmp_path / "p.tar") as tar:
        manifest = json.load(tar.extractfile("manifest.json") or pytest.fail("no manifest"))[0]
        config = json.load(tar.extractfile(manifest["Config"]) or pytest.fail("no config"))
        layer = manifest["Layers"][0]
        tar.extract(layer, tmp_path, filter="data")
    assert manifest["RepoTags"] == ["example.org/p:1"]
    assert config["config"]["Entrypoint"] == ["/bin/p"]
    assert config["rootfs"]["diff_ids"] == [f"sha256:{archive.sha256(tmp_path / layer)}"]
    with tarfile.open(tmp_path / layer) as tar:
        assert tar.getnames() == ["bin", "etc", "tmp", "bin/p", "bin/sh"]
        assert tar.getmember("tmp").mode == 0o1777
        assert tar.getmember("bin/p").mode == 0o755


def test_archive_is_reproducible(tmp_path: Path) -> None:
    archive.write(small_image(tmp_path), tmp_path / "a.tar")
    (tmp_path / "binary").touch()
    archive.write(small_image(tmp_path), tmp_path / "b.tar")
    assert (tmp_path / "a.tar").read_bytes() == (tmp_path / "b.tar").read_bytes()


def test_host_image_tag_depends_on_its_inputs(monkeypatch: pytest.MonkeyPatch) -> None:
    before = image.tag("trixie")
    assert before.startswith("kubefort-lab/trixie:")
    assert before != image.tag("bookworm").replace("bookworm", "trixie")
    monkeypatch.setattr(image, "PACKAGES", ("one-more", *image.PACKAGES))
    assert image.tag("trixie") != before


def test_bridge_name_is_within_kernel_limit() -> None:
    assert len(network.bridge_name("10.77.255.0/24")) <= 15


def test_a_lab_takes_a_subnet_that_no_route_overlaps(monkeypatch: pytest.MonkeyPatch) -> None:
    routes = [{"dst": "default"}, {"dst": "10.77.0.0/24"}, {"dst": "10.77.1.7"}, {"dst": "192.168.0.0/16"}]
    monkeypatch.setattr(network, "_routes", lambda: routes)
    assert network.free_subnet() == "10.77.2.0/24"
    monkeypatch.setattr(network, "_routes", lambda: [{"dst": "10.0.0.0/8"}])
    with pytest.raises(LabError, match="no free subnet"):
        network.free_subnet()


def test_partitions_drop_both_ways(monkeypatch: pytest.MonkeyPatch) -> None:
    scripts: list[str] = []
    monkeypatch.setattr(network, "run", lambda *argv, stdin: scripts.append(stdin.decode()))
    network.set_partitions("my-lab", [("veth1", "veth2")])
    network.set_partitions("my-lab", [])
    assert "iifname veth1 oifname veth2 drop\niifname veth2 oifname veth1 drop" in scripts[0]
    assert scripts[1] == "table bridge kubefort_lab_my_lab\ndelete table bridge kubefort_lab_my_lab\n"


def test_command_error_reports_exit_code_output_and_timeout() -> None:
    with pytest.raises(CommandError, match="exit code 3") as failed:
        run(sys.executable, "-c", "import sys; print('why'); sys.exit(3)")
    assert failed.value.code == 3
    assert "why" in failed.value.output
    with pytest.raises(CommandError, match="in time"):
        run("sleep", "60", timeout=0.01)
    with pytest.raises(CommandError, match="exit code 127"):
        run("no-such-binary-here")


def test_wait_timeout_names_the_condition() -> None:
    with pytest.raises(LabError, match="the moon"):
        until("the moon", lambda: False, timeout=0)


def test_each_runs_on_all_hosts_before_raising() -> None:
    done: list[str] = []

    def act(host: Host) -> None:
        done.append(host.name)
        if host.name == "a":
            raise LabError("a failed")

    hosts = [ContainerHost(lab="l", name=name, suite="trixie", image="i", address="10.77.0.11") for name in "ab"]
    with pytest.raises(LabError, match="a failed"):
        each(act, hosts)
    assert sorted(done) == ["a", "b"]
