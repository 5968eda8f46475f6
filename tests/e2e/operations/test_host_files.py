"""`files`, `registries` and `proxy` on a real cluster, with a real registry that only the proxy can reach."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.lab.shell import run
from tests.support.cluster import checks, leftovers
from tests.support.cluster.operator import CLUSTER_FILE, Operator
from tests.support.servers.proxy import tunnelling
from tests.support.servers.registry import docker_registry

pytestmark = pytest.mark.timeout(900)
PASSWORD = "EXAMPLE p@ssword"
HTPASSWD = "puller:$2b$04$/4V/1iLv2JP08UXfYJcsiuxc49J1nFf.Xy0Yw8ruzKtkHMJ9VeFd6"
LOGIN = {"username": "puller", "passwordFile": "password"}
POLICY = "/etc/kubernetes/audit-policy.yaml"
LOGS = "/var/log/kubernetes"


def policy(resource: str) -> str:
    rules = [{"level": "Metadata", "resources": [{"resources": [resource]}]}]
    return json.dumps({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules})


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", artifacts.CURRENT, 1, 0)
    operator.install()
    return operator


@pytest.fixture
def proxy(operator: Operator, tmp_path: Path) -> Iterator[tuple[str, list[str]]]:
    """Serve private.example and mirror.example through a proxy, and put their CA on the host."""
    tls = {"certificate": str(tmp_path / "ca.crt"), "key": str(tmp_path / "ca.key")}
    names = ("-subj", "/CN=test", "-addext", "subjectAltName=DNS:private.example,DNS:mirror.example")
    run(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        *names,
        "-out",
        tls["certificate"],
        "-keyout",
        tls["key"],
    )
    operator.first.put(tmp_path / "ca.crt", "/root/ca.crt")
    (tmp_path / "htpasswd").write_text(HTPASSWD)
    auth = {"htpasswd": {"realm": "test", "path": str(tmp_path / "htpasswd")}}
    gateway = f"{operator.first.address.rpartition('.')[0]}.1"
    with (
        docker_registry(tmp_path, tmp_path / "storage", http={"addr": "127.0.0.1:0", "tls": tls}, auth=auth) as url,
        tunnelling(gateway, f"puller:{PASSWORD}", int(url.rpartition(":")[2])) as found,
    ):
        yield found


def audited(operator: Operator) -> set[str]:
    operator.first.run("truncate", "--size=0", f"{LOGS}/audit.log")
    operator.kubectl("get", "secrets,configmaps")
    lines = operator.first.read(f"{LOGS}/audit.log").replace("\0", "").splitlines()
    return {json.loads(line)["objectRef"]["resource"] for line in lines}


def test_settings_take_effect_and_are_undone(operator: Operator, proxy: tuple[str, list[str]]) -> None:
    host, (url, requested) = operator.first, proxy
    before = leftovers.snapshot(host)
    host.write("/root/password", f"{PASSWORD}\n")
    host.write("/root/policy.yaml", policy("secrets"))
    operator.settings["files"] = [{"path": POLICY, "source": "policy.yaml"}]
    operator.settings["components"] = {
        "kube-apiserver": {
            "extraArgs": {"audit-policy-file": POLICY, "audit-log-path": f"{LOGS}/audit.log"},
            "extraVolumes": [{"name": "audit", "hostPath": LOGS, "mountPath": LOGS, "readOnly": False}],
        }
    }
    host.run("mkdir", "-p", LOGS)
    operator.build_from_file()
    assert audited(operator) == {"secrets"}

    host.write("/root/policy.yaml", policy("configmaps"))
    operator.settings["proxy"] = {"httpsProxy": url, **LOGIN}
    operator.settings["registries"] = {
        "docker.io": {"mirrors": ["https://mirror.example"]},
        "mirror.example": {"caFile": "ca.crt", **LOGIN},
        "private.example": {"caFile": "ca.crt", **LOGIN},
    }
    host.write(CLUSTER_FILE, operator.cluster_file())
    shown = operator.kfctl("apply", "-f", CLUSTER_FILE, "--yes")
    assert audited(operator) == {"configmaps"}
    operator.kfctl("plan", "-f", CLUSTER_FILE)
    assert PASSWORD not in checks.view_changes_nothing(operator)

    push = ("ctr", "-n", "k8s.io", "images", "push", "--skip-verify", "--user", f"puller:{PASSWORD}")
    login = {"HTTPS_PROXY": url.replace("//", "//puller:EXAMPLE%20p%40ssword@")}
    host.run(*push, "private.example/team/app:1", bundle.TEST_IMAGE, env=login)
    requested.clear()
    anywhere = json.dumps({"spec": {"tolerations": [{"operator": "Exists"}]}})
    for name, registry in (("private", "private.example"), ("mirrored", "docker.io")):
        options = (f"--image={registry}/team/app:1", "--image-pull-policy=Always", f"--overrides={anywhere}")
        operator.kubectl("run", name, *options, "--command", "--", "sleep", "600")
    operator.kubectl("wait", "--for=condition=Ready", "pods", "--all", "--timeout=90s", timeout=100)
    assert {*requested} == {"private.example:443", "mirror.example:443"}
    checks.nothing_to_change(operator, 60)
    # The only API server has restarted, and kube-proxy may not have reconnected to it yet.
    operator.retry("kfctl status reports no error", lambda: operator.kfctl("status"), 90)

    shown += (
        operator.kfctl("events") + operator.kfctl("status", "-o", "json") + host.run("journalctl", "-u", "kubefort-*")
    )
    assert "p@ssword" not in shown
    assert "p%40ssword" not in shown
    host.run(
        "ctr",
        "-n",
        "k8s.io",
        "images",
        "rm",
        *host.run("ctr", "-n", "k8s.io", "images", "ls", "-q", "name~=team").split(),
    )
    operator.force_reset(host)
    leftovers.delete_retained_etcd_data(host)
    assert leftovers.differences(before, leftovers.snapshot(host)) == []
    assert "PROXY" not in host.run("sh", "-c", 'cat /proc/"$(pidof containerd || echo 1)"/environ')
