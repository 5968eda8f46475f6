"""Compute a component's memory use from a process list, and pick random run modes."""

import random

import pytest

from tests.support.cluster.run_modes import COMPONENTS, MODES, family, mixture

LISTING = """\
      1       0 10000 /sbin/init
    100       1 70000 /usr/bin/containerd
    200       1 12000 /usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id aa
    201     200   500 /pause
    202     200 60000 etcd --name=cp1 --data-dir=/var/lib/etcd
    300       1 50000 /opt/kubefort/bin/v1.36.2/kube-scheduler --leader-elect=true
    400       1 12000 /usr/bin/containerd-shim-runc-v2 -namespace moby -id bb
    401     400 90000 kube-controller-manager --kubeconfig=/etc/kubernetes/etcd
    500       1 80000 /usr/sbin/dockerd -H fd://
"""


@pytest.mark.parametrize(
    ("binary", "megabytes"),
    [
        ("etcd", 72.5),
        ("kube-scheduler", 50.0),
        ("kube-controller-manager", 102.0),
        ("dockerd", 80.0),
        ("kube-apiserver", 0.0),
    ],
)
def test_memory_includes_container_shim_and_pause(binary: str, megabytes: float) -> None:
    assert family(LISTING, binary) == megabytes


def test_mixture_assigns_each_component_once_and_is_reproducible() -> None:
    mixed = mixture(random.Random(7))
    assert sorted(name for names in mixed.values() for name in names) == sorted(COMPONENTS)
    assert set(mixed) <= set(MODES)
    assert mixture(random.Random(7)) == mixed
