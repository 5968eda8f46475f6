"""Kubefort's files say that they are managed, and that comment restarts nothing."""

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import HostFile
from kubefort_agent import desired
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.headers import Headers, paths_with_header
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.lines import add_line
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host, header
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.runtimes.containerd_config import BUNDLED_UNIT, has_bundled_unit

from tests.support.agent.specs import make_cluster, make_spec

Place = Callable[[str, str], Path]

CONFIG = Path("/etc/a.yaml")
CURRENT = make_spec(defaults_version=defaults.CURRENT)
RESOURCES = (
    File(CONFIG, b"a: 1\n", unit="a.service"),
    Unit("a.service", "[Service]\n", read_at_start=(CONFIG,)),
    StaticPod("a", b"stamp: " + StaticPod.STAMP.encode(), read_at_start=(CONFIG,)),
    LiveFile(Path("/etc/a.cfg"), b"global\n", "no-such-process", signal.SIGHUP),
    OperatorFile(Path("/etc/a.toml"), ("a = 1\n",), is_generated=True),
)


def resources_of(spec: NodeSpec) -> tuple[Resource, ...]:
    return desired.resources(spec, HostFacts(containerd_version="1.7.24"))


async def differences(host: Host) -> list[str]:
    return [line for resource in RESOURCES for line in await resource.diff(host)]


@pytest.mark.parametrize("version", [defaults.FIRST, defaults.CURRENT])
async def test_files_get_a_header_unless_the_last_release_may_read_them(host: Host, version: int) -> None:
    host.stored_spec = lambda: make_spec(defaults_version=version)
    for resource in RESOURCES:
        await resource.apply(host)
    has_header = [host.path(path).read_bytes().startswith(header.of(path)) for path in paths_with_header(RESOURCES)]
    assert has_header == [version == defaults.CURRENT] * len(RESOURCES)
    assert await differences(host) == []


async def test_adding_headers_leaves_every_resource_in_sync(host: Host) -> None:
    for resource in RESOURCES:
        await resource.apply(host)
    headers = Headers(paths_with_header(RESOURCES))

    def modes_and_times() -> list[tuple[int, int]]:
        statuses = [host.path(path).stat() for path in headers.paths]
        return [(status.st_mode, status.st_mtime_ns) for status in statuses]

    before = modes_and_times()
    assert len(await headers.diff(host)) == len(RESOURCES)
    await headers.apply(host)
    await headers.apply(host)
    assert (await headers.diff(host), await differences(host), modes_and_times()) == ((), [], before)
    assert host.path(CONFIG).read_bytes() == header.of(CONFIG) + b"a: 1\n"


async def test_an_edit_below_the_header_is_drift(host: Host, place: Place) -> None:
    place(str(CONFIG), header.of(CONFIG).decode() + "a: 2\n").chmod(0o644)
    assert await RESOURCES[0].diff(host) == (f"{CONFIG}: -a: 2", f"{CONFIG}: +a: 1")


async def test_a_manifest_that_adoption_has_kept_stays_kept(host: Host, place: Place) -> None:
    pod = StaticPod("kube-scheduler", b"a: 1\nb: 2\n", adopts=True)
    file = place(str(pod.path), "b: 2\na: 1\n")
    await pod.apply(host)
    await Headers((pod.path,)).apply(host)
    assert (await pod.diff(host), file.read_bytes()) == ((), header.of(pod.path) + b"b: 2\na: 1\n")


async def test_the_users_own_file_is_written_as_it_is(host: Host) -> None:
    host.stored_spec = lambda: CURRENT
    for text in ("a: 1\n", header.of(CONFIG).decode()):
        file = OperatorFile(CONFIG, (text,))
        await file.apply(host)
        assert (host.path(CONFIG).read_text(), await file.diff(host)) == (text, ())


async def test_a_mask_and_the_flags_that_kubeadm_parses_get_no_header(host: Host) -> None:
    host.stored_spec = lambda: CURRENT
    plain = (
        File(Path("/etc/systemd/system/kubelet.service.d/10-kubeadm.conf"), b""),
        File(Path("/var/lib/kubelet/kubeadm-flags.env"), b'KUBELET_KUBEADM_ARGS=""\n'),
        File(Path("/etc/a.json"), b"{}"),
    )
    for file in plain:
        await file.apply(host)
    await Headers(paths_with_header(plain)).apply(host)
    assert [host.path(file.path).read_bytes() for file in plain] == [file.content for file in plain]


def test_a_shared_file_keeps_one_header_at_its_top(host: Host) -> None:
    host.stored_spec = lambda: CURRENT
    path = Path("/etc/a.conf")
    add_line(host, path, "b", first_word="b")
    add_line(host, path, "a", first_word="a")
    assert host.path(path).read_bytes() == header.of(path) + b"# Written by kubefort-agent.\na\nb\n"


def test_the_bundles_unit_is_recognized_below_its_header(host: Host, place: Place) -> None:
    path = Path("/etc/systemd/system/containerd.service")
    place(str(path), header.of(path).decode() + BUNDLED_UNIT)
    assert has_bundled_unit(host.root)


def test_a_host_gets_headers_for_its_generated_files_with_the_newest_defaults() -> None:
    cluster = make_cluster(files=(HostFile("/etc/own.yaml", content="a: 1"),))
    assert not any(isinstance(resource, Headers) for resource in resources_of(make_spec(cluster)))
    headers = resources_of(make_spec(cluster, defaults_version=defaults.CURRENT))[-1]
    assert isinstance(headers, Headers)
    names = {path.name for path in headers.paths}
    assert {"etcd.yaml", "config.yaml", "kubelet.service", "kubelet.conf", "admin.conf", "resolv.conf"} <= names
    assert "own.yaml" not in names
