"""`make demo` and `make demo-down`: build a highly available cluster on this machine and test its failover."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout

from tests.lab import Lab, bundle, proxy
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster import blackout, checks, dead_host, services
from tests.support.cluster.operator import Operator
from tests.support.cluster.steps import Steps

LAB = "demo"
VERSION = CURRENT


class Shown(Steps):
    """Print one line for each step to stdout, when it ends. A terminal also shows the step that is running."""

    def __init__(self) -> None:
        super().__init__()
        self._output = sys.stdout

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        if self._output.isatty():
            print(f"{title} ...", end="\r", file=self._output, flush=True)
        with super().step(title):
            yield

    def figure(self, what: str, value: str) -> None:
        print(f"{what:<65} {value:>10}", file=self._output, flush=True)


def _five_hosts(steps: Steps) -> Operator:
    """Build a highly available cluster with a Service, and cut the power of its first host."""
    with steps.step("start 5 hosts"):
        operator = Operator.with_hosts(Lab(LAB), "trixie", VERSION, 3, 2)
    operator.steps = steps
    services.configure(operator, 20)
    operator.build()
    _check(operator)
    dead_host.survive_first(operator)
    return operator


def _one_host(steps: Steps) -> Operator:
    """Build a cluster of one host with a Service. Like the one in the README, it has no virtual IP."""
    with steps.step("start 1 host"):
        operator = Operator.with_hosts(Lab(LAB), "trixie", VERSION, 1, 0, with_vip=False)
    operator.steps = steps
    services.configure(operator, 20)
    operator.install()
    operator.init("--control-plane-workloads")
    _check(operator)
    with steps.step("start a Service"):
        services.publish(operator)
    return operator


def _check(operator: Operator) -> None:
    with operator.steps.step("start pods and check the cluster"):
        checks.deploy_echo(operator)
        checks.cluster_works(operator)
        checks.nothing_to_change(operator)


def up(hosts: int) -> None:
    """Build a cluster of 5 hosts or 1, publish a Service, cut the power of all hosts, and leave the cluster up."""
    steps = Shown()
    with redirect_stdout(sys.stderr):
        with steps.step(f"download Kubernetes {VERSION} and build its images"):
            Lab(LAB).down()
            bundle.ensure(VERSION)
        operator = _one_host(steps) if hosts == 1 else _five_hosts(steps)
        blackout.survive(operator)
        address = services.address_of(operator)
        services.wait_for_page(operator, address)
    shape = "one host" if hosts == 1 else "3 control-plane hosts and 2 workers"
    endpoint = operator.vip or operator.first.address
    print(
        f"\nThe cluster is running: Kubernetes {VERSION} on {shape}.\n"
        f"The API server is at https://{endpoint}:6443.\n\n"
        "To explore it, open a shell on the first host:\n"
        f"  make lab-ssh LAB={LAB} HOST=cp1\n"
        "  kfctl status\n"
        "  kubectl get pods -A\n\n"
        "To delete it:\n"
        "  make demo-down\n\n"
        f"The Service {services.NAME} has its own address. The page at http://{address}/ says:\n"
        f"  {services.fetch(address, timeout=30)}"
    )


def main() -> int:
    """Return the exit code: 0 on success, 1 on failure, 2 for a usage error."""
    if sys.argv[1:] == ["down"]:
        Lab(LAB).down()
        return 0
    if sys.argv[1:] not in (["up", "5"], ["up", "1"]):
        print("usage: python -m tests.tools.demo up 5 | up 1 | down", file=sys.stderr)
        return 2
    proxy.hide()
    try:
        up(int(sys.argv[2]))
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
