import subprocess
from collections.abc import Callable
from pathlib import Path

import msgspec
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort_agent.features.preflight.runtime import cgroup_driver, docker
from kubefort_agent.system import Host

Place = Callable[[str, str], Path]

WORKER = NodeSpec(1, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "enrolled")


async def test_cgroup_driver_mismatch_is_reported(host: Host, place: Place) -> None:
    place("/sys/fs/cgroup/cgroup.controllers", "cpu")
    host.path("/run/systemd/system").mkdir(parents=True)
    options = place("/etc/default/kubelet", "KUBELET_EXTRA_ARGS=--v=2 --cgroup-driver=cgroupfs\n")
    (check,) = await cgroup_driver(host, WORKER)
    assert (check.name, check.severity) == ("CgroupDriver", "error")
    command = check.hint.replace("/etc/default/kubelet", str(options))
    subprocess.run(command, shell=True, check=True, env={"PATH": "/usr/bin:/bin"})
    assert await cgroup_driver(host, WORKER) == []


async def test_docker_is_required_only_for_docker_run_mode(host: Host) -> None:
    components = {"etcd": ComponentSettings(run_mode="docker")}
    master = msgspec.structs.replace(WORKER, node=Node("n1", "192.0.2.1", "control-plane"))
    spec = msgspec.structs.replace(master, cluster=Cluster("v1.36.2", components=components))
    (check,) = await docker(host, spec)
    assert (check.name, check.severity, "etcd" in check.message) == ("Docker", "error", True)
    assert await docker(host, master) == []
    await host.systemd.start("docker.service")
    assert await docker(host, spec) == []
