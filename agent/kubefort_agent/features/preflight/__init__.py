"""Preflight checks, run before the agent changes a host. They use kubeadm's check names if kubeadm has them."""

from __future__ import annotations

from kubefort_agent.features.preflight.registry import preflight

__all__ = ["preflight"]
