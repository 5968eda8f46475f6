"""Find the file systems that a shutdown must flush: the pods' volumes, and the host's disks.

Only the mount table is read. Any access to a volume can hang, so that is left to processes that can be abandoned.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.system import mounts, paths

_IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs", "hugetlbfs")
_FIXED_FIELDS = 6
_MAX_FIELDS = 14
"""A row of mountinfo has six fields, up to four optional ones, "-", and three more (proc_pid_mountinfo(5))."""


@dataclass(frozen=True)
class _MountEntry:
    device: str
    point: str
    fs_type: str
    source: str


def released(root: Path, running: Collection[str]) -> list[list[str]]:
    """Return the mount points of each pod volume that none of the pods with the `running` UIDs has mounted.

    A volume's mount points include the one in the directory of its plugin, and subPaths. The first is that of a
    pod's whole volume. Blocks. Raises OSError.
    """
    kubelet_directory = mounts.Mounts(root).resolve(str(paths.KUBELET))
    pods_prefix = f"{kubelet_directory}/pods/"
    plugins_prefix = f"{kubelet_directory}/plugins/"

    def whole_volume_first(mount_point: str) -> tuple[bool, bool]:
        is_in_plugin_directory = mount_point.startswith(plugins_prefix)
        is_sub_path = "/volume-subpaths/" in mount_point
        return is_in_plugin_directory, is_sub_path

    released_volumes = []
    for mount_points in _volumes(root, pods_prefix, plugins_prefix):
        in_pods = [point.removeprefix(pods_prefix) for point in mount_points if point.startswith(pods_prefix)]
        pod_uids = {path.partition("/")[0] for path in in_pods}
        if pod_uids and pod_uids.isdisjoint(running):
            released_volumes.append(sorted(mount_points, key=whole_volume_first))
    return released_volumes


def _volumes(root: Path, pods_prefix: str, plugins_prefix: str) -> list[list[str]]:
    """Return the mount points of each volume in the kubelet's directories for pods and for plugins.

    Any file system there counts as a volume unless it is in memory or is the kubelet's own disk, because a block device
    does not tell whether a network is behind it.
    """
    table = list(_read_mount_table(root))
    # The kubelet's own disks are those that are mounted at or above its directory for pods.
    kubelet_devices = {mount.device for mount in table if pods_prefix.startswith(f"{mount.point.rstrip('/')}/")}
    points_by_device: dict[str, list[str]] = {}
    for mount in table:
        is_volume = mount.fs_type not in _IN_MEMORY and mount.device not in kubelet_devices
        if is_volume and mount.point.startswith((pods_prefix, plugins_prefix)):
            points_by_device.setdefault(mount.device, []).append(mount.point)
    return list(points_by_device.values())


def disks(root: Path) -> list[str]:
    """Return one mount point of each file system on a block device. Blocks. Raises OSError."""
    point_by_device: dict[str, str] = {}
    for mount in _read_mount_table(root):
        if mount.source.startswith("/dev/") or mount.fs_type == "zfs":
            point_by_device.setdefault(mount.device, mount.point)
    return list(point_by_device.values())


def _read_mount_table(root: Path) -> Iterator[_MountEntry]:
    for fields in mounts.table(root / "proc/self/mountinfo", _MAX_FIELDS):
        separator = fields.index("-", _FIXED_FIELDS)
        fs_type, source = fields[separator + 1 : separator + 3]
        yield _MountEntry(device=fields[2], point=fields[4], fs_type=fs_type, source=source)
