"""Make the enforcer of network policies write its rules again, and remove them once it is turned off."""

import contextlib
import os
import signal

from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.policies import TABLE
from kubefort.system import files

from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.system.network import policy_rules

RESTART_INTERVAL_S = 300.0
"""A restart cannot help if the kernel rejects the rules, and frequent ones would make the kubelet back off."""
_RECORD = "network-policies"
"""Exists while the table may be that of Kubefort's enforcer. An add-on's enforcer uses the same name."""


class PolicyEnforcerWatcher(HostWatcher):
    """After `nft flush ruleset`, the enforcer writes its rules only when a pod or a policy changes, or hourly."""

    name = "policy-enforcer"
    interval_s = 5.0
    repairs = True

    _may_have_table = True
    _lacked_rules = False
    _restarted_at: float | None = None

    def is_needed(self, spec: NodeSpec) -> bool:
        return spec.cluster.network_policies == "enforced" or self._may_have_table

    async def check(self) -> None:
        """Check once. Raises KubefortError or OSError."""
        spec = self._spec_to_heal()
        if spec is None or not spec.reaches("node") or is_paused(spec):
            return
        is_recorded = read_record(self._host, _RECORD) is not None
        is_enforced = spec.cluster.network_policies == "enforced"
        self._may_have_table = is_enforced or is_recorded
        if is_enforced:
            if not is_recorded:
                write_record(self._host, _RECORD, "enforced")
            self._restart_if_rules_are_lost()
        elif is_recorded and not policy_rules.is_queue_bound(self._host.root):  # the DaemonSet is deleted last
            await policy_rules.remove_table()
            files.remove(self._host.path(RECORDS / _RECORD))

    def forget(self) -> None:
        self._lacked_rules = False

    def _restart_if_rules_are_lost(self) -> None:
        """Stop the enforcer if two checks in a row have seen it run without rules. The kubelet starts it again."""
        lacked_rules_before = self._lacked_rules
        self._lacked_rules = policy_rules.is_queue_bound(self._host.root) and not policy_rules.has_rules()
        now = self._clock()
        restarted_recently = self._restarted_at is not None and now - self._restarted_at < RESTART_INTERVAL_S
        if not self._lacked_rules or not lacked_rules_before or restarted_recently:
            return
        self._restarted_at = now
        pid = policy_rules.enforcer_pid(self._host.root)
        if pid is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        message = f"nftables table {TABLE}: has lost its rules, so the enforcer of network policies is restarted"
        self._report.event(reasons.DRIFT_REPAIRED, message, kind="Warning")
