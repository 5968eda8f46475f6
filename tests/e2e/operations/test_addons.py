"""Add-ons on a real cluster: a pod network at bootstrap, and a chart that is applied while the coordinator dies."""

import json
from typing import Any

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.support.cluster import checks
from tests.support.cluster.operator import BUNDLE, Operator

pytestmark = pytest.mark.timeout(900)

FILE = "/root/addons/cluster.yaml"
PASSWORD = "s3cr3t-of-the-chart"
ANYWHERE = {"tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0}


def pod(name: str, script: str, container: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    main = {"name": name, "image": bundle.TEST_IMAGE, "imagePullPolicy": "Never", "command": ["/bin/sh", "-c", script]}
    containers = [main | (container or {})]
    return {"metadata": {"labels": {"app": name}}, "spec": {**ANYWHERE, "containers": containers, **spec}}


def workload(kind: str, name: str, template: dict[str, Any]) -> str:
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    return json.dumps({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


def hook(seconds: int) -> str:
    """Return a Job that keeps helm busy before an installation, an upgrade and a removal."""
    metadata = {"name": "hook", "annotations": {"helm.sh/hook": "pre-install,pre-upgrade,pre-delete"}}
    spec = {"template": pod("hook", f"sleep {seconds}", restartPolicy="Never")}
    return json.dumps({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})


def network_plugin() -> str:
    """Return a DaemonSet that configures the bridge plugin, as a real network plugin would."""
    ipam = {"type": "host-local", "subnet": "${KUBEFORT_POD_SUBNET}", "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": ipam}
    config = json.dumps({"cniVersion": "0.4.0", "name": "test", "plugins": [bridge]})
    script = f"echo '{config}' > /cni/new && mv /cni/new /cni/10-test.conflist && exec sleep 100000"
    volume = {"name": "cni", "hostPath": {"path": "/etc/cni/net.d", "type": "DirectoryOrCreate"}}
    mount = {"volumeMounts": [{"name": "cni", "mountPath": "/cni"}]}
    return workload("DaemonSet", "plugin", pod("plugin", script, mount, hostNetwork=True, volumes=[volume]))


def write(operator: Operator, *addons: dict[str, Any]) -> None:
    network = {"name": "network", "namespace": "kube-system", "manifests": ["network.json"]}
    file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "podNetwork": "manifest", "addons": [network, *addons]}
    operator.first.write(FILE, json.dumps(file))


def web(page: str) -> dict[str, Any]:
    values = {"page": page, "password": PASSWORD}
    return {"name": "web", "namespace": "web", "chart": {"path": "web"}, "values": values, "timeoutSeconds": 120}


def statuses(operator: Operator) -> list[str]:
    found = operator.get("secrets", "-n", "web", "-l", "owner=helm")["items"]
    return [each["metadata"]["labels"]["status"] for each in found]


def apply_and_kill(operator: Operator, status: str) -> None:
    """Start `apply`, and kill the coordinator while the release has this status. The operation must end by itself."""
    with operator.first.popen("kfctl", "apply", "-f", FILE, "--yes") as command:
        operator.retry(f"the release is {status}", lambda: status in statuses(operator), 90)
        assert PASSWORD not in operator.first.run("ps", "axeww")
        operator.first.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "kubefort-coordinator")
        command.terminate()

    def ended() -> bool:
        code, output = operator.first.run_coded("kfctl", "operation", "list", "-o", "json", check=False)
        return code == 0 and all(each["status"] != "running" for each in json.loads(output))

    operator.retry("the operation ends", ended, 150)
    print(operator.kfctl("status"))
    operator.kfctl("plan", "-f", FILE)  # exits with 3 if anything is left to do
    checks.view_changes_nothing(operator)


def page(operator: Operator) -> str:
    return operator.kubectl("exec", "-n", "web", "deployment/web", "--", "wget", "-qO-", "127.0.0.1:8081").strip()


def test_a_chart_is_installed_changed_and_removed_while_the_coordinator_is_killed(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0)
    operator.install()
    host = operator.first
    host.put(bundle.ensure(artifacts.CURRENT), BUNDLE)
    host.run("mkdir", "-p", "/root/addons/web/templates")
    serve = "mkdir -p /tmp/www && echo {{ .Values.page }} > /tmp/www/index.html && exec httpd -f -p 8081 -h /tmp/www"
    probe = {"readinessProbe": {"httpGet": {"path": "/", "port": 8081}, "periodSeconds": 1}}
    host.write("/root/addons/network.json", network_plugin())
    host.write("/root/addons/web/Chart.yaml", "{apiVersion: v2, name: web, version: 1.0.0}")
    host.write("/root/addons/web/templates/web.yaml", workload("Deployment", "web", pod("web", serve, probe)))
    host.write("/root/addons/web/templates/hook.yaml", hook(4))

    write(operator, {"name": "broken", "chart": {"repository": "https://127.0.0.1:1", "name": "x", "version": "1.0.0"}})
    init = ("kfctl", "init", "--bundle", BUNDLE, "--config", FILE, "--yes")
    code, output = host.run_coded(*init, check=False, timeout=300)
    print(output)
    assert (code, "broken" in output) == (1, True)
    write(operator)
    print(host.run(*init, timeout=200))

    write(operator, web("one"))
    apply_and_kill(operator, "pending-install")
    assert (statuses(operator), page(operator)) == (["deployed"], "one")

    write(operator, web("two"))
    apply_and_kill(operator, "pending-upgrade")
    assert (statuses(operator), page(operator)) == (["superseded", "deployed"], "two")

    operator.kubectl("delete", "-n", "web", "deployment/web")
    assert host.run_coded("kfctl", "status", check=False)[0] == 1
    operator.retry("the add-on is repaired", lambda: host.run_coded("kfctl", "status", check=False)[0] == 0, 120)
    assert (statuses(operator), page(operator)) == (["superseded", "deployed"], "two")  # helm has not run

    write(operator)
    plan = json.loads(operator.kfctl("apply", "-f", FILE, "--dry-run", "-o", "json"))["differences"]
    assert plan[1:] == ["addons.web: run the pre-delete hook Job hook", "addons.web: delete Deployment web/web"]
    apply_and_kill(operator, "uninstalling")
    assert (statuses(operator), operator.get("deployments", "-n", "web")["items"]) == ([], [])
    seen = operator.kfctl("audit") + operator.kfctl("status", "-o", "json") + host.run("journalctl", "--no-pager")
    assert PASSWORD not in seen
    assert host.run_coded("grep", "-r", PASSWORD, "/var/lib/kubefort/coordinator/secrets", check=False)[0] == 1
    print(host.run("sh", "-c", "grep -E 'VmRSS|VmHWM' /proc/$(systemctl show -P MainPID kubefort-coordinator)/status"))
