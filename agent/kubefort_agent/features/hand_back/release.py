"""Make a host independent of the agent and of its package. Nothing is restarted, and every step can be repeated.

Most of what the agent has written needs no change, because it is where kubeadm or systemd expects it.
"""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import yaml
from kubefort.config import kubectl, kubectl_yaml
from kubefort.disks import guard
from kubefort.errors import KubefortError
from kubefort.kubeadm.certificates import KUBELET_SERVING_CRT
from kubefort.kubeadm.kubelet import chosen, gets_serving_certificate
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import file_status, files, paths
from kubefort.system.process import run

from kubefort_agent.core.components import kubelet, stagger
from kubefort_agent.core.resources import binary, resolv_conf, secret, starts, sysctl
from kubefort_agent.features.hand_back import kubeadm_patches, saved_routes
from kubefort_agent.system import Host, facts, header
from kubefort_agent.system.runtimes.containerd_config import BUNDLED_UNIT
from kubefort_agent.system.runtimes.installations import CNI_RECORDS
from kubefort_agent.system.systemd import UNITS

_KEPT_SUFFIX = ".handed-back"
"""A purge of the package keeps a directory with this suffix."""
_RECORDS = (starts.RECORDS, paths.EDITS, CNI_RECORDS, sysctl.SAVED_VALUES, kubectl.DIRECTORY)
"""What the agent remembers of its changes. A later adoption must find none of it, and take the files as the owner's."""
_NEEDED_PACKAGES = ("ca-certificates", "conntrack", "iproute2", "iptables", "kmod", "nftables")
"""The dependencies of Kubefort's package that the node needs too."""


async def release(host: Host, spec: NodeSpec) -> None:
    """Leave the host to its owner. Raises KubefortError or OSError."""
    has_selinux = (await facts.gather(host.root)).selinux
    has_routes = await saved_routes.save(host, spec)
    if has_routes:
        await run("/bin/sh", str(host.path(paths.POD_ROUTES_SCRIPT)), timeout=300)  # fail now, not at the next boot
    _keep_serving_certificate(host, spec)
    _write_patches(host, spec, selinux=has_selinux)
    await asyncio.to_thread(_install_binaries, host)
    if has_selinux and shutil.which("restorecon"):
        await run("restorecon", "-R", str(host.path(binary.LINKS)), timeout=60)
    await asyncio.to_thread(_remove_headers, host)
    _detach_units(host)
    await host.systemd.reload()
    if has_routes:
        await host.systemd.start(saved_routes.UNIT)
    await _keep_packages()
    _forget_changes(host)


def _keep_serving_certificate(host: Host, spec: NodeSpec) -> None:
    """Let the kubelet find its certificate once `kubeadm upgrade` has dropped tlsCertFile from its configuration.

    It would otherwise sign one itself, which the API servers that are not yet upgraded reject.
    """
    if not gets_serving_certificate(spec.cluster):
        return
    for suffix in (".key", ".crt"):
        default_path = KUBELET_SERVING_CRT.with_name(f"kubelet{suffix}")
        files.link(host.path(default_path), KUBELET_SERVING_CRT.with_suffix(suffix).name)


def _write_patches(host: Host, spec: NodeSpec, *, selinux: bool) -> None:
    kubelet_config = yaml.safe_load(host.path(kubelet.KUBELET_CONFIG).read_bytes())
    if "resolvConf" not in chosen(spec.cluster):
        kubelet_config["resolvConf"] = str(_keep_resolv_conf(host, spec))
    patches = kubeadm_patches.patches(spec, kubelet_config, selinux=selinux)
    directory = host.path(paths.KUBEADM_PATCHES)
    if file_status.is_dir(directory) and set(files.visible(directory)) - patches.keys():
        files.set_aside(directory, f"{directory.name}.old")  # from an earlier hand-back, and possibly edited since
    files.make_directory(directory, 0o700)
    for name, patch in patches.items():
        files.write(directory / name, kubectl_yaml.dump(patch), 0o600)


