"""A cluster that kubeadm built, with the virtual IP still held by its owner's keepalived."""

from tests.support.cluster import dead_host, services
from tests.support.cluster.operator import Operator


def applications_survive_the_first_host(operator: Operator) -> None:
    dead_host.deploy(operator)
    assert dead_host.cut(operator, operator.first).gap_s < 40, "Kubernetes alone takes longer"
    dead_host.restore(operator, operator.first)
    operator.kubectl("delete", "deployment,service", services.NAME)
