"""Validate a component's volumes, and that they make the files in its flags available."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import flag_path
from kubefort.kubeadm import hardening
from kubefort.kubeadm.flags import KUBECONFIGS
from kubefort.model.settings.cluster import Cluster, FlagValue, Volume, arguments
from kubefort.system.paths import ETCD_DATA, PKI

_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_INPUT_FLAGS = re.compile(r"(.*-)?((ca|cert|key|crl)?file|(kube)?config)|tls-sni-cert-key|allow-metric-labels-manifest")
"""The flags that name a file which the component reads, except for _NOT_FILE_FLAGS."""
_NOT_FILE_FLAGS = ("runtime-config", "use-legacy-policy-config")
_OUTPUT_FLAGS = ("audit-log-path", "log-file", "log-outputs", "write-config-to")
"""The flags that name a file which the component writes, or one of _STREAMS."""
_STREAMS = ("-", "default", "stderr", "stdout", "systemd/journal")
_TRUST_STORE = (
    "/etc/ca-certificates",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/usr/local/share/ca-certificates",
    "/usr/share/ca-certificates",
)
_FLEXVOLUMES = "/usr/libexec/kubernetes/kubelet-plugins/volume/exec"


def default_volumes(component: str) -> list[Volume]:
    """Return the volumes that a control-plane component has by default, on any distribution and in any version."""
    if component == "etcd":
        return [
            _at_same_path("etcd-data", str(ETCD_DATA), read_only=False),
            _at_same_path("etcd-certs", f"{PKI}/etcd", read_only=False),
        ]
    volumes = []
    if component in KUBECONFIGS:
        volumes.append(_at_same_path("kubeconfig", KUBECONFIGS[component]))
    if component != "kube-scheduler":
        volumes.append(_at_same_path("k8s-certs", str(PKI)))
        volumes.append(_at_same_path("ca-certs", "/etc/ssl/certs"))
        for path in _TRUST_STORE:
            name = path.removeprefix("/").replace("/", "-")
            volumes.append(_at_same_path(name, path))
    if component == "kube-controller-manager":
        volumes.append(_at_same_path("flexvolume-dir", _FLEXVOLUMES, read_only=False))
    return volumes


def _at_same_path(name: str, path: str, *, read_only: bool = True) -> Volume:
    return Volume(name, host_path=path, mount_path=path, read_only=read_only)


def volume_problems(path: str, volumes: Sequence[Volume]) -> Iterator[ConfigProblem]:
    """Yield the problems that would make Kubernetes reject a pod with these volumes."""
    for index, volume in enumerate(volumes):
        volume_path = f"{path}[{index}]"
        if not _NAME.fullmatch(volume.name):
            yield ConfigProblem(f"{volume_path}.name", f'"{volume.name}" must be lower-case letters, digits and "-"')
        for key, value in (("hostPath", volume.host_path), ("mountPath", volume.mount_path)):
            if not _is_mountable(value):
                yield ConfigProblem(f"{volume_path}.{key}", f'"{value}" must be an absolute path without ".." and ":"')
        if PurePosixPath(volume.mount_path) == PurePosixPath("/"):
            yield ConfigProblem(f"{volume_path}.mountPath", "a volume at / would hide the component's own files")

    for name in _duplicates([volume.name for volume in volumes]):
        yield ConfigProblem(path, f"duplicate volume name {name}")
    for mount_path in _duplicates([str(PurePosixPath(volume.mount_path)) for volume in volumes]):
        yield ConfigProblem(path, f"duplicate mount path {mount_path}")


def _is_mountable(path: str) -> bool:
    return path.startswith("/") and ".." not in path.split("/") and ":" not in path and path.isprintable()


def _duplicates(values: Sequence[str]) -> list[str]:
    return [value for value, count in Counter(values).items() if count > 1]


def named_files(flags: Mapping[str, FlagValue]) -> Iterator[tuple[str, str]]:
    """Yield (flag, path) for each file that the flags name."""
    for flag, value in arguments(flags):
        is_output = flag in _OUTPUT_FLAGS
        is_input = _INPUT_FLAGS.fullmatch(flag) and flag not in _NOT_FILE_FLAGS
        if not is_input and not is_output:
            continue
        for file in _paths_in(flag, value):
            is_stream = is_output and file in _STREAMS
            if file and not is_stream:
                yield flag, file


def _paths_in(flag: str, value: str) -> list[str]:
    if flag == "tls-sni-cert-key":
        # The value is CERT,KEY or CERT,KEY:DOMAINS.
        return value.partition(":")[0].split(",")
    if flag == "log-outputs":
        return value.split(",")
    return [value]


def file_problems(
    component: str, cluster: Cluster, defaults: Mapping[str, str], patched: Sequence[Volume], modes: set[str]
) -> Iterator[ConfigProblem]:
    """Yield a problem for each file that a control-plane component needs and cannot reach.

    Args:
        defaults: The default flags that the component keeps.
        patched: The volumes that its patch adds.
        modes: Its run modes on all hosts. A unit can read the host's files without a volume.
    """
    settings = cluster.component(component)
    volumes = _effective_volumes(component, cluster, patched)
    if lost_file := _lost_default_file(defaults, volumes):
        message = f"{component} would lose access to the host's {lost_file}; use another volume name or mount path"
        yield ConfigProblem(f"components.{component}.extraVolumes", message)

    provided_files = {file.path for file in cluster.files}
    for flag, file in named_files(settings.extra_args):
        path = flag_path(component, flag)
        if not file.startswith("/"):
            yield ConfigProblem(path, f'"{file}" must be an absolute path')
        elif file.startswith("/dev/"):
            continue
        elif flag in _OUTPUT_FLAGS:
            yield from _output_file_problems(path, file, volumes, modes)
        else:
            yield from _input_file_problems(path, file, volumes, modes, provided_files)


def _effective_volumes(component: str, cluster: Cluster, patched: Sequence[Volume]) -> list[Volume]:
    """Return all volumes of a component. One of the operator's replaces the default volume that has its name."""
    added = (*cluster.component(component).extra_volumes, *patched)
    added_names = {volume.name for volume in added}
    defaults = (*default_volumes(component), *hardening.volumes(component, cluster))
    remaining = [volume for volume in defaults if volume.name not in added_names]
    return [*remaining, *added]


