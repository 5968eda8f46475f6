"""Asking kubefort-vip, from other processes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
from kubefort.errors import Unavailable
from kubefort.model.document import encode
from kubefort.model.vip import SOCKET_PATH, VipReply, VipRequest
from kubefort.system.retry import within


async def ask(request: VipRequest, path: Path = SOCKET_PATH, timeout: float = 10.0) -> VipReply:
    """One request, one reply; `timeout` in seconds. Raises Unavailable when there is no answer."""
    try:
        return msgspec.json.decode(await within(timeout, _ask(request, path)), type=VipReply)
    except (OSError, ValueError, TimeoutError, msgspec.DecodeError) as error:
        raise Unavailable(
            f"kubefort-vip does not answer on {path}: {error or 'no answer in time'}",
            "`systemctl status kubefort-vip` and `journalctl -u kubefort-vip` say why.",
        ) from error


async def status(path: Path = SOCKET_PATH) -> dict[str, object]:
    """Its status document; empty while it does not answer, or answers what we could not pass on.

    It reads packets of the network and has few rights, so its word is not taken for more than it is.
    """
    try:
        answer = msgspec.json.decode(await within(1.0, _ask(VipRequest(command="status"), path)))
        found = answer.get("status") if isinstance(answer, dict) else None
        encode(found)
    except (OSError, ValueError, RecursionError, TimeoutError, msgspec.DecodeError):
        return {}
    return found if isinstance(found, dict) else {}


async def _ask(request: VipRequest, path: Path) -> bytes:
    reader, writer = await asyncio.open_unix_connection(str(path))
    try:
        writer.write(msgspec.json.encode(request) + b"\n")
        await writer.drain()
        return await reader.readline()
    finally:
        writer.close()
