"""Check `profile: cis` on the processes, files and API of a real cluster."""

import json
from pathlib import PurePath

import pytest
import yaml
from kubefort.kubeadm.hardening import AUDIT_LOG

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support import cis
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)
WORD = "plainly-to-be-read"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.settings = {"profile": "cis", "components": {"kube-scheduler": {"runMode": "systemd"}}}
    operator.build_from_file()
    checks.deploy_echo(operator)
    checks.cluster_works(operator)
    return operator


def failed_checks(operator: Operator) -> set[str]:
    host = operator.first
    lines = (line.split() for line in host.run("ps", "-ww", "-eo", "args=").splitlines())
    commands = {PurePath(words[0]).name: words for words in lines if words}
    proxy = operator.get("configmap", "kube-proxy", "--namespace=kube-system")["data"]["config.conf"]
    configs = {"kubelet": host.run("cat", "/var/lib/kubelet/config.yaml"), "kube-proxy": proxy}
    roots = ("/etc/kubernetes", "/etc/systemd/system", "/var/lib/kubelet/config.yaml", "/var/lib/etcd")
    listed = (line.split(None, 2) for line in host.run("find", *roots, "-printf", "%m %u:%g %p\n").splitlines())
    files, unmatched = cis.failed_files({path: (int(mode, 8), owner) for mode, owner, path in listed})
    assert unmatched == {"4.1.3", "4.1.4"}, "the kube-proxy DaemonSet has no kubeconfig on the host"
    return files | cis.failed_settings(commands, {name: yaml.safe_load(text) for name, text in configs.items()})


def admits_privileged_pod(operator: Operator, namespace: str) -> bool:
    create = ("run", "root", f"--image={bundle.TEST_IMAGE}", f"--namespace={namespace}", "--dry-run=server")
    operator.kubectl(*create)  # so only --privileged can be the cause of a failure
    try:
        operator.kubectl(*create, "--privileged")
    except LabError:
        return False
    return True


def audited_secrets(operator: Operator) -> set[str]:
    log = operator.first.run("cat", str(AUDIT_LOG))
    events = [json.loads(line) for line in log.splitlines()[:-1] if '"secrets"' in line]  # the last may be unfinished
    assert not any("requestObject" in each for each in events if each["objectRef"]["resource"] == "secrets")
    return {each["objectRef"].get("name") for each in events if each["verb"] == "create"}


def create_secret(operator: Operator, name: str) -> None:
    """Create a Secret, and check that it is encrypted in etcd and that its creation is audited."""
    operator.kubectl("create", "secret", "generic", name, f"--from-literal=word={WORD}")
    stored = checks.etcdctl(operator, "get", f"/registry/secrets/default/{name}", "--print-value-only")
    assert stored.startswith("k8s:enc:secretbox:")
    assert WORD not in stored
    operator.retry("the Secret in the audit log", lambda: name in audited_secrets(operator), 30)


def test_only_the_documented_exceptions_fail(operator: Operator) -> None:
    assert failed_checks(operator) == cis.exceptions()


def test_secrets_are_encrypted_and_audited(operator: Operator) -> None:
    create_secret(operator, "first")
    assert operator.first.run("stat", "--format=%a", str(AUDIT_LOG.parent)).strip() == "700"


def test_privileged_pods_are_admitted_only_in_kube_system(operator: Operator) -> None:
    assert not admits_privileged_pod(operator, "default")
    assert admits_privileged_pod(operator, "kube-system")


@pytest.mark.parametrize("port", [6443, 10250, 10257, 10259])
def test_weak_cipher_suites_are_refused(operator: Operator, port: int) -> None:
    def connects(cipher: str) -> bool:
        ciphers = f"--ciphers ECDHE-ECDSA-{cipher}:ECDHE-RSA-{cipher}"
        command = f"curl --silent --insecure --tls-max 1.2 {ciphers} https://127.0.0.1:{port}/healthz"
        return operator.first.run_coded(*command.split(), check=False)[0] == 0

    assert connects("AES128-GCM-SHA256")
    assert not connects("AES128-SHA")


def test_apply_turns_the_profile_off_and_on(operator: Operator) -> None:
    def apply(**settings: object) -> None:
        document = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}
        operator.first.write("/root/changed.yaml", json.dumps(document))
        operator.kfctl("apply", "-f", "/root/changed.yaml", "--yes")

    apply(profile="none", components={"kube-apiserver": {"runMode": "systemd"}})
    assert failed_checks(operator) >= {"1.1.1", "1.2.16", "4.1.9", "4.2.12"}
    assert admits_privileged_pod(operator, "default")
    apply(profile="cis")
    assert failed_checks(operator) == cis.exceptions()
    assert not admits_privileged_pod(operator, "default")
    create_secret(operator, "second")
    checks.nothing_to_change(operator)
