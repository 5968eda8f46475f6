"""Check what the settings of the kubelet and kube-proxy require of the host."""

import asyncio
import contextlib
import platform
import re
import shutil

from kubefort.errors import KubefortError
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.adopted import flags_in
from kubefort.kubeadm.certificates import KUBELET_SERVING, certificate
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import arguments
from kubefort.model.settings.removed_flags import REMOVED_FLAGS
from kubefort.model.versions import parse
from kubefort.system import file_status

from kubefort_agent.core.resources import binary
from kubefort_agent.core.resources.smoke_test import SmokeTest, SmokeTestVerdict
from kubefort_agent.features.adopt.running_kubelet import planned_unit
from kubefort_agent.system.host import Host
from kubefort_agent.system.kubelet import own_flags
from kubefort_agent.system.packages import install_command

NFTABLES_KERNEL = (5, 13)
_PROXY_TOOLS = {"nftables": ("nft", "nftables"), "ipvs": ("ipset", "ipset")}
"""kube-proxy's mode → the binary that it runs, and the package that has it."""
_NO_LOGS = "`kubectl logs` and `kubectl exec` will fail for pods on this host"


async def named_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the files that the kubelet's settings name exist. Without its resolvConf, no pod can start."""
    settings = kubelet.chosen(spec.cluster)
    provided_by_cluster = {file.path for file in spec.cluster.files}
    checks = []
    for field in kubelet.FILE_FIELDS:
        path = settings.get(field)
        if path and path not in provided_by_cluster and not file_status.exists(host.path(path)):
            message = f"{path} not found (kubelet.{field})"
            checks.append(Check("KubeletFile", "error", message, "create the file, or remove the setting"))
    return checks


async def flags(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the kubelet starts with the flags of the host's owner and of cluster.yaml (KubeletFlags).

    A new host downloads the kubelet for this. A member tries a new one in the smoke test of its upgrade.
    """
    unit = planned_unit(host.root, spec)
    owner_flags = own_flags.read(host.root, unit)
    version = parse(spec.cluster.kubernetes_version)
    extra_args = spec.cluster.component("kubelet").extra_args
    cluster_flags = tuple(f"--{flag}={value}" for flag, value in arguments(extra_args))
    failure = _describe_removed_flags(owner_flags, version.minor)
    unchecked = list(owner_flags.unchecked)

    artifact = _kubelet_binary(spec)
    has_flags = bool(owner_flags.words or cluster_flags)
    is_new_host = not spec.adopted and not spec.reaches("prepared")
    if artifact and has_flags and is_new_host and not failure:
        try:
            failure, unchecked = await _try_kubelet(host, artifact, cluster_flags, unit)
        except (KubefortError, OSError) as error:
            unchecked.append(f"its flags: {error}")

    checks = []
    if failure:
        checks.append(
            Check("KubeletFlags", "error", f"kubelet {version} {failure}", "remove or correct each named flag")
        )
    hint = "if the kubelet does not start, see `journalctl -u kubelet`"
    for subject in unchecked:
        checks.append(Check("KubeletFlags", "warning", f"not checked: the kubelet with {subject}", hint))
    return checks


def _describe_removed_flags(owner_flags: own_flags.OwnFlags, minor: int) -> str | None:
    """Name the owner's flags that the kubelet of Kubernetes 1.`minor` no longer has, or return None."""
    descriptions = []
    for flag in flags_in(owner_flags.words):
        removed_in = REMOVED_FLAGS["kubelet"].get(flag)
        if removed_in is not None and removed_in <= minor:
            descriptions.append(f"no longer has {owner_flags.locate(f'--{flag}')}")
    return ", ".join(descriptions) or None


def _kubelet_binary(spec: NodeSpec) -> Artifact | None:
    for artifact in spec.artifacts:
        if artifact.kind == "binary" and artifact.name == "kubelet":
            return artifact
    return None


async def _try_kubelet(host: Host, artifact: Artifact, cluster_flags: tuple[str, ...], unit: str) -> SmokeTestVerdict:
    """Install the kubelet temporarily, run its smoke test, and leave nothing behind."""
    source = await host.source.artifact(artifact)
    path = binary.Binary(artifact, "smoke-test").path
    new_directories = [host.path(parent) for parent in path.parents if not file_status.exists(host.path(parent))]
    try:
        await asyncio.to_thread(binary.install, source, host.path(path))
        smoke_test = SmokeTest(
            id="", artifact=artifact, runner="host", command=(str(path), "--version"), flags=cluster_flags, unit=unit
        )
        return await smoke_test.verdict(host)
    finally:
        with contextlib.suppress(OSError):
            host.path(path).unlink(missing_ok=True)
            for directory in new_directories:
                directory.rmdir()


async def graceful_shutdown(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the kubelet cannot learn of a shutdown, for which it needs D-Bus and systemd-logind."""
    if not kubelet.shutdown_seconds(spec.cluster):
        return []
    effect = "pods will not be stopped gracefully when the host shuts down"
    if not file_status.exists(host.path("/run/dbus/system_bus_socket")):
        return [Check("GracefulShutdown", "warning", f"D-Bus is not running; {effect}", install_command(host, "dbus"))]
    if (await host.systemd.show("systemd-logind.service")).masked:
        hint = "systemctl unmask systemd-logind"
        return [Check("GracefulShutdown", "warning", f"systemd-logind is masked; {effect}", hint)]
    return []


async def serving_certificate(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the kubelet's serving certificate will lack the address at which the API server reaches the kubelet."""
    if node_ip := kubelet.unverifiable_address(spec.cluster, spec.node.address):
        message = f"the kubelet's --node-ip is {node_ip}, but its certificate is for {spec.node.address}; {_NO_LOGS}"
        hint = "set the host's address in cluster.yaml instead, or set kubeletServingCertificates: signed"
        return [Check("KubeletCertificate", "warning", message, hint)]
    serving = certificate(KUBELET_SERVING, spec.cluster, spec.node, spec.peers)
    lacks_address = serving is not None and not serving.ip_addresses
    if not lacks_address or spec.cluster.kubelet_serving_certificates != "verified":
        return []
    message = f"{spec.node.address} is also an address of the API, so a worker gets no certificate for it; {_NO_LOGS}"
    hint = "remove the address from certSans and endpoint, or set kubeletServingCertificates: signed"
    return [Check("KubeletCertificate", "warning", message, hint)]


async def proxy(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the kernel for kube-proxy's mode, and the tool that kube-proxy runs if it has no image."""
    mode = proxy_mode(spec.cluster)
    release = platform.release()
    kernel_version = tuple(int(part) for part in re.findall(r"\d+", release)[:2])
    checks = []
    if mode == "nftables" and kernel_version < NFTABLES_KERNEL:
        message = f"kernel {release} is too old for kube-proxy's nftables mode (requires 5.13 or later)"
        checks.append(Check("KubeProxy", "error", message, "upgrade the kernel, or set kubeProxy.mode: iptables"))
    if mode in _PROXY_TOOLS and spec.cluster.component(PROXY).run_mode == "systemd":
        tool, package = _PROXY_TOOLS[mode]
        if shutil.which(tool) is None:
            checks.append(Check("KubeProxy", "error", f"{tool} not found in PATH", install_command(host, package)))
    return checks


CHECKS = {
    "KubeletFile": named_files,
    "KubeletFlags": flags,
    "GracefulShutdown": graceful_shutdown,
    "KubeletCertificate": serving_certificate,
    "KubeProxy": proxy,
}
