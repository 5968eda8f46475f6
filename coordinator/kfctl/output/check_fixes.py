"""The commands that `kfctl doctor` suggests for a host's failed checks. They never come from the host."""

from __future__ import annotations

from kubefort.model import etcd_copies
from kubefort.model.status import Check
from kubefort.system.paths import ETCD_DATA

_OLD_DATA = f"on {{host}}: rm -r {ETCD_DATA}/NAME    # once the cluster is healthy and has the data you expect"
_FIXES = {
    # the check's name up to the first "-": one command per line
    "DiskSpace": "on {host}: df -h; df -i; du -xh --max-depth=3 /var | sort -h | tail    # find what uses the space",
    "EtcdDisk": "on {host}: iostat -x 5    # check the disk's load; etcd needs a dedicated disk or an SSD",
    "EtcdSpace": (
        "kfctl etcd defrag\n"
        "if that does not help, delete unneeded objects or raise quota-backend-bytes in etcd's extraArgs"
    ),
    etcd_copies.FOUND: _OLD_DATA,
    etcd_copies.LIMIT_REACHED: _OLD_DATA,
    "UnusedContainerd": "remove the package, or set containerRuntime.source to host or bundle and run `kfctl apply`",
    **{
        f"NeighborTableIPv{family}": (
            f"on {{host}}: sysctl -w net.ipv{family}.neigh.default.gc_thresh2=8192 "
            f"net.ipv{family}.neigh.default.gc_thresh3=16384 | tee -a /etc/sysctl.d/90-neighbors.conf"
        )
        for family in (4, 6)
    },
    "Port": "on {host}: ss -tulnp    # find the process that uses the port",
    "Swap": "on {host}: swapon --show",
    "TimeSync": "on {host}: timedatectl    # install an NTP client such as chrony",
    "Hostname": "on {host}: hostnamectl",
    "NumCPU": "add CPUs to {host}",
    "Mem": "add memory to {host}",
    "CRI": "on {host}: systemctl status containerd",
}
_OTHER = "on {host}: correct what the check found; the agent repeats the check by itself"


def fix_for(check: Check, host: str) -> str:
    """Return what to run for a failed check."""
    return _FIXES.get(check.name.partition("-")[0], _OTHER).format(host=host)


def quoted_hint(check: Check) -> str:
    """Return the host's own suggestion as a quotation, or "" if it has none or the fix already says the same."""
    fix = _FIXES.get(check.name.partition("-")[0], "")
    return f'the host suggests: "{check.hint}"' if check.hint not in fix else ""
