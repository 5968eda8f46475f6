"""Report whether the host needs a reboot."""

from __future__ import annotations

import asyncio

from kubefort_agent.core.reconcile.report import Report

INTERVAL_S = 10.0


async def watch_reboot_required(report: Report) -> None:
    """Check periodically until cancelled."""
    while True:
        if await report.reboot.refresh():
            report.changed.set()
        await asyncio.sleep(INTERVAL_S)
