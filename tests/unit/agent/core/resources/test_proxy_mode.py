"""The rules of kube-proxy's old mode are removed only after the old kube-proxy has gone."""

import asyncio
from unittest import mock

from kubefort_agent.core.resources.proxy_mode import ProxyMode
from kubefort_agent.system import Host
from kubefort_agent.system.network import proxy_rules

from tests.support.agent.processes import process


async def test_rules_are_removed_when_the_new_mode_runs(host: Host) -> None:
    running = "iptables"

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.0 200 OK\r\n\r\n{running}".encode())
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        old, new = (ProxyMode(mode, server.sockets[0].getsockname()) for mode in ("iptables", "nftables"))
        with mock.patch.object(proxy_rules, "remove_except") as remove:
            await old.apply(host)
            await new.apply(host)
            assert (await new.diff(host), remove.call_count) == ((), 0)
            running = "nftables"
            assert await new.diff(host)
            await new.apply(host)
            assert await new.diff(host) == ()
            remove.assert_called_once_with("nftables", host.root)


async def test_mode_none_waits_for_the_process_to_exit(host: Host) -> None:
    proxy, none = process(host.root, 7, "/usr/local/bin/kube-proxy"), ProxyMode("none", ("127.0.0.1", 1))
    await ProxyMode("iptables", none.metrics).apply(host)
    await none.apply(host)
    assert await none.diff(host) == ()
    (proxy / "cmdline").unlink()
    assert await none.diff(host)
