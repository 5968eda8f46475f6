"""Create a cluster as a new user does: on bare hosts that have internet access, and without a bundle."""

from pathlib import Path

from kubefort.model.versions import DEFAULT

from tests.lab import Lab, LabError, network
from tests.support.cluster import checks
from tests.support.cluster.bare_host import PURGE
from tests.support.cluster.operator import Operator

BUSYBOX = "registry.k8s.io/e2e-test-images/busybox:1.36.1-1"


def hosts(lab: Lab) -> Operator:
    """Start a control-plane host and two workers that have only the package, and this machine's DNS servers."""
    resolvers = next(filter(Path.exists, (Path("/run/systemd/resolve/resolv.conf"), Path("/etc/resolv.conf"))))
    first, *workers = lab.create_all(dict.fromkeys(("cp1", "w1", "w2"), "trixie"))
    operator = Operator(lab, "trixie", DEFAULT, [first], workers, f"{first.address.rpartition('.')[0]}.250")
    network.set_isolated(lab.name, isolated=False)
    for host in operator.hosts:
        host.run("sh", "-ec", PURGE, timeout=120)
        host.write("/etc/resolv.conf", resolvers.read_text())
    code, output = first.run_coded(
        "curl", "-fsSL", "--max-time", "30", "https://dl.k8s.io/release/stable.txt", check=False
    )
    if code:
        raise LabError(
            f"{first.name} does not reach dl.k8s.io: {output.strip()}\nLab hosts use no proxy, and the DNS servers in "
            f"{resolvers}. Any other lab on this machine blocks their traffic: run `make demo-down lab-down`."
        )
    operator.install()
    return operator


def create(operator: Operator, *arguments: str) -> None:
    """Run `kfctl init` with these arguments, join the workers, and check that pods start and reach each other."""
    operator.kfctl("init", f"--vip={operator.vip}", *arguments, timeout=1500)
    for host in operator.workers:
        operator.join(host)
    checks.nodes_ready(operator, 600)
    (operator.version,) = checks.kubelets(operator)  # the newest patch
    assert operator.version.startswith(f"{DEFAULT}.")
    operator.kubectl("apply", "-f", "-", stdin=checks.echo_manifest(BUSYBOX).replace(b'"Never"', b'"IfNotPresent"'))
    checks.pod_network_works(operator)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 300)
