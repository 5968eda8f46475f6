"""The agent restarts a kubelet that never tried to start a replaced static pod, and no other kubelet."""

import os
import time
from unittest.mock import AsyncMock

import pytest
from kubefort.system import files
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system import Host

from tests.support.agent.processes import process

POD = StaticPod("etcd", b"kind: Pod\n", data="--data-dir=/var/lib/etcd")


def arrange(host: Host, manifest: int = 70, kubelet: int = 500, directory: int = 900, log: int = 67) -> None:
    """Give each thing an age in seconds. By default, the previous pod exited just after its manifest was replaced."""
    file = host.path("/var/log/pods/kube-system_etcd-cp1_59ed/etcd/1.log")
    files.write(file, "")
    files.write(host.path(POD.path), POD.manifest, 0o600)
    for path, age in ((host.path(POD.path), manifest), (file, log), (file.parents[1], directory)):
        os.utime(path, (time.time() - age,) * 2)
    files.write(host.path("/proc/uptime"), "10000 0\n")
    process(host.root, 7, "/usr/bin/kubelet", started=10000 - kubelet)


async def test_kubelet_is_restarted_once(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    arrange(host)
    restart = AsyncMock(side_effect=lambda _: process(host.root, 7, "/usr/bin/kubelet", started=10000))
    monkeypatch.setattr(type(host.systemd), "restart", restart)
    assert await POD.diff(host)
    await POD.apply(host)
    restart.assert_awaited_once_with("kubelet.service")
    assert not await POD.diff(host)


@pytest.mark.parametrize(
    "ages",
    [{"manifest": 10}, {"kubelet": 30}, {"directory": 68}, {"log": 2}],
    ids=["kubelet may be slow", "kubelet is newer", "the new pod crashes", "a restored pod crashes"],
)
async def test_other_stopped_pod_restarts_nothing(host: Host, ages: dict[str, int]) -> None:
    arrange(host, **ages)
    assert not await POD.diff(host)


async def test_running_pod_restarts_nothing(host: Host) -> None:
    arrange(host)
    process(host.root, 8, "etcd", POD.data)
    assert not await POD.diff(host)


async def test_pod_without_logs_restarts_nothing(host: Host) -> None:
    arrange(host)
    host.path("/var/log/pods").rename(host.path("/var/log/elsewhere"))
    assert not await POD.diff(host)


async def test_pod_that_waits_for_its_image_restarts_nothing(host: Host) -> None:
    arrange(host)
    host.path("/var/log/pods/kube-system_etcd-cp1_22db").mkdir()
    assert not await POD.diff(host)


async def test_running_nginx_is_found_by_its_title(host: Host) -> None:
    arrange(host)
    pod, logs = StaticPod("nginx", POD.manifest), host.path("/var/log/pods")
    host.path(POD.path).rename(host.path(pod.path))
    (logs / "kube-system_etcd-cp1_59ed").rename(logs / "kube-system_nginx-cp1_59ed")
    assert await pod.diff(host)
    process(host.root, 8, "nginx: master process nginx -c /etc/nginx/nginx.conf")
    assert not await pod.diff(host)
