"""What is stored about the power of a host."""

from kubefort.model.operations.power_record import PowerRecord
from msgspec.structs import replace

from kubefort_coordinator.core.state.records.host_part import Clamp, HostPart


def _with_times(record: PowerRecord, clamp: Clamp) -> PowerRecord:
    fence = record.fence
    if fence is not None:
        fence = replace(fence, at=clamp(fence.at))
    return replace(
        record,
        off_at=clamp(record.off_at),
        on_at=clamp(record.on_at),
        powered_on_at=clamp(record.powered_on_at),
        announced_at=clamp(record.announced_at),
        fence=fence,
    )


POWER_RECORD = HostPart("power", PowerRecord, PowerRecord(), _with_times)
