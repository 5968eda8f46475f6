"""What the retention of bundles adds to the core."""

from collections.abc import Mapping, Sequence

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.bundle_retention import pruning


class BundleRetention(Feature):
    controllers = (pruning.BundlePruner,)

    def describe_bundles(self, coordinator: Coordinator) -> Mapping[str, Sequence[str]]:
        kept = pruning.kept_on_leader(coordinator)
        if kept is None:
            return dict.fromkeys(coordinator.bundles.directories(), ("unknown",))
        return kept
