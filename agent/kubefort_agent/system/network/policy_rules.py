"""Read from the kernel whether network policies are enforced. The enforcer's pod is Ready even if they are not.

The rules are read with netlink, because the host's nft may be too old to print them, and pyroute2 cannot filter them.
"""

import contextlib
import errno
from pathlib import Path

from kubefort.model.network.policies import QUEUE, TABLE
from kubefort.system.files import text_or_empty
from kubefort.system.process import run

from kubefort_agent import raw_netlink

QUEUES = "/proc/net/netfilter/nfnetlink_queue"
"""Has a line for each queue that a process has bound. It starts with the queue's number and the socket's port ID."""
_SOCKETS = "proc/net/netlink"
_PROCESS_NAME = "netpol"
_CHAIN = "postrouting"
"""The table exists from the enforcer's start. This chain is added once the enforcer has read all policies."""

# linux/netfilter/nf_tables.h
_GET_RULE = 10 << 8 | 7
_INET_FAMILY = bytes((1, 0, 0, 0))  # struct nfgenmsg
_RULE_TABLE = 1
_RULE_CHAIN = 2
_RULE_EXPRESSIONS = 4
_EXPRESSION_NAME = 1


def is_queue_bound(root: Path) -> bool:
    """Return whether a process gives verdicts on the packets in the enforcer's queue."""
    return _queue_port(root) is not None


def _queue_port(root: Path) -> str | None:
    """Return the port ID of the netlink socket that has bound the queue, or None if there is none."""
    for line in text_or_empty(root / QUEUES.lstrip("/"), FileNotFoundError).splitlines():
        number, port, *_ = line.split()
        if number == str(QUEUE):
            return port
    return None


def enforcer_pid(root: Path) -> int | None:
    """Return the enforcer that has bound the queue, or None. Any pod can have a process of that name, but no queue."""
    wanted = [str(raw_netlink.NETFILTER), _queue_port(root)]
    # The second and third columns are the protocol and the port ID, and the last one is the inode.
    rows = [line.split() for line in (root / _SOCKETS).read_text().splitlines()]
    sockets = {f"socket:[{row[-1]}]" for row in rows if row[1:3] == wanted}
    for process in (root / "proc").glob("[0-9]*"):
        if text_or_empty(process / "comm").strip() != _PROCESS_NAME:
            continue
        for descriptor in process.glob("fd/*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just been closed
                if str(descriptor.readlink()) in sockets:
                    return int(process.name)
    return None


def has_rules(expression: str = "queue") -> bool:
    """Return whether the enforcer's table has a rule with this kind of nftables expression. Raises OSError."""
    table = raw_netlink.attribute(_RULE_TABLE, f"{TABLE}\0".encode())
    chain = raw_netlink.attribute(_RULE_CHAIN, f"{_CHAIN}\0".encode())
    request = raw_netlink.message(_GET_RULE, raw_netlink.DUMP, _INET_FAMILY + table + chain)
    wanted = raw_netlink.attribute(_EXPRESSION_NAME, f"{expression}\0".encode())
    try:
        rules = [
            raw_netlink.attributes(reply[len(_INET_FAMILY) :])
            for reply in raw_netlink.query(raw_netlink.NETFILTER, request)
        ]
    except OSError as error:
        if error.errno == errno.ENOENT:
            return False
        raise
    return any(wanted in rule.get(_RULE_EXPRESSIONS, b"") for rule in rules)


async def remove_table() -> None:
    """Remove the table, which the enforcer leaves behind when it stops. Raises CommandFailed."""
    script = f"add table inet {TABLE}\ndelete table inet {TABLE}\n"
    await run("nft", "-f", "-", stdin=script.encode(), timeout=10.0)
