"""Build the cluster of each journey, with the commands that an operator would use.

Every cluster runs the echo pods of `checks.cluster_works`. One that is built at PREVIOUS_MINOR can be upgraded once.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab import Lab
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR, PREVIOUS_PATCH
from tests.support.cluster import checks, releases, restores, run_modes, self_upgrade, services, stack, web
from tests.support.cluster.operator import Operator
from tests.support.kubeadm import adoption


@contextmanager
def four_hosts_from_the_package(lab: Lab) -> Iterator[Operator]:
    """Follow the README: install the package, run `kfctl init`, and run `kfctl join` on each other host."""
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 1)
    operator.checks_status = True
    services.configure(operator, 10)
    operator.build()
    operator.checks_status = False  # the scenarios join hosts after they have caused faults
    checks.deploy_echo(operator)
    web.deploy(operator)
    services.publish(operator)
    yield operator


@contextmanager
def five_hosts_with_real_applications(lab: Lab) -> Iterator[Operator]:
    with stack.cluster(lab, PREVIOUS_MINOR) as operator:
        checks.deploy_echo(operator)
        yield operator


@contextmanager
def one_host_in_each_run_mode(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.checks_status = True
    run_modes.one_in_each(operator)
    operator.build_from_file()
    checks.deploy_echo(operator)
    yield operator


@contextmanager
def three_hosts_with_one_coordinator(lab: Lab) -> Iterator[Operator]:
    """Keep the coordinator on the first host, where a test can stop it at a step of its choice."""

    def list_with_kfctl(command: str) -> Any:
        return json.loads(operator.first.run("kfctl", command, "list", "-o", "json"))

    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 0)
    operator.checks_status = True
    operator.settings["store"] = "sqlite"
    operator.build_from_file()
    checks.deploy_echo(operator)
    operations = [(operation["kind"], operation["status"]) for operation in list_with_kfctl("operation")]
    assert operations == [("bootstrap", "succeeded")]
    tokens = sorted((token["role"], token["usesLeft"]) for token in list_with_kfctl("token"))
    assert tokens == [("control-plane", 1), ("worker", 1)], "only those of the join commands that init printed last"
    yield operator


@contextmanager
def four_hosts_adopted_from_kubeadm(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 1)
    adoption.build_with_kubeadm(operator)
    adoption.plan_without_a_change(operator)
    adoption.adopt_without_needless_restarts(operator)
    yield operator


@contextmanager
def one_host(lab: Lab) -> Iterator[Operator]:
    """Follow the README's path for one host. No drain could ever satisfy the budget of its one pod."""
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 1, 0, with_vip=False)
    services.configure(operator, 2)
    operator.install()
    operator.checks_status = True
    assert "nowhere to run" not in operator.init("--control-plane-workloads")
    operator.checks_status = False  # the scenarios join a host after they have caused faults
    checks.deploy_echo(operator)
    services.apply(operator, services.deployment(tolerant=False), services.budget(1), services.service())
    assert operator.get("node", operator.first.name)["spec"].get("taints") is None
    yield operator


@contextmanager
def four_hosts_on_the_last_release(lab: Lab) -> Iterator[Operator]:
    """Give the last release's state a history, and keep an export and a backup that this release has written."""
    packages = releases.last_release_packages()
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.packages = packages
    extra_args = {"enable-admission-plugins": self_upgrade.OWNERS_PLUGIN}
    operator.settings["components"] = {"kube-apiserver": {"extraArgs": extra_args}}
    services.configure(operator, 2)
    operator.build_from_file()
    checks.deploy_echo(operator)
    web.deploy(operator)
    # Without a CPU request, the pod gets no CPU for seconds on a busy machine, and its visitors time out.
    site = services.deployment()
    site["spec"]["template"]["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "500m"}}
    services.apply(operator, site, services.service())
    services.wait_for_page(operator, services.address_of(operator))

    (worker,) = operator.workers
    operator.kfctl("node", "drain", worker.name, "--yes")
    operator.kfctl("node", "uncordon", worker.name)
    operator.change({"kubelet": {"maxPods": self_upgrade.MAX_PODS}})
    operator.first.write(self_upgrade.OLD_EXPORT, operator.first.run("kfctl", "config", "view"))
    operator.kubectl("create", "secret", "generic", self_upgrade.BACKED_UP_SECRET, "--from-literal=word=kept")
    operator.first.run("kfctl", "backup", self_upgrade.OLD_BACKUP, env=restores.SECRET, timeout=300)
    self_upgrade.copy_packages(operator.first)
    yield operator


@contextmanager
def four_hosts_from_a_file(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    yield operator


@contextmanager
def four_hosts_on_an_earlier_patch(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_PATCH, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    web.deploy(operator)
    yield operator
