"""Join a host with the user data of `kfctl token create -o cloud-init`, and check what cloud-init did."""

import json
import re
from typing import Any

from tests.lab import Host
from tests.support.cluster.operator import Operator

RELEASE = "/root/release"
PORT = 8080
OUTPUT = "/var/log/cloud-init-output.log"
COORDINATOR = "kubefort-coordinator.service"


def serve_packages(operator: Operator) -> None:
    """Serve the package that the first host has installed, as the owner's web server would."""
    script = (
        f"mkdir {RELEASE}; cd {RELEASE}; cp /root/kubefort_*.deb .; sha256sum *.deb >SHA256SUMS;"
        f"systemd-run --unit=packages python3 -m http.server --directory={RELEASE} {PORT}"
    )
    operator.first.run("sh", "-ec", script)


def user_data(operator: Operator, *flags: str) -> str:
    source = (f"--packages={RELEASE}", f"--package-url=http://{operator.first.address}:{PORT}")
    return operator.first.run("kfctl", "token", "create", "-o", "cloud-init", *source, *flags)


def token_of(data: str) -> str:
    (token,) = re.findall(r"^ *([a-z0-9]{6}\.[a-z0-9]{16})$", data, re.MULTILINE)
    return str(token)


def seed(data: str, name: str) -> dict[str, str]:
    """Return the files of a NoCloud seed. Each token makes a new instance."""
    return {"user-data": data, "meta-data": f"instance-id: i-{token_of(data)[:6]}\nlocal-hostname: {name}\n"}


def status(host: Host, *flags: str) -> Any:
    """Return the result of `cloud-init status`. With --wait, also print what the join logged."""
    output = host.run("sh", "-c", f"cloud-init status --format=json {' '.join(flags)} || true", timeout=300)
    if flags:
        print(host.run("tail", "-n", "40", OUTPUT), output)
    return json.loads(output[output.index("{") :])


def wait_until_waiting(operator: Operator, host: Host, token: str) -> None:
    """Wait until `kfctl join` has logged in this boot that it waits. No process may show the token meanwhile."""
    script = f"pgrep -f 'kfctl [j]oin' && tail -n 1 {OUTPUT} | grep {operator.first.address}:7443"
    try:
        operator.retry("kfctl join waits", lambda: host.run("sh", "-c", script), 150 * host.time_factor)
    finally:
        print(host.run("tail", "-n", "40", OUTPUT, check=False))
    assert token[7:] not in host.run("ps", "axeww")
    assert host.run("stat", "-c", "%a", "/run/kubefort-join/token").strip() == "600"
    assert status(host)["status"] == "running"


def check_no_token(host: Host, token: str) -> None:
    """Check that the token is in no log and no file of Kubefort. cloud-init keeps its own copy of the user data."""
    script = (
        "journalctl -a; cat /var/log/cloud-init*.log;"
        "find /run/kubefort* /etc/kubefort /var/lib/cloud/scripts"
        " /var/lib/kubefort/identity -type f -exec cat {} + || true"
    )
    assert token[7:] not in host.run("sh", "-c", script)
    assert not host.exists("/var/cache/kubefort-join")


def check_joined(operator: Operator, host: Host, name: str, token: str) -> None:
    """Wait for cloud-init, and check the node. The token must have the label pool=batch."""
    result = status(host, "--wait")
    assert (result["status"], result["errors"]) == ("done", [])
    node = operator.get("node", name)
    assert {each["type"]: each["status"] for each in node["status"]["conditions"]}["Ready"] == "True"
    assert node["metadata"]["labels"]["pool"] == "batch"
    host.run("cloud-init", "schema", "--config-file=/var/lib/cloud/instance/user-data.txt")
    check_no_token(host, token)


def check_second_boot(operator: Operator, host: Host, token: str) -> None:
    """Reboot without a coordinator, for which a second join would wait."""
    operator.first.run("systemctl", "stop", COORDINATOR)
    before = host.run("grep", "-c", "^kubefort: \\|^[0-9][0-9]:", OUTPUT)
    host.reboot()
    assert status(host, "--wait")["status"] == "done"
    assert host.run("grep", "-c", "^kubefort: \\|^[0-9][0-9]:", OUTPUT) == before
    check_no_token(host, token)
