"""Check what the settings of the kubelet and kube-proxy require of the host."""

from __future__ import annotations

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

from kubefort_agent.core.resources import binary
from kubefort_agent.core.resources.smoke_test import SmokeTest, SmokeTestVerdict
from kubefort_agent.features.adopt.running_kubelet import planned_unit
from kubefort_agent.system.host import Host
from kubefort_agent.system.kubelet import own_flags
from kubefort_agent.system.packages import install_command

NFTABLES_KERNEL = (5, 13)
_NO_LOGS = "`kubectl logs` and `kubectl exec` will fail for pods on this host"


async def named_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the files that the kubelet's settings name exist. Without its resolvConf, no pod can start."""
    chosen = kubelet.chosen(spec.cluster)
    provided = {file.path for file in spec.cluster.files}
    return [
        Check("KubeletFile", "error", f"{path} not found (kubelet.{field})", "create the file, or remove the setting")
        for field in kubelet.FILE_FIELDS
        if (path := chosen.get(field)) and path not in provided and not host.path(path).exists()
    ]


async def flags(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the kubelet starts with the flags of the host's owner and of cluster.yaml (KubeletFlags).

    A new host downloads the kubelet for this. A member tries a new one in the smoke test of its upgrade.
    """
    unit = planned_unit(host.root, spec)
    own = own_flags.read(host.root, unit)
    version = parse(spec.cluster.kubernetes_version)
    given = tuple(f"--{flag}={value}" for flag, value in arguments(spec.cluster.component("kubelet").extra_args))
    removed = (each for each in flags_in(own.words) if REMOVED_FLAGS["kubelet"].get(each, 1000) <= version.minor)
    failure: str | None = ", ".join(f"no longer has {own.locate(f'--{each}')}" for each in removed)
    artifact = next((each for each in spec.artifacts if (each.kind, each.name) == ("binary", "kubelet")), None)
    unchecked = list(own.unchecked)
    if artifact and (own.words or given) and not (failure or spec.adopted or spec.reaches("prepared")):
        try:
            failure, unchecked = await _try_kubelet(host, artifact, given, unit)
        except (KubefortError, OSError) as error:
            unchecked.append(f"its flags: {error}")
    hint = "if the kubelet does not start, see `journalctl -u kubelet`"
    found = [Check("KubeletFlags", "warning", f"not checked: the kubelet with {each}", hint) for each in unchecked]
    error_check = Check("KubeletFlags", "error", f"kubelet {version} {failure}", "remove or correct each named flag")
    return [error_check, *found] if failure else found


async def _try_kubelet(host: Host, artifact: Artifact, given: tuple[str, ...], unit: str) -> SmokeTestVerdict:
    """Run the smoke test in the directory for binaries, and leave nothing there."""
    source = await host.source.artifact(artifact)
    path = binary.Binary(artifact, "smoke-test").path
    created = [host.path(parent) for parent in path.parents if not host.path(parent).exists()]
    try:
        await asyncio.to_thread(binary.install, source, host.path(path))
        return await SmokeTest("", artifact, "host", (str(path), "--version"), flags=given, unit=unit).verdict(host)
    finally:
        with contextlib.suppress(OSError):
            host.path(path).unlink(missing_ok=True)
            for each in created:
                each.rmdir()


async def graceful_shutdown(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the kubelet cannot learn of a shutdown, for which it needs D-Bus and systemd-logind."""
    if not kubelet.shutdown_seconds(spec.cluster):
        return []
    effect = "pods will not be stopped gracefully when the host shuts down"
    if not host.path("/run/dbus/system_bus_socket").exists():
        return [Check("GracefulShutdown", "warning", f"D-Bus is not running; {effect}", install_command(host, "dbus"))]
    if (await host.systemd.show("systemd-logind.service")).masked:
        hint = "systemctl unmask systemd-logind"
        return [Check("GracefulShutdown", "warning", f"systemd-logind is masked; {effect}", hint)]
    return []


async def serving_certificate(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if the kubelet's certificate may not have the host's address, because the API is reached at it."""
    if other := kubelet.unverifiable_address(spec.cluster, spec.node.address):
        message = f"the kubelet's --node-ip is {other}, but its certificate is for {spec.node.address}; {_NO_LOGS}"
        hint = "set the host's address in cluster.yaml instead, or set kubeletServingCertificates: signed"
        return [Check("KubeletCertificate", "warning", message, hint)]
    serving = certificate(KUBELET_SERVING, spec.cluster, spec.node, spec.peers)
    if serving is None or serving.ip_addresses or spec.cluster.kubelet_serving_certificates != "verified":
        return []
    message = f"{spec.node.address} is also an address of the API, so a worker gets no certificate for it; {_NO_LOGS}"
    hint = "remove the address from certSans and endpoint, or set kubeletServingCertificates: signed"
    return [Check("KubeletCertificate", "warning", message, hint)]


async def proxy(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the kernel for kube-proxy's mode, and the tool that kube-proxy runs if it has no image."""
    mode = proxy_mode(spec.cluster)
    release = platform.release()
    found = []
    if mode == "nftables" and tuple(map(int, re.findall(r"\d+", release)[:2])) < NFTABLES_KERNEL:
        message = f"kernel {release} is too old for kube-proxy's nftables mode (requires 5.13 or later)"
        found.append(Check("KubeProxy", "error", message, "upgrade the kernel, or set kubeProxy.mode: iptables"))
    tool, package = {"nftables": ("nft", "nftables"), "ipvs": ("ipset", "ipset")}.get(mode, ("", ""))
    if tool and spec.cluster.component(PROXY).run_mode == "systemd" and shutil.which(tool) is None:
        found.append(Check("KubeProxy", "error", f"{tool} not found in PATH", install_command(host, package)))
    return found


CHECKS = {
    "KubeletFile": named_files,
    "KubeletFlags": flags,
    "GracefulShutdown": graceful_shutdown,
    "KubeletCertificate": serving_certificate,
    "KubeProxy": proxy,
}
