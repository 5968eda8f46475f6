"""Why a host is away, and the arguments of the operations `node-power` and `node-fence`."""

from typing import Literal

from kubefort.model.document import Document

PowerAction = Literal["on", "off", "cycle"]


class PowerArguments(Document, frozen=True):
    """Switch a host's power through its BMC.

    Attributes:
        force: Switch it off even if etcd would lose quorum, and on even if a fence has not deleted its pods.
        unattended: The coordinator decided this by itself. Powering on then sets `PowerRecord.powered_on_at`.
    """

    host: str
    action: PowerAction
    force: bool = False
    unattended: bool = False


class FenceArguments(Document, frozen=True):
    """Power a host off, and then let Kubernetes move its pods and volumes.

    Attributes:
        confirm_off: The operator confirms that the host is off, so no BMC switches it.
        force: See PowerArguments.
        unattended: The coordinator decided this by itself, and checks the evidence again before it switches.
        power_on: Power the host on once its old pods are gone. An unattended fence without this holds the host off.
    """

    host: str
    confirm_off: bool = False
    force: bool = False
    unattended: bool = False
    power_on: bool = False


class Fence(Document, frozen=True):
    """Kubefort's out-of-service taint on a host's node. Stored just before the taint is set, and until it is removed.

    Attributes:
        by: Who requested the fence; see OperationState.requested_by.
        at: When the host was confirmed to be off, in seconds since 1970.
        boot_id: The last boot that the node had reported, or "".
        pods_gone: Whether the old pods and their VolumeAttachments have been deleted, so that the host may start.
    """

    by: str = ""
    at: float = 0.0
    boot_id: str = ""
    pods_gone: bool = False


class PowerRecord(Document, frozen=True):
    """What the coordinators know about a host's absence. Times are in seconds since 1970, and 0 means never.

    Attributes:
        off_by: The operator who switched the host off or fenced it. Nothing unattended powers such a host on.
        off_at: When Kubefort last asked for the host to be off. Cleared, with `off_by`, when the host is on again.
        announced: What the host said that it was about to do, at `announced_at`.
        powered_on_at: When the host was last powered on unattended. `kfctl node power on` clears it.
        running_boots: The boot IDs of a few other hosts at that time. If all have ended, the cluster has been down.
        held_off: The host failed again after that, or is off for an unknown reason. Only an operator powers it on.
        switched_by: The ID of the operation that last saw the host off. A resumed cycle does not switch it off again.
        on_at: When Kubefort last powered the host on, for anyone. The host may still be booting.
        before_restore: The host has not connected since a restore. Nothing unattended switches it.
        superseded: That restore replaced the coordinator, and the host may still have the old one, or the old etcd.
            Only an overview has these two fields. They are stored with the restore's records.
    """

    off_by: str = ""
    off_at: float = 0.0
    announced: Literal["", "shutdown", "reboot"] = ""
    announced_at: float = 0.0
    fence: Fence | None = None
    powered_on_at: float = 0.0
    running_boots: tuple[str, ...] = ()
    held_off: bool = False
    switched_by: str = ""
    on_at: float = 0.0
    before_restore: bool = False
    superseded: bool = False
