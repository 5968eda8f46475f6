"""The reasons in NodeStatus.pending. Code branches on these, never on the message that comes with them.

The values are part of the wire protocol: add new ones, but do not rename them. Readers must tolerate unknown reasons.
"""

COMPARING = "Comparing"
"""The agent has received a new spec and has not compared it with the host yet."""

APPLYING = "Applying"
"""The agent is applying the resource."""

OUT_OF_SYNC = "OutOfSync"
"""The resource differs from the spec. The message is one line of the diff."""

UNWANTED = "Unwanted"
"""The resource is no longer in the spec, and the agent has not removed it yet."""

RECONCILE_FAILED = "ReconcileFailed"
"""The agent could not inspect, apply or remove the resource, and will retry."""

DATA_MISSING = "DataMissing"
"""The agent changes nothing but routes and the virtual IP, because a disk is missing. See NodeStatus.missing_data."""

POD_WILL_RESTART = "PodWillRestart"
"""A static pod that kubeadm created differs from the spec, so adopting the host restarts the pod."""

PACKAGE_INSTALL_FAILED = "PackageInstallFailed"
"""The package manager could not install the requested version."""

IMPORT_FAILED = "ImportFailed"
"""containerd could not import an image that the host is going to need."""

SMOKE_TEST_FAILED = "SmokeTestFailed"
"""A new binary or image could not be executed, or reported the wrong version. The agent does not try again."""

RESTORE_CHECK_FAILED = "RestoreCheckFailed"
"""The host cannot restore etcd from the requested snapshot, or from its own data."""

SELF_UPGRADE_ROLLED_BACK = "SelfUpgradeRolledBack"
"""A self-upgrade failed, and the host runs its previous packages."""

REBOOT_FAILED = "RebootFailed"
"""systemd did not accept the request to reboot the host."""

KERNEL_SETTING_FAILED = "KernelSettingFailed"
"""The host's kernel lacks or rejects an entry of `sysctls` or `kernelModules`, so waiting does not help."""

# The reasons of the event for an applied resource.

CHANGE_APPLIED = "ChangeApplied"
"""A planned change: the spec or the route table changed, or a certificate was due for renewal."""

DRIFT_REPAIRED = "DriftRepaired"
"""The agent restored a resource that something else had changed."""

RESTORED_AT_START = "RestoredAtStart"
"""The resource differed from an unchanged spec when the agent started, as kernel settings do after a reboot."""

APPLIED = (CHANGE_APPLIED, DRIFT_REPAIRED, RESTORED_AT_START)

STATE_MOVED_ASIDE = "StateMovedAside"
"""The reason of the event for damaged state that the agent moved aside, so that its component rebuilds it."""
IMAGE_REPAIRED = "ImageRepaired"
"""The reason of the event for a damaged image that the agent unpacked, fetched or loaded again."""
NODE_RESTORED = "NodeRestored"
"""The reason of the event for a deleted Node that the coordinator put back."""
BOOTED = "Booted"
"""The reason of the event for a boot of the host. It is a warning if the host had stopped without a shutdown."""
