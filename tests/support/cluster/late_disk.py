"""Put a directory of a lab host on a disk of its own, which can be mounted late at a boot.

The disk is a bind mount with a `nofail` entry in /etc/fstab. Its data is on the host's disk, so it loses power with it.
"""

from tests.lab import Host

DISKS = "/var/disks"
NEVER = 86400
"""A delay, in seconds, that only `arrive` ends."""

_UNIT = f"""\
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'n=0; while [ $$n -lt "$$(cat {DISKS}/%i.delay)" ]; do sleep 1; n=$$((n + 1)); done'
"""

_MOVE = """
directory=$1 disk=$2 name=$3
active=$(for unit in kubefort-agent kubefort-coordinator kubelet; do ! systemctl -q is-active $unit || echo $unit; done)
[ -z "$active" ] || systemctl stop $active
mv "$directory" "$disk"
mkdir "$directory"
chmod --reference="$disk" "$directory"
mount --rbind "$disk" "$directory"
echo "$disk $directory none bind,nofail,x-systemd.requires=slow-disk@$name.service" >>/etc/fstab
sync
systemctl daemon-reload
[ -z "$active" ] || systemctl start $active
"""


def disk_of(directory: str) -> str:
    """Return the path at which the disk's data is always visible, mounted or not."""
    return f"{DISKS}/{_name(directory)}"


def move(host: Host, directory: str) -> None:
    """Move a directory to its own disk, and mount that. Restarts the agent, coordinator and kubelet, but no pod."""
    host.run("mkdir", "-p", DISKS)
    host.write("/etc/systemd/system/slow-disk@.service", _UNIT)
    delay(host, directory, 0)
    host.run("sh", "-ec", _MOVE, "sh", directory, disk_of(directory), _name(directory), timeout=120)


def delay(host: Host, directory: str, seconds: int) -> None:
    """Mount the directory's disk this many seconds after every boot from now on. The setting survives a power cut."""
    file = f"{disk_of(directory)}.delay"
    host.run("sh", "-ec", f"echo {seconds} >{file}.new; sync {file}.new; mv {file}.new {file}; sync {DISKS}")


def arrive(host: Host, directory: str) -> None:
    """Let a late disk be mounted within a second, and on time at later boots."""
    delay(host, directory, 0)


def is_mounted(host: Host, directory: str) -> bool:
    return host.run_coded("mountpoint", "-q", directory, check=False)[0] == 0


def _name(directory: str) -> str:
    return directory.strip("/").replace("/", "_")
