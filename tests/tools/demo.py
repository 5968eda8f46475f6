"""`make demo` and `make demo-down`: build a highly available cluster on this machine and test its failover."""

from __future__ import annotations

import sys

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import blackout, checks, services, vip_failover
from tests.support.cluster.operator import Operator

LAB = "demo"
VERSION = CURRENT


def up() -> None:
    """Build a five-host cluster, cut the power of one host and then of all, publish a Service, and leave it up."""
    Lab(LAB).down()
    operator = Operator.with_hosts(Lab(LAB), "trixie", VERSION, 3, 2)
    services.configure(operator, 20)
    try:
        operator.build()
        checks.deploy_echo(operator)
        with operator.steps.step("check the cluster"):
            checks.cluster_works(operator)
            checks.nothing_to_change(operator)
        vip_failover.survive(operator)
        blackout.survive(operator)
        with operator.steps.step("create a Service of type LoadBalancer, until its address answers"):
            address = services.publish(operator)
    finally:
        print(f"\n{operator.steps.table()}\n")
    print(
        f"The cluster is running: Kubernetes {VERSION} on 3 control-plane hosts and 2 workers.\n"
        f"The API server is at https://{operator.vip}:6443.\n\n"
        "To explore it, open a shell on the first host:\n"
        f"  make lab-ssh LAB={LAB} HOST=cp1\n"
        "  kfctl status\n"
        "  kubectl get pods -A\n\n"
        "To delete it:\n"
        "  make demo-down\n\n"
        f"The Service {services.NAME} has its own address. The page at http://{address}/ says:\n"
        f"  {services.fetch(address)}"
    )


def main() -> int:
    """Return the exit code: 0 on success, 1 on failure, 2 for a usage error."""
    if sys.argv[1:] == ["down"]:
        Lab(LAB).down()
        return 0
    if sys.argv[1:] != ["up"]:
        print("usage: python -m tests.tools.demo up|down", file=sys.stderr)
        return 2
    try:
        up()
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
