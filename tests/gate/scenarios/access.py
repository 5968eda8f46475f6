"""Give an operator access, and take it away."""

import json
import time

from tests.lab import Host
from tests.support.cluster.operator import ADMIN, Operator

DIRECTORY = "/root/revoked"
REFUSED_WITHIN_S = 5.0
EXTERNAL_SERVICE = {
    "apiVersion": "v1",
    "kind": "Service",
    "metadata": {"name": "external", "namespace": "default"},
    "spec": {"ports": [{"port": 80}], "externalIPs": ["203.0.113.7"]},
}


def revoking_ends_access(operator: Operator) -> None:
    """A revoked operator's kubectl is refused, also once the name is in use again. No Service gets `externalIPs`."""
    host = operator.first
    old_kubeconfig = _new_admin(host, "old")
    operator.retry("the kubeconfig works", lambda: _lists_nodes(host, old_kubeconfig), 10)

    started = time.monotonic()
    operator.kfctl("operator", "revoke", "dana", "--yes")
    operator.retry("kubectl is refused", lambda: not _lists_nodes(host, old_kubeconfig), REFUSED_WITHIN_S, 0.1)
    seconds = time.monotonic() - started
    print(f"kubectl was refused {seconds:.1f} s after the start of `kfctl operator revoke`")
    assert seconds < REFUSED_WITHIN_S

    # This address is in no `certSans`, so kubectl verifies the API server by another name.
    new_kubeconfig = _new_admin(host, "new", "--server=127.0.0.2")
    operator.retry("the new kubeconfig works", lambda: _lists_nodes(host, new_kubeconfig), 10)
    assert not _lists_nodes(host, old_kubeconfig)
    operator.kfctl("operator", "revoke", "dana", "--yes")
    assert _lists_nodes(host, ADMIN)
    host.run("rm", "-r", DIRECTORY)

    create = ("kubectl", f"--kubeconfig={ADMIN}", "create", "--dry-run=server", "--filename=-")
    code, output = host.run_coded(*create, check=False, stdin=json.dumps(EXTERNAL_SERVICE).encode())
    assert code != 0, output
    assert "external IPs is denied" in output


def _new_admin(host: Host, file_name: str, *kubeconfig_flags: str) -> str:
    """Create the admin dana with a new key, and return the path of a kubeconfig that dana has fetched."""
    stem = f"{DIRECTORY}/{file_name}"
    as_dana = ("kfctl", f"--kfctl-config={stem}.json")
    host.run("mkdir", "-p", DIRECTORY)
    host.write(f"{stem}.csr", host.run(*as_dana, "operator", "request"))
    host.write(f"{stem}.grant", host.run("kfctl", "operator", "create", "dana", "--role=admin", f"--csr={stem}.csr"))
    host.run(*as_dana, "operator", "accept", f"{stem}.grant")
    host.run(*as_dana, "kubeconfig", f"--output-file={stem}.conf", *kubeconfig_flags)
    return f"{stem}.conf"


def _lists_nodes(host: Host, kubeconfig: str) -> bool:
    """Return whether the API lets a kubeconfig list the nodes. Any failure other than its refusal fails the test."""
    code, output = host.run_coded("kubectl", f"--kubeconfig={kubeconfig}", "get", "nodes", check=False)
    assert code == 0 or "Forbidden" in output, output
    return code == 0
