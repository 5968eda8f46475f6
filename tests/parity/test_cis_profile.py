"""The oldest API server follows the profile. tests/e2e covers the current version."""

import json
from pathlib import Path

import pytest
import yaml
from kubefort.errors import KubefortError
from kubefort.kubeadm import hardening
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.clients.kubernetes.client import ApiError

from tests.lab.artifacts import OLDEST
from tests.support.parity.api_server import api_server
from tests.support.servers.processes import eventually

pytestmark = pytest.mark.timeout(300)


async def test_oldest_pod_security_and_audit_policy(tmp_path: Path) -> None:
    cluster, log = Cluster(OLDEST, profile="cis"), tmp_path / hardening.AUDIT_LOG.name
    for path, content in hardening.documents("kube-apiserver", cluster).items():
        (tmp_path / path.name).write_text(yaml.safe_dump(content))
    flags = [
        f"--{flag}={tmp_path / Path(value).name if value.startswith('/') else value}"
        for flag, value in hardening.flags("kube-apiserver", cluster).items()
    ]
    async with api_server(tmp_path, OLDEST, *flags, "--disable-admission-plugins=ServiceAccount") as server:

        async def create(namespace: str, *, privileged: bool) -> None:
            container = {"name": "a", "image": "a", "securityContext": {"privileged": privileged}}
            metadata = {"name": f"privileged-{privileged}".lower(), "namespace": namespace}
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}
            await server.client.create_if_missing(pod)

        await eventually(lambda: create("default", privileged=False), but=KubefortError)
        await eventually(lambda: create("kube-system", privileged=True), but=KubefortError)
        with pytest.raises(ApiError) as refused:
            await create("default", privileged=True)
        assert refused.value.code == 403
    events = [json.loads(line) for line in log.read_text().splitlines()]
    assert {each["level"] for each in events if each.get("objectRef", {}).get("resource") == "pods"} == {"Metadata"}
    assert not any(each["requestURI"].startswith("/readyz") for each in events)
