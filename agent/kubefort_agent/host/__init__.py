"""Interfaces to the operating system, one module for each subsystem. Only this package accesses the host."""

from __future__ import annotations

from kubefort_agent.host.host import CoordinatorSource, Host

__all__ = ["CoordinatorSource", "Host"]
