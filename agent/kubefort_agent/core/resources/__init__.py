"""Resources: the parts of a host that the agent manages. Each has a desired state, a diff, an apply and an undo."""

from __future__ import annotations

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.container import Container
from kubefort_agent.core.resources.containerd_config import ContainerdConfig, CrictlConfig
from kubefort_agent.core.resources.coordinator import BundleCopy, CoordinatorUnit
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.core.resources.etcd_origin import EtcdOrigin
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.firewall import Firewall
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.kubectl import KubectlConfig
from kubefort_agent.core.resources.kubelet_files import KubeletFiles
from kubefort_agent.core.resources.link import Link
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.core.resources.module import Module
from kubefort_agent.core.resources.package_version import PackageVersion
from kubefort_agent.core.resources.packages import Installed, Packages
from kubefort_agent.core.resources.plugin_links import PluginLinks
from kubefort_agent.core.resources.required_binary import RequiredBinary
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.snapshot import Snapshot
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.stop_barrier import StopBarrier
from kubefort_agent.core.resources.swap import NoSwap
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.core.resources.unit import KubeletUnit, Unit

__all__ = [
    "Binary",
    "BundleCopy",
    "CertificateFiles",
    "Container",
    "ContainerdConfig",
    "CoordinatorUnit",
    "CrictlConfig",
    "Directory",
    "DockerImage",
    "EtcdData",
    "EtcdOrigin",
    "File",
    "Firewall",
    "Image",
    "Installed",
    "Kubeconfig",
    "KubectlConfig",
    "KubeletFiles",
    "KubeletUnit",
    "Link",
    "LiveFile",
    "Masquerade",
    "Module",
    "NoSwap",
    "PackageVersion",
    "Packages",
    "PluginLinks",
    "PodRoutes",
    "RequiredBinary",
    "Resource",
    "Secret",
    "Snapshot",
    "StaticPod",
    "StopBarrier",
    "Sysctl",
    "Unit",
]
