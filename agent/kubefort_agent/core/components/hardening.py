"""Add the flags, mounts and files of kubefort.kubeadm.hardening to a component."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import yaml
from kubefort.kubeadm import hardening
from kubefort.model.settings.cluster import Cluster, arguments

from kubefort_agent.core.components.component import Component, Mount
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.kept import Kept
from kubefort_agent.core.resources.secret import Secret


def hardened(component: Component, cluster: Cluster) -> Component:
    """Return the component with what `encryptionAtRest`, `profiling` and `profile` add to it."""
    name = component.name
    flags = hardening.flags(name, cluster)
    if not flags:
        return component
    mounts = list(component.mounts)
    settings = list(component.settings)
    for volume in hardening.volumes(name, cluster):
        mounts.append(Mount(volume.name, volume.host_path, volume.mount_path, volume.read_only))
        if not volume.read_only:
            settings.append(Directory(Path(volume.host_path), 0o700))
    for path, content in hardening.documents(name, cluster).items():
        settings.append(File(path, yaml.safe_dump(content).encode(), 0o600))
    return replace(
        component, args=arguments(dict(component.args) | flags), mounts=tuple(mounts), settings=tuple(settings)
    )


def still_used(cluster: Cluster) -> Iterator[Resource]:
    """Keep the files of a setting that is off if `extraArgs` name them: the API server cannot start without them.

    A cluster that Kubefort created has such flags after another coordinator has adopted it.
    """
    flag_values = {value for _, value in arguments(cluster.component("kube-apiserver").extra_args)}
    if str(hardening.ENCRYPTION_CONFIG) in flag_values and not cluster.encryption_at_rest:
        yield Kept(Secret(hardening.ENCRYPTION_CONFIG, ""))
    for path in (hardening.AUDIT_POLICY, hardening.ADMISSION_CONFIG):
        if str(path) in flag_values and path not in hardening.documents("kube-apiserver", cluster):
            yield Kept(File(path, b""))
