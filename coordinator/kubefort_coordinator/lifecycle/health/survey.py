"""The former name of `assessment`."""

from kubefort_coordinator.lifecycle.health.assessment import Assessment

Survey = Assessment
