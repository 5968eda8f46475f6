"""SELinux labels, with the real matchpathcon and real extended attributes. tests/e2e/vm loads a policy."""

import os
import shutil
from pathlib import Path

import msgspec
import pytest
from kubefort.system import files, paths
from kubefort_agent import desired
from kubefort_agent.core.components import component
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.label import VOLUME_LABEL, Label, LabelledDirectory, VolumeDirectory
from kubefort_agent.core.runmodes import static_pod
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import make_context

CONTEXTS = """\
/usr/bin(/.*)?        system_u:object_r:bin_t:s0
/usr/bin/kubelet  --  system_u:object_r:kubelet_exec_t:s0
"""
VAR_LIB = b"system_u:object_r:var_lib_t:s0\0"
VOLUMES = VolumeDirectory(Path("/var/lib/local-path"))
KUBELET = b"system_u:object_r:kubelet_exec_t:s0\0"


async def test_binary_gets_the_label_of_its_usual_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = shutil.which("matchpathcon")
    assert real, "matchpathcon is not installed: run `make apt-test`"
    (tmp_path / "contexts").write_text(CONTEXTS)
    files.write(tmp_path / "matchpathcon", f'#!/bin/sh\nexec {real} -N -f {tmp_path}/contexts "$@"\n', 0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    host, label = Host(root=tmp_path), Label(Path("/opt/kubelet"), Path("/usr/bin/kubelet"))
    files.write(host.path(label.path), "")
    for _ in ("installed", "relabelled"):
        os.setxattr(host.path(label.path), files.SELINUX, b"system_u:object_r:usr_t:s0\0")
        assert await label.diff(host)
        await label.apply(host)
        assert await label.diff(host) == ()
        assert files.selinux_label(host.path(label.path)) == KUBELET


async def test_directory_keeps_a_type_that_its_owner_has_set(tmp_path: Path) -> None:
    host, label = Host(root=tmp_path), Label(paths.KUBELET, paths.KUBELET)
    for name in (paths.KUBELET, Path("/etc/selinux/targeted/contexts")):
        host.path(name).mkdir(parents=True)
    files.write(tmp_path / "etc/selinux/targeted/contexts/customizable_types", "sandbox_file_t\ncontainer_file_t\n")
    os.setxattr(host.path(label.path), files.SELINUX, b"system_u:object_r:container_file_t:s0\0")
    assert await label.diff(host) == ()


def test_replaced_file_keeps_its_label(tmp_path: Path) -> None:
    files.write(tmp_path / "file", "old")
    os.setxattr(tmp_path / "file", files.SELINUX, KUBELET)
    files.write(tmp_path / "file", "new")
    assert files.selinux_label(tmp_path / "file") == KUBELET


@pytest.mark.parametrize("selinux", [True, False])
def test_labels_and_pod_type_are_set_only_with_selinux(selinux: bool) -> None:
    context = make_context(facts=HostFacts(containerd_version="1.7.24", selinux=selinux))
    resources = desired.resources(context.spec, context.facts)
    kubelet = next(each for each in resources if isinstance(each, Binary) and each.artifact.name == "kubelet")
    assert (resources[resources.index(kubelet) + 1] == Label(kubelet.path, Path("/usr/bin/kubelet"))) == selinux
    assert (VOLUMES in resources) == selinux
    assert ("spc_t" in str(static_pod.manifest(component("etcd", context), context))) == selinux


async def test_directories_get_their_label_before_their_files_and_keep_their_mode(tmp_path: Path) -> None:
    context = make_context(facts=HostFacts(containerd_version="1.7.24", selinux=True))
    resources = desired.resources(context.spec, context.facts)
    assert len({each.key for each in resources}) == len(resources)
    for directory in (paths.KUBELET, paths.KUBERNETES, Path("/etc/cni")):
        first = next(n for n, each in enumerate(resources) if any(directory in path.parents for path in each.watched))
        assert resources.index(Label(directory, directory)) < first
    assert desired.resources(msgspec.structs.replace(context.spec, stage="enrolled"), context.facts) == ()
    host, own = Host(root=tmp_path), LabelledDirectory(paths.KUBELET)
    assert await own.diff(host)
    host.path(own.path).mkdir(0o700, parents=True)
    assert await own.diff(host) == ()


async def test_the_volumes_directory_gets_its_label_again_and_no_volume_is_touched(tmp_path: Path) -> None:
    host = Host(root=tmp_path)
    directory = host.path(VOLUMES.path)
    assert await VOLUMES.diff(host)
    await VOLUMES.apply(host)
    assert await VOLUMES.diff(host) == ()
    data = directory / "volume/data"
    files.write(data, "")
    pods_label = b"system_u:object_r:container_file_t:s0:c1,c2\0"
    for path in (data.parent, data):
        os.setxattr(path, files.SELINUX, pods_label)
    os.setxattr(directory, files.SELINUX, VAR_LIB)
    assert await VOLUMES.diff(host)
    await VOLUMES.apply(host)
    assert await VOLUMES.diff(host) == ()
    assert files.selinux_label(directory) == VOLUME_LABEL.encode() + b"\0"
    assert files.selinux_label(data.parent) == files.selinux_label(data) == pods_label


async def test_the_target_of_a_linked_volumes_directory_keeps_its_label(tmp_path: Path) -> None:
    host = Host(root=tmp_path)
    target = tmp_path / "elsewhere"
    target.mkdir()
    os.setxattr(target, files.SELINUX, VAR_LIB)
    host.path(VOLUMES.path).parent.mkdir(parents=True, exist_ok=True)
    host.path(VOLUMES.path).symlink_to(target)
    assert await VOLUMES.diff(host) == ()
    await VOLUMES.apply(host)
    assert files.selinux_label(target) == VAR_LIB


async def test_volumes_keep_a_type_that_the_hosts_owner_has_chosen(tmp_path: Path) -> None:
    host = Host(root=tmp_path)
    host.path(VOLUMES.path).mkdir(parents=True)
    os.setxattr(host.path(VOLUMES.path), files.SELINUX, b"system_u:object_r:nfs_t:s0\0")
    assert await VOLUMES.diff(host) == ()
