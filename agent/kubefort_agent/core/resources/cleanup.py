"""Remove what a cluster leaves on a host: processes, mounts, directories, network devices and firewall chains."""

import contextlib
import os
import shutil
import tempfile
import time
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import file_status
from kubefort.system.paths import ARTIFACTS, ETCD_DATA, KUBERNETES
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.system.host import Host
from kubefort_agent.system.mounts import mounted_below, network_namespaces
from kubefort_agent.system.network import firewall, loopback_delay, policy_rules, proxy_rules, tunnel
from kubefort_agent.system.pods.pod_networks import CNI_CONFIGURATIONS

DIRECTORIES = (
    "/etc/kubernetes",
    "/var/lib/kubelet",
    "/var/lib/etcd",
    CNI_CONFIGURATIONS,
    "/var/lib/cni",
    "/var/log/pods",
    "/var/log/containers",
    "/opt/kubefort",
    "/usr/libexec/kubernetes",  # kubelet creates its volume plugin directory here
    "/var/lib/kubefort/secrets",
    "/var/lib/kubefort/units",
    "/var/lib/kubefort/docker-images",
    "/var/lib/kubefort/artifacts",
    "/var/lib/kubefort-vip",
)
SHARED = (str(KUBERNETES), CNI_CONFIGURATIONS, "/usr/libexec/kubernetes")
"""Directories in which operators and add-ons also keep files. A reset moves what is left there to DIRECTORY.reset-*."""
KUBEADM_CREDENTIALS = (
    "admin.conf",
    "super-admin.conf",
    "kubelet.conf",
    "controller-manager.conf",
    "scheduler.conf",
    "pki/ca.key",
    "pki/sa.key",
    "pki/front-proxy-ca.key",
    "pki/front-proxy-client.key",
    "pki/apiserver.key",
    "pki/apiserver-kubelet-client.key",
    "pki/apiserver-etcd-client.key",
    "pki/etcd/ca.key",
    "pki/etcd/server.key",
    "pki/etcd/peer.key",
    "pki/etcd/healthcheck-client.key",
)
"""Files below /etc/kubernetes that an adopted host must not keep. The coordinator has or can reissue each of them."""
DEVICES = ("cni0",)
POD_SLICE = "kubepods.slice"


def unused_directories(host: Host) -> tuple[str, ...]:
    """Return the DIRECTORIES that contain no files yet. A later reset may remove their contents."""
    return tuple(directory for directory in DIRECTORIES if not _is_used(host, directory))


def _is_used(host: Host, directory: str) -> bool:
    """Return whether a directory contains files. Old copies of etcd data do not count."""
    path = host.path(directory)
    if directory != str(ETCD_DATA):
        return _has_files(path)
    entries = [host.path(ETCD_DATA / name) for name in old_etcd_data.in_use(path)]
    return any(file_status.is_file(entry) or _has_files(entry) for entry in entries)


def _has_files(directory: Path) -> bool:
    return any(names for _, _, names in os.walk(directory))


async def stop(host: Host) -> None:
    """Stop kubelet and all pods, and unmount their volumes so that their files can be removed."""
    await host.systemd.stop("kubelet.service")
    with contextlib.suppress(CommandFailed):
        await host.containerd.remove_containers()
    # containerd does not list a container that runc was still creating.
    await host.systemd.kill(POD_SLICE)
    namespace_mounts = network_namespaces(host.root)
    volume_mounts = mounted_below(host.root, ("/var/lib/kubelet",))
    # A mount point with stacked mounts is listed once for each of them, so all get unmounted.
    for mount_point in (*volume_mounts, *namespace_mounts):
        await run("umount", "--lazy", mount_point, check=False)
        if mount_point in namespace_mounts:
            with contextlib.suppress(OSError):
                host.path(mount_point).unlink()


def prune_artifacts(host: Host, digests: set[str]) -> None:
    """Remove the cached artifacts, including partial downloads, whose SHA-256 is not in `digests`."""
    directory = host.path(ARTIFACTS)
    if not file_status.is_dir(directory):
        return
    for file in directory.iterdir():
        if file.name.removesuffix(".part") not in digests:
            file.unlink(missing_ok=True)


