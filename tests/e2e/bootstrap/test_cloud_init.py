"""Unattended joins with the real cloud-init on a container host. The tests run in order."""

import pytest

from tests.lab import Host, Lab, artifacts, debian, vm_image
from tests.support.cluster import unattended
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 1, with_vip=False)
    host = operator.workers[0]
    host.put(debian.with_dependencies(host.suite, ("cloud-init",), host.read("/var/lib/dpkg/status")), "/root/debs")
    with host.popen("sh", "-c", "DEBIAN_FRONTEND=noninteractive dpkg --force-unsafe-io -i /root/debs/*.deb") as dpkg:
        operator.install_on(operator.first)
        unattended.serve_packages(operator)
        operator.init()
        output = dpkg.communicate()[0]
        assert dpkg.returncode == 0, output
    host.write(f"/{vm_image.CLOUD_CONFIG_FILE}", vm_image.CLOUD_CONFIG)
    return operator


def boot_with(host: Host, data: str) -> None:
    for name, content in unattended.seed(data, host.name).items():
        host.write(f"/var/lib/cloud/seed/nocloud/{name}", content, 0o600)
    host.stop()
    host.start()


def test_refused_token_fails_at_once_and_cloud_init_reports_it(operator: Operator) -> None:
    host, data = operator.workers[0], unattended.user_data(operator)
    operator.kfctl("token", "delete", unattended.token_of(data))
    boot_with(host, data)
    host.wait_boot(200)
    result = unattended.status(host, "--wait")
    assert result["status"] == "error"
    assert "kubefort-join" in str(result["errors"])
    assert "kubefort: error" in host.read(unattended.OUTPUT)
    unattended.check_no_token(host, unattended.token_of(data))
    host.run("dpkg", "--purge", "kubefort")


def test_host_waits_for_the_coordinator_through_power_cuts_and_joins_once(operator: Operator) -> None:
    host = operator.workers[0]
    data = unattended.user_data(operator, "--uses=3", "--label=pool=batch", "--hostname-prefix=batch")
    token = unattended.token_of(data)
    operator.first.run("systemctl", "stop", unattended.COORDINATOR)
    boot_with(host, data)
    unpacking = "timeout 100 sh -c 'until pgrep -x dpkg-deb && test -d /usr/lib/kubefort; do sleep 0.05; done'; sync"
    operator.retry("the host is up", lambda: host.run("true") == "", 60)
    host.run("sh", "-ec", unpacking, timeout=120)
    host.cut_power()
    host.start()
    unattended.wait_until_waiting(operator, host, token)
    host.cut_power()
    host.start()
    unattended.wait_until_waiting(operator, host, token)
    operator.first.run("systemctl", "start", unattended.COORDINATOR)
    name = host.run("hostname").strip()
    assert name.startswith("batch-")
    unattended.check_joined(operator, host, name, token)
    unattended.check_second_boot(operator, host, token)
