"""Create a cluster, and add and remove hosts."""

from tests.support.cluster import services
from tests.support.cluster.operator import ADMIN, Operator


def the_cluster_is_as_the_readme_says(operator: Operator) -> None:
    """Check the roles, the Service address, kubeadm's view of the certificates, and a user's kubeconfig."""
    first_host = operator.first
    labelled = operator.get("nodes", "--selector=node-role.kubernetes.io/control-plane")["items"]
    assert {node["metadata"]["name"] for node in labelled} == {host.name for host in operator.control_planes}
    status = first_host.run("kfctl", "status")
    assert all(host.name in status for host in operator.hosts), status

    address = services.address_of(operator)
    assert address in {services.pool_address(operator, index) for index in range(10)}
    operator.retry("kfctl vip status lists it", lambda: address in first_host.run("kfctl", "vip", "status"), 20)

    output = first_host.run("kubeadm", "certs", "check-expiration", f"--kubeconfig={ADMIN}")
    for certificate in ("apiserver", "etcd-server", "front-proxy-client", "controller-manager.conf"):
        assert certificate in output
    assert "MISSING" not in output.upper()

    first_host.run("kfctl", "kubeconfig", "--user=alice", "--group=developers", "--output-file=/root/alice.conf")
    assert "developers" in first_host.run("kubectl", "--kubeconfig=/root/alice.conf", "auth", "whoami")


def a_second_run_changes_nothing(operator: Operator) -> None:
    worker = operator.workers[0]

    def node_uid() -> str:
        return str(operator.get("node", worker.name)["metadata"]["uid"])

    def process_ids() -> list[str]:
        return [host.run("pgrep", "-x", "kubelet|etcd|kube-apiserver") for host in (operator.first, worker)]

    process_ids_before = process_ids()
    node_uid_before = node_uid()
    join_command = operator.token()
    worker.run(*join_command, timeout=120)
    operator.first.run(*operator.init_command(), timeout=120)
    assert process_ids() == process_ids_before
    assert node_uid() == node_uid_before


def a_worker_leaves_and_joins_again(operator: Operator) -> None:
    worker = operator.workers[-1]
    operator.kfctl("node", "remove", worker.name, "--no-drain", "--yes", timeout=300)
    assert worker.name not in {node["metadata"]["name"] for node in operator.get("nodes")["items"]}
    for path in ("/etc/kubernetes", "/var/lib/kubelet", "/etc/cni/net.d/10-kubefort.conflist"):
        assert not worker.exists(path), path
    assert "cni0" not in worker.run("ip", "link")
    operator.join(worker)


def a_removed_worker_keeps_no_credentials(operator: Operator) -> None:
    """The worker has joined with kubeadm, and its directories were not Kubefort's."""
    worker = operator.workers.pop()
    assert worker.exists("/etc/kubernetes/kubelet.conf")
    operator.kfctl("node", "remove", worker.name, "--no-drain", "--yes")
    assert worker.run("find", "/etc", "-path", "/etc/kubernetes*", "-name", "kubelet.conf") == ""