def remove_control_groups(root: Path) -> None:
    """Remove the pod cgroups that have no processes."""
    cgroup_root = root / "sys/fs/cgroup"
    for pattern in ("kubepods*", "*/kubepods*"):
        for top_cgroup in cgroup_root.glob(pattern):
            for directory, _, _ in os.walk(top_cgroup, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(directory)


async def _stop_pod_slices(host: Host) -> None:
    """Stop the transient slice units that kubelet's systemd cgroup driver created; they outlive their cgroups.

    Stopping the top slice stops those below it and would kill their processes, so it stays while its cgroup is in use.
    """
    if not file_status.exists(host.path(f"/sys/fs/cgroup/{POD_SLICE}")):
        await host.systemd.stop(POD_SLICE)


async def wipe(host: Host, directories: tuple[str, ...]) -> None:
    """Remove directories, devices and chains, and restart containerd with its original configuration.

    The etcd data directory is removed only if it is empty. Files in SHARED directories are moved, not deleted.
    """
    if str(ETCD_DATA) in directories:
        with contextlib.suppress(OSError):
            host.path(ETCD_DATA).rmdir()
    other_directories = tuple(directory for directory in directories if directory != str(ETCD_DATA))
    await _remove_directories(host, other_directories)
    await _remove_pod_network(host)
    remove_control_groups(host.root)
    await _stop_pod_slices(host)
    await host.systemd.reload()
    await run("systemctl", "try-restart", "containerd.service", check=False, timeout=90)
    host.check_cache.clear()


async def _remove_directories(host: Host, directories: tuple[str, ...]) -> None:
    """Remove directories with their contents. Raises KubefortError if a file system is mounted below one.

    The contents of a directory in SHARED are moved aside first. A mount point, a symlink and CNI_CONFIGURATIONS
    are only emptied.
    """
    mount_points = mounted_below(host.root, directories)
    if mount_points:
        raise KubefortError(
            f"cannot remove directories that contain mounted file systems: {', '.join(sorted(mount_points))}",
            f"run `fuser -vm {mount_points[0]}` to find its users, then `umount {mount_points[0]}`; the reset "
            "continues automatically",
        )
    for directory in directories:
        path = host.path(directory)
        if directory in SHARED and _has_files(path):
            _move_contents_aside(path)
        # containerd exits if the directory of the CNI configurations disappears.
        keep_directory = file_status.is_dir(path) and (
            directory == CNI_CONFIGURATIONS or path.is_mount() or file_status.is_symlink(path)
        )
        targets = list(path.iterdir()) if keep_directory else [path]
        # Use a process: a pod's volume can be too large for the event loop, and too deep for shutil.
        await run("/bin/rm", "-rf", "--", *map(str, targets), timeout=3600)


async def _remove_pod_network(host: Host) -> None:
    """Remove the network devices and the packet filter rules of Kubefort, kubelet and kube-proxy."""
    for device in DEVICES:
        if file_status.exists(host.path(f"/sys/class/net/{device}")):
            await host.routes.remove_link(device)
    await tunnel.remove()
    await firewall.remove_kubernetes()
    await proxy_rules.remove_tables_and_ipvs("none", host.root)
    with contextlib.suppress(CommandFailed):  # without nft, the table cannot exist
        await loopback_delay.remove_table()
        await policy_rules.remove_table()


def _move_contents_aside(directory: Path) -> None:
    """Move the entries to DIRECTORY.reset-*. The directory stays: it may be a mount point or watched by containerd."""
    prefix = time.strftime(f"{directory.name}.reset-%Y%m%dT%H%M%SZ-", time.gmtime())
    target = Path(tempfile.mkdtemp(prefix=prefix, dir=directory.parent))
    for entry in sorted(directory.iterdir()):
        shutil.move(entry, target / entry.name)
