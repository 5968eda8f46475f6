"""The defaults of drains and rollouts. This module imports nothing, so that kfctl's help can show them cheaply."""

MAX_UNAVAILABLE = "1"
MIN_HEALTHY_S = 2.0
GATE_TIMEOUT_S = 600.0
DRAIN_TIMEOUT_S = 600.0
REBOOT_TIMEOUT_S = 1200.0
SELF_UPGRADE_ROLLBACK_S = 120
