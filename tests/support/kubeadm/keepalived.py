"""Run keepalived on control-plane hosts as described in docs/ha-considerations.md of the kubeadm repository.

The local machine's binary is copied with its libraries, so lab hosts do not need the package.
"""

import re
import shutil
import tempfile
from pathlib import Path

from tests.lab import Host, machine
from tests.lab.shell import run, until

DIRECTORY = "/opt/keepalived"
CONFIG = """global_defs {{
    script_user root
    enable_script_security
}}
vrrp_script check_apiserver {{
    script "/etc/keepalived/check_apiserver.sh"
    interval 3
    weight -2
    fall 10
    rise 2
}}
vrrp_instance VI_1 {{
    state {state}
    interface eth0
    virtual_router_id 51
    priority {priority}
    authentication {{
        auth_type PASS
        auth_pass 42
    }}
    virtual_ipaddress {{
        {vip}
    }}
    track_script {{
        check_apiserver
    }}
}}
"""
CHECK = """#!/bin/sh
exec curl -sfk --max-time 2 https://localhost:6443/healthz -o /dev/null
"""
UNIT = f"""[Unit]
After=network.target
[Service]
ExecStart={DIRECTORY}/lib/loader --library-path {DIRECTORY}/lib {DIRECTORY}/keepalived --dont-fork --log-console --vrrp
Restart=always
[Install]
WantedBy=multi-user.target
"""


def start(host: Host, vip: str, *, first: bool) -> None:
    """Start keepalived on a host. The `first` host holds the address while it is healthy."""
    with tempfile.TemporaryDirectory() as directory:
        collect(Path(directory))
        host.put(Path(directory), DIRECTORY)
    state, priority = ("MASTER", 101) if first else ("BACKUP", 100)
    host.write("/etc/keepalived/keepalived.conf", CONFIG.format(state=state, priority=priority, vip=vip))
    host.write("/etc/keepalived/check_apiserver.sh", CHECK, 0o755)
    host.write("/etc/systemd/system/keepalived.service", UNIT)
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "enable", "--now", "keepalived")
    if first:
        until(f"{host.name} holds {vip}", lambda: f" {vip}/" in host.run("ip", "address", "show", "eth0"), 30)


def install(host: Host) -> None:
    """Leave a host as `apt install keepalived` does: with the binary and Debian's unit, enabled and not configured."""
    with tempfile.TemporaryDirectory() as directory:
        collect(Path(directory))
        host.put(Path(directory), DIRECTORY)
    command = f"{DIRECTORY}/lib/loader --library-path {DIRECTORY}/lib {DIRECTORY}/keepalived"
    host.write("/usr/sbin/keepalived", f'#!/bin/sh\nexec {command} "$@"\n', 0o755)
    host.put(Path("/lib/systemd/system/keepalived.service"), "/usr/lib/systemd/system/keepalived.service")
    host.run("systemctl", "enable", "keepalived")


def collect(directory: Path) -> None:
    """Copy the keepalived binary, its libraries and the dynamic loader into a directory."""
    machine.install({"keepalived": "keepalived"})
    binary = shutil.which("keepalived") or "/usr/sbin/keepalived"
    libraries = directory / "lib"
    libraries.mkdir()
    shutil.copy(binary, directory / "keepalived")
    for path in re.findall(r"(/\S+) \(0x", run("ldd", binary)):
        name = "loader" if Path(path).name.startswith("ld-") else Path(path).name
        shutil.copy(path, libraries / name)