def _keep_resolv_conf(host: Host, spec: NodeSpec) -> Path:
    """Return the file from which pods get their name servers from now on.

    No agent will update the filtered copy that the running kubelet reads. If the filter drops nothing, the copy
    becomes a link to its source.
    """
    copy = kubelet.pod_resolv_conf(spec)
    servers = copy.upstream(host).servers
    for source in resolv_conf.SOURCES:
        if servers and resolv_conf.parse(host.path(source)).servers == servers:
            files.link(host.path(resolv_conf.PATH), str(source))
            return source
    return resolv_conf.PATH


def _install_binaries(host: Host) -> None:
    """Replace each link to a binary of the bundle by that binary, and then delete the bundle's directory."""
    for link in sorted(host.path(binary.LINKS).glob("*")):
        if not file_status.is_symlink(link) or not link.readlink().is_relative_to(binary.DIRECTORY):
            continue
        source = host.path(link.readlink())
        if not file_status.exists(source):
            raise KubefortError(
                f"cannot keep {binary.LINKS / link.name}: {link.readlink()} is missing",
                "copy that binary from the bundle or from another host; the agent retries automatically",
            )
        if not binary.install_by_hard_link(source, link):
            binary.install(source, link)
    directory = host.path(binary.DIRECTORY)
    for version in directory.glob("v*"):
        shutil.rmtree(version)
    with contextlib.suppress(OSError):  # the owner may have put something there
        directory.rmdir()


def _remove_headers(host: Host) -> None:
    """Remove the comments that say that Kubefort manages a file."""
    for file in _files_that_may_have_headers(host):
        content = file.read_bytes()
        remaining = header.removed(Path("/", file.relative_to(host.root)), content)
        if remaining != content:
            _rewrite_as_unchanged(file, remaining)


def _files_that_may_have_headers(host: Host) -> Iterator[Path]:
    candidates = set(host.path(paths.KUBELET).glob("*"))
    # The last two may be links to another disk, which the search of /etc does not follow.
    for directory in ("/etc", paths.KUBERNETES, paths.CONFIG):
        candidates.update(host.path(directory).rglob("*"))
    for file in sorted(candidates):
        if header.is_allowed_in(file) and not file_status.is_symlink(file) and file_status.is_file(file):
            yield file


def _rewrite_as_unchanged(file: Path, content: bytes) -> None:
    """Rewrite a file and keep its time, so that `kfctl adopt` does not take it for an edit that is not in force."""
    before = file.stat()
    files.rewrite(file, content)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def _detach_units(host: Host) -> None:
    """Take the calls of kubefort-agent out of the units, and the mark that makes an agent manage containerd's."""
    _remove_lines(host.path(UNITS / kubelet.UNIT), starting_with=guard("kubelet"))
    _remove_lines(host.path(UNITS / "containerd.service"), starting_with=BUNDLED_UNIT)
    files.remove(host.path(UNITS / "containerd.service.d/kubefort-disks.conf"))
    files.remove(host.path(stagger.LINK))
    files.remove(host.path(stagger.UNIT_FILE))
    # `systemctl enable` does not sync its link, and no agent will add it again after a power loss.
    files.sync_directory(host.path(UNITS / "multi-user.target.wants"))


def _remove_lines(file: Path, starting_with: str) -> None:
    if not file_status.is_file(file):
        return
    lines = file.read_bytes().splitlines(keepends=True)
    remaining = [line for line in lines if not line.startswith(starting_with.encode())]
    if remaining != lines:
        files.rewrite(file, b"".join(remaining))


async def _keep_packages() -> None:
    """Keep `apt autoremove` from removing what was installed for Kubefort, once that is removed."""
    if shutil.which("apt-mark"):
        for package in _NEEDED_PACKAGES:
            await run("apt-mark", "manual", package, check=False, timeout=120)  # it fails for one that is unknown


def _forget_changes(host: Host) -> None:
    """Delete the agent's records and its cached secrets. Keep the snapshots and the keys that were replaced."""
    for directory in _RECORDS:
        if file_status.is_dir(host.path(directory)):
            shutil.rmtree(host.path(directory))
    cache = host.path(secret.CACHE_DIRECTORY)
    for cached in _files_below(cache):
        if not cached.is_relative_to(host.path(secret.REPLACED)):
            files.remove(cached)
    for kept in (cache, host.path(paths.SNAPSHOTS)):
        if _files_below(kept):
            files.set_aside(kept, f"{kept.name}{_KEPT_SUFFIX}")


def _files_below(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if file_status.is_file(path)]
