"""Resources: the parts of a host that the agent manages. Each has a desired state, a diff, an apply and an undo."""

from __future__ import annotations

from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.binary import Binary
from kubefort_agent.resources.certificate import CertificateFiles
from kubefort_agent.resources.container import Container
from kubefort_agent.resources.containerd_config import ContainerdConfig, CrictlConfig
from kubefort_agent.resources.coordinator import BundleCopy, CoordinatorUnit
from kubefort_agent.resources.directory import Directory
from kubefort_agent.resources.docker_image import DockerImage
from kubefort_agent.resources.etcd_data import EtcdData
from kubefort_agent.resources.etcd_origin import EtcdOrigin
from kubefort_agent.resources.file import File
from kubefort_agent.resources.firewall import Firewall
from kubefort_agent.resources.image import Image
from kubefort_agent.resources.kubeconfig import Kubeconfig
from kubefort_agent.resources.kubectl import KubectlConfig
from kubefort_agent.resources.kubelet_files import KubeletFiles
from kubefort_agent.resources.link import Link
from kubefort_agent.resources.live_file import LiveFile
from kubefort_agent.resources.masquerade import Masquerade
from kubefort_agent.resources.module import Module
from kubefort_agent.resources.package_version import PackageVersion
from kubefort_agent.resources.packages import Installed, Packages
from kubefort_agent.resources.plugin_links import PluginLinks
from kubefort_agent.resources.required_binary import RequiredBinary
from kubefort_agent.resources.route import PodRoutes
from kubefort_agent.resources.secret import Secret
from kubefort_agent.resources.snapshot import Snapshot
from kubefort_agent.resources.static_pod import StaticPod
from kubefort_agent.resources.stop_barrier import StopBarrier
from kubefort_agent.resources.swap import NoSwap
from kubefort_agent.resources.sysctl import Sysctl
from kubefort_agent.resources.unit import KubeletUnit, Unit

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
