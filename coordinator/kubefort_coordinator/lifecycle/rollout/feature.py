"""What rollouts add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.rollout import cordon


class Rollouts(Feature):
    controllers = (cordon.Cordons,)