def _lost_default_file(defaults: Mapping[str, str], volumes: Sequence[Volume]) -> str | None:
    """Return the first path in the default flags that the component cannot use with these volumes, if there is one."""
    for flag, file in named_files(defaults):
        if not _sees_host_file(file, volumes, needs_write=flag in _OUTPUT_FLAGS):
            return file
    data_directory = defaults.get("data-dir")
    if data_directory and not _sees_host_file(data_directory, volumes, needs_write=True):
        return data_directory
    return None


def _input_file_problems(
    path: str, file: str, volumes: Sequence[Volume], modes: set[str], provided_files: Collection[str]
) -> Iterator[ConfigProblem]:
    """Check that the component can read `file`. `provided_files` are the paths in `files`, which Kubefort mounts."""
    volume = _volume_of(file, volumes)
    if volume is None:
        if file not in provided_files:
            # A systemd unit reads the host's files without a volume.
            runs_only_as_unit = modes == {"systemd"}
            advice = f"add {PurePosixPath(file).parent} to extraVolumes, or list it in files"
            message = f"no volume mounts {file}, so a container cannot read it; {advice}"
            yield ConfigProblem(path, message, "warning" if runs_only_as_unit else "error")
    elif file in provided_files and not _sees_host_file(file, volumes, needs_write=False):
        # The volume shows another directory of the host at this path, so the file must be provided there.
        path_on_host = PurePosixPath(volume.host_path, PurePosixPath(file).relative_to(volume.mount_path))
        if str(path_on_host) not in provided_files:
            yield ConfigProblem(path, f"the volume {volume.name} hides {file}; in files, use the path {path_on_host}")


def _output_file_problems(path: str, file: str, volumes: Sequence[Volume], modes: set[str]) -> Iterator[ConfigProblem]:
    """Check that the component can write `file` to the host."""
    volume = _volume_of(file, volumes)
    if volume is None:
        advice = f"add {PurePosixPath(file).parent} to extraVolumes with readOnly: false"
        message = f"no volume mounts {file}, so it cannot be written to the host; {advice}"
        # A container can still write the file to its own file system.
        yield ConfigProblem(path, message, "error" if "systemd" in modes else "warning")
    elif volume.read_only:
        yield ConfigProblem(path, f"{file} is in the read-only volume {volume.name}; set readOnly: false")


def _volume_of(file: str, volumes: Sequence[Volume]) -> Volume | None:
    """Return the volume through which the component sees the file: the deepest, and of equally deep ones the last."""
    containing = [volume for volume in reversed(volumes) if PurePosixPath(file).is_relative_to(volume.mount_path)]
    return max(containing, key=lambda volume: len(PurePosixPath(volume.mount_path).parts), default=None)


def _sees_host_file(file: str, volumes: Sequence[Volume], *, needs_write: bool) -> bool:
    """Return whether the component sees the host's file at the same path, and can write it if it needs to."""
    volume = _volume_of(file, volumes)
    if volume is None or (needs_write and volume.read_only):
        return False
    return PurePosixPath(volume.host_path) == PurePosixPath(volume.mount_path)
