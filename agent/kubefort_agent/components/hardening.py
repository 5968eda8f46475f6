"""Add the flags, mounts and files of kubefort.kubeadm.hardening to a component."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import yaml
from kubefort.kubeadm import hardening
from kubefort.model.cluster import Cluster, arguments

from kubefort_agent.components.component import Component, Mount
from kubefort_agent.resources import Directory, File


def hardened(component: Component, cluster: Cluster) -> Component:
    """Return the component with what `encryptionAtRest`, `profiling` and `profile` add to it."""
    name = component.name
    if not (flags := hardening.flags(name, cluster)):
        return component
    volumes, documents = hardening.volumes(name, cluster), hardening.documents(name, cluster)
    mounts = (Mount(each.name, each.host_path, each.mount_path, each.read_only) for each in volumes)
    written = (Directory(Path(each.host_path), 0o700) for each in volumes if not each.read_only)
    files = (File(path, yaml.safe_dump(content).encode(), 0o600) for path, content in documents.items())
    return replace(
        component,
        args=arguments(dict(component.args) | flags),
        mounts=(*component.mounts, *mounts),
        settings=(*component.settings, *written, *files),
    )
