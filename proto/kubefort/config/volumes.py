"""Validate a component's volumes, and that they make the files in its flags available."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child
from kubefort.kubeadm import hardening
from kubefort.kubeadm.flags import KUBECONFIGS
from kubefort.model.settings.cluster import Cluster, FlagValue, Volume, arguments
from kubefort.system.paths import ETCD_DATA, PKI

_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_READ = re.compile(r"(.*-)?((ca|cert|key|crl)?file|(kube)?config)|tls-sni-cert-key|allow-metric-labels-manifest")
_NOT_FILES = ("runtime-config", "use-legacy-policy-config")
_WRITTEN = ("audit-log-path", "log-file", "log-outputs", "write-config-to")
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
        return [_same("etcd-data", str(ETCD_DATA), False), _same("etcd-certs", f"{PKI}/etcd", False)]
    found = [_same("kubeconfig", KUBECONFIGS[component])] if component in KUBECONFIGS else []
    if component != "kube-scheduler":
        found += [_same("k8s-certs", str(PKI)), _same("ca-certs", "/etc/ssl/certs")]
        found += [_same(path[1:].replace("/", "-"), path) for path in _TRUST_STORE]
    if component == "kube-controller-manager":
        found.append(_same("flexvolume-dir", _FLEXVOLUMES, False))
    return found


def _same(name: str, path: str, read_only: bool = True) -> Volume:
    return Volume(name, path, path, read_only)


def volume_problems(path: str, volumes: Sequence[Volume]) -> Iterator[ConfigProblem]:
    """Yield the problems that would make Kubernetes reject a pod with these volumes."""
    for number, volume in enumerate(volumes):
        if not _NAME.fullmatch(volume.name):
            yield ConfigProblem(f"{path}[{number}].name", f'"{volume.name}" must be lower-case letters, digits and "-"')
        for key, value in (("hostPath", volume.host_path), ("mountPath", volume.mount_path)):
            if not value.startswith("/") or ".." in value.split("/") or ":" in value or not value.isprintable():
                yield ConfigProblem(
                    f"{path}[{number}].{key}", f'"{value}" must be an absolute path without ".." and ":"'
                )
        if PurePosixPath(volume.mount_path) == PurePosixPath("/"):
            yield ConfigProblem(f"{path}[{number}].mountPath", "a volume at / would hide the component's own files")
    names = [each.name for each in volumes]
    targets = [str(PurePosixPath(each.mount_path)) for each in volumes]
    for what, values in (("volume name", names), ("mount path", targets)):
        yield from (
            ConfigProblem(path, f"duplicate {what} {each}") for each, count in Counter(values).items() if count > 1
        )


def named_files(flags: Mapping[str, FlagValue]) -> Iterator[tuple[str, str]]:
    """Yield (flag, path) for each file that the flags name."""
    for flag, value in arguments(flags):
        if flag in _WRITTEN or (_READ.fullmatch(flag) and flag not in _NOT_FILES):
            listed = value.partition(":")[0] if flag == "tls-sni-cert-key" else value
            for file in listed.split(",") if flag in ("tls-sni-cert-key", "log-outputs") else (listed,):
                if file and not (flag in _WRITTEN and file in ("-", "default", "stderr", "stdout", "systemd/journal")):
                    yield flag, file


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
    path = f"components.{component}"
    own = (*settings.extra_volumes, *patched)
    usual = (*default_volumes(component), *hardening.volumes(component, cluster))
    volumes = [*(each for each in usual if each.name not in {v.name for v in own}), *own]
    data = [("data-dir", defaults["data-dir"])] if "data-dir" in defaults else []
    written = ("data-dir", *_WRITTEN)
    hidden = [file for flag, file in (*named_files(defaults), *data) if not _intact(file, volumes, flag in written)]
    if hidden:
        message = f"{component} would lose access to the host's {hidden[0]}; use another volume name or mount path"
        yield ConfigProblem(f"{path}.extraVolumes", message)
    for flag, file in named_files(settings.extra_args):
        here = child(f"{path}.extraArgs", flag)
        volume = _holder(file, volumes)
        add = f"add {PurePosixPath(file).parent} to extraVolumes"
        if not file.startswith("/"):
            yield ConfigProblem(here, f'"{file}" must be an absolute path')
        elif file.startswith("/dev/"):
            continue
        elif flag not in _WRITTEN:
            provided = file in {each.path for each in cluster.files}
            if volume is None and not provided:
                message = f"no volume mounts {file}, so a container cannot read it; {add}, or list it in files"
                yield ConfigProblem(here, message, "warning" if modes == {"systemd"} else "error")
            elif volume is not None and provided and not _intact(file, volumes, written=False):
                source = PurePosixPath(volume.host_path, PurePosixPath(file).relative_to(volume.mount_path))
                if str(source) not in {each.path for each in cluster.files}:
                    yield ConfigProblem(here, f"the volume {volume.name} hides {file}; in files, use the path {source}")
        elif volume is None:
            message = f"no volume mounts {file}, so it cannot be written to the host; {add} with readOnly: false"
            yield ConfigProblem(here, message, "error" if "systemd" in modes else "warning")
        elif volume.read_only:
            yield ConfigProblem(here, f"{file} is in the read-only volume {volume.name}; set readOnly: false")


def _holder(file: str, volumes: Sequence[Volume]) -> Volume | None:
    """Return the volume through which the component sees the file. Of two at the same path, the last one counts."""
    holders = [volume for volume in reversed(volumes) if PurePosixPath(file).is_relative_to(volume.mount_path)]
    return max(holders, key=lambda each: len(PurePosixPath(each.mount_path).parts), default=None)


def _intact(file: str, volumes: Sequence[Volume], written: bool) -> bool:
    """Return whether the component sees the host's file at the same path."""
    volume = _holder(file, volumes)
    if volume is None or (written and volume.read_only):
        return False
    return PurePosixPath(volume.host_path) == PurePosixPath(volume.mount_path)
