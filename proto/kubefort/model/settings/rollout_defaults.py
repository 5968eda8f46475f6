"""The defaults of drains and rollouts. This module is small, so that kfctl's help can show them cheaply."""

from typing import Final, Literal

GateName = Literal["nodes", "etcd", "pods", "errors", "connectivity"]
"""A gate's checks: nodes and API servers ready, etcd healthy; pod readiness, API errors and connectivity no worse."""

MIN_HEALTHY_S = 2.0
MIN_POD_UPTIME_S = 30.0
GATE_TIMEOUT_S = 600.0
DRAIN_TIMEOUT_S = 600.0
ON_DRAIN_TIMEOUT: Final = "stop"
TOKEN_REFRESH_S = 3900.0
REBOOT_TIMEOUT_S = 1200.0
SELF_UPGRADE_ROLLBACK_S = 120
MAX_GATE_SCRIPT = 64 << 10
"""The most characters of a script that is stored with its operation."""
