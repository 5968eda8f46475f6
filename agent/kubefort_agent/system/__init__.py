"""Adapters to the operating system, one module for each subsystem. They hold no policy."""

from kubefort_agent.system.host import CoordinatorSource, Host

__all__ = ["CoordinatorSource", "Host"]
