"""Send requests to the status socket of kubefort-vip from another process."""

import asyncio
from pathlib import Path

import msgspec
from kubefort.errors import Unavailable, describe
from kubefort.model.document import encode
from kubefort.model.network.vip import SOCKET_PATH, VipReply, VipRequest
from kubefort.system.retry import within

STATUS_TIMEOUT_S = 4.0
"""Longer than WatchdogSec in kubefort-vip.service: systemd ends a process that hangs, which closes the connection."""


async def ask(request: VipRequest, path: Path = SOCKET_PATH, timeout: float = 10.0) -> VipReply:
    """Send one request and return the reply. Raises Unavailable if no valid reply arrives in `timeout` seconds."""
    try:
        line = await within(timeout, _exchange(request, path))
        return msgspec.json.decode(line, type=VipReply)
    except (OSError, ValueError, TimeoutError, msgspec.DecodeError) as error:
        raise Unavailable(
            f"no reply from kubefort-vip on {path}: {describe(error)}",
            "Run `systemctl status kubefort-vip` and `journalctl -u kubefort-vip` to find the cause.",
        ) from error


async def leave_services(path: Path, hold_s: float) -> bool:
    """Announce the Service addresses of BGP pools as LEAVING for `hold_s` seconds. Return whether a reply arrived."""
    try:
        return bool(await within(1.0, _exchange(VipRequest(command="move", hold_s=hold_s), path)))
    except OSError, ValueError, TimeoutError:
        return False


async def status(path: Path = SOCKET_PATH) -> dict[str, object]:
    """Return the status document, or {} if kubefort-vip is not running or the document cannot be encoded again.

    Raises TimeoutError after STATUS_TIMEOUT_S.
    kubefort-vip parses packets from the network and runs with few privileges, so its reply is untrusted input.
    """
    try:
        line = await within(STATUS_TIMEOUT_S, _exchange(VipRequest(command="status"), path))
        reply = msgspec.json.decode(line)
        document = reply.get("status") if isinstance(reply, dict) else None
        # Encode it only to see whether that raises, because the agent sends the document on.
        encode(document)
    except TimeoutError:
        # TimeoutError is an OSError, so the next clause would hide it.
        raise
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return {}
    return document if isinstance(document, dict) else {}


async def _exchange(request: VipRequest, path: Path) -> bytes:
    reader, writer = await asyncio.open_unix_connection(str(path), limit=1 << 20)
    try:
        writer.write(msgspec.json.encode(request) + b"\n")
        await writer.drain()
        return await reader.readline()
    finally:
        writer.close()
