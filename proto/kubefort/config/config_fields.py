"""The fields of KubeletConfiguration and KubeProxyConfiguration, and a check of their names and types.

Both components only log a field that they do not know, so a typo would silently have no effect. The tables list the
fields of the released binaries from 1.20 to 1.34; later fields are from the API reference.
"""

from __future__ import annotations

import difflib
import functools
import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from kubefort.kubeadm.documents import seconds

NEWEST = 36
"""A later minor version may have fields that the tables lack."""

Table = Mapping[str, str]
"""Type → paths. In a path, * is any key and [] any item. A suffix :N says that versions before 1.N lack the field."""

KUBELET: Table = {
    "bool": (
        "authentication.anonymous.enabled authentication.webhook.enabled cgroupsPerQOS cpuCFSQuota "
        "enableContentionProfiling enableControllerAttachDetach enableDebugFlagsHandler:21 enableDebuggingHandlers "
        "enableProfilingHandler:21 enableServer enableSystemLogHandler enableSystemLogQuery:26 failCgroupV1:31 "
        "failSwapOn featureGates.* kernelMemcgNotification localStorageCapacityIsolation:25 logging.sanitization "
        "makeIPTablesUtilChains mergeDefaultEvictionSettings:33 protectKernelDefaults registerNode:23 "
        "rotateCertificates runOnce seccompDefault:22 serializeImagePulls serverTLSBootstrap singleProcessOOMKill:32"
    ),
    "int": (
        "containerLogMaxFiles containerLogMaxWorkers:30 eventBurst eventRecordQPS evictionMaxPodGracePeriod "
        "healthzPort imageGCHighThresholdPercent imageGCLowThresholdPercent iptablesDropBit iptablesMasqueradeBit "
        "kubeAPIBurst kubeAPIQPS logging.verbosity:23 logging.vmodule.[].verbosity:23 maxOpenFiles "
        "maxParallelImagePulls:26 maxPods nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit "
        "podsPerCore port readOnlyPort registryBurst registryPullQPS reservedMemory.[].numaNode:21 "
        "shutdownGracePeriodByPodPriority.[].priority:23 "
        "shutdownGracePeriodByPodPriority.[].shutdownGracePeriodSeconds:23 tracing.samplingRatePerMillion:25 "
        "userNamespaces.idsPerPod:33"
    ),
    "float": ("memoryThrottlingFactor:22"),
    "duration": (
        "authentication.webhook.cacheTTL authorization.webhook.cacheAuthorizedTTL "
        "authorization.webhook.cacheUnauthorizedTTL containerLogMonitorInterval:30 cpuCFSQuotaPeriod "
        "cpuManagerReconcilePeriod crashLoopBackOff.maxContainerRestartPeriod:32 evictionPressureTransitionPeriod "
        "fileCheckFrequency httpCheckFrequency imageMaximumGCAge:26 imageMinimumGCAge nodeStatusReportFrequency "
        "nodeStatusUpdateFrequency runtimeRequestTimeout shutdownGracePeriod shutdownGracePeriodCriticalPods "
        "streamingConnectionIdleTimeout syncFrequency volumeStatsAggPeriod"
    ),
    "str": (
        "address allowedUnsafeSysctls.[] apiVersion authentication.x509.clientCAFile authorization.mode cgroupDriver "
        "cgroupRoot clusterDNS.[] clusterDomain configMapAndSecretChangeDetectionStrategy containerLogMaxSize "
        "containerRuntimeEndpoint:26 contentType cpuManagerPolicy cpuManagerPolicyOptions.*:22 "
        "enforceNodeAllocatable.[] evictionHard.* evictionMinimumReclaim.* evictionSoft.* evictionSoftGracePeriod.* "
        "hairpinMode healthzBindAddress imagePullCredentialsVerificationPolicy:33 imageServiceEndpoint:26 kind "
        "kubeReserved.* kubeReservedCgroup kubeletCgroups logging.format logging.vmodule.[].filePattern:23 "
        "memoryManagerPolicy:21 memoryReservationPolicy:36 memorySwap.swapBehavior:22 podCIDR podLogsDir:30 "
        "preloadedImagesVerificationAllowlist.[]:33 providerID qosReserved.* registerWithTaints.[].effect:23 "
        "registerWithTaints.[].key:23 registerWithTaints.[].value:23 reservedSystemCPUs resolvConf "
        "showHiddenMetricsForVersion staticPodPath staticPodURL staticPodURLHeader.*.[] systemCgroups "
        "systemReserved.* systemReservedCgroup tlsCertFile tlsCipherSuites.[] tlsMinVersion tlsPrivateKeyFile "
        "topologyManagerPolicy topologyManagerPolicyOptions.*:26 topologyManagerScope tracing.endpoint:25 "
        "volumePluginDir"
    ),
    "any": (
        "logging.flushFrequency:23 logging.options:23 registerWithTaints.[].timeAdded:23 reservedMemory.[].limits.*:21"
    ),
}

KUBE_PROXY: Table = {
    "bool": (
        "bindAddressHardFail conntrack.tcpBeLiberal:26 enableProfiling featureGates.* iptables.localhostNodePorts:26 "
        "iptables.masqueradeAll ipvs.strictARP nftables.masqueradeAll:26 windowsRunAsService:31"
    ),
    "int": (
        "clientConnection.burst conntrack.maxPerCore conntrack.min iptables.masqueradeBit logging.verbosity:26 "
        "logging.vmodule.[].verbosity:26 nftables.masqueradeBit:26 oomScoreAdj"
    ),
    "float": ("clientConnection.qps"),
    "duration": (
        "configSyncPeriod conntrack.tcpCloseWaitTimeout conntrack.tcpEstablishedTimeout conntrack.udpStreamTimeout:26 "
        "conntrack.udpTimeout:26 iptables.minSyncPeriod iptables.syncPeriod ipvs.minSyncPeriod ipvs.syncPeriod "
        "ipvs.tcpFinTimeout ipvs.tcpTimeout ipvs.udpTimeout nftables.minSyncPeriod:26 nftables.syncPeriod:26 "
        "udpIdleTimeout"
    ),
    "str": (
        "apiVersion bindAddress clientConnection.acceptContentTypes clientConnection.contentType "
        "clientConnection.kubeconfig clusterCIDR detectLocal.bridgeInterface:24 detectLocal.interfaceNamePrefix:24 "
        "detectLocalMode healthzBindAddress hostnameOverride ipvs.excludeCIDRs.[] ipvs.scheduler kind "
        "logging.format:26 logging.vmodule.[].filePattern:26 metricsBindAddress mode nodePortAddresses.[] portRange "
        "showHiddenMetricsForVersion"
    ),
    "any": ("logging.flushFrequency:26 logging.options:26 winkernel"),
}

_TYPES: dict[str, tuple[str, Callable[[object], bool]]] = {
    "bool": ("true or false", lambda value: isinstance(value, bool)),
    "int": ("an integer", lambda value: type(value) is int),
    "float": ("a number", lambda value: type(value) in (int, float)),
    "str": ("a string (put a number in quotes)", lambda value: isinstance(value, str)),
    "duration": ("a duration such as 30s or 1h30m", lambda value: seconds(value) is not None),
    "any": ("", lambda _: True),
}


class Finding(NamedTuple):
    """The arguments of a kubefort.config.validation.Problem."""

    path: str
    message: str
    severity: Literal["error", "warning"] = "error"
    at_key: bool = False

    def below(self, parent: str) -> Finding:
        return self._replace(path=f"{parent}.{self.path}")


def check(document: Mapping[str, object], table: Table, minor: int) -> Iterator[Finding]:
    """Yield the unknown fields and the values of a wrong type. Null is valid for every field."""
    return (each._replace(path=each.path[1:]) for each in _walk(document, _tree(table), "", minor))


def _tree(table: Table) -> dict[str, Any]:
    """Return nested dictionaries whose leaves are (type, first minor version)."""
    tree: dict[str, Any] = {}
    for kind, paths in table.items():
        for path, _, since in (each.partition(":") for each in paths.split()):
            *parents, leaf = path.split(".")
            functools.reduce(lambda node, key: node.setdefault(key, {}), parents, tree)[leaf] = kind, int(since or 0)
    return tree


def _walk(value: object, node: Any, path: str, minor: int) -> Iterator[Finding]:
    if isinstance(node, tuple):
        (expected, is_valid), since = _TYPES[node[0]], node[1]
        if not is_valid(value):
            yield Finding(path, f"expected {expected}, found {json.dumps(value, default=str)}")
        elif since > minor:
            yield Finding(path, f"has no effect before Kubernetes 1.{since}", "warning")
    elif "[]" in node and isinstance(value, list):
        for number, item in enumerate(value):
            yield from _walk(item, node["[]"], f"{path}[{number}]", minor)
    elif "[]" in node or not isinstance(value, Mapping):
        shape = "a list" if "[]" in node else "a mapping (key: value)"
        yield Finding(path, f"expected {shape}, found {json.dumps(value, default=str)}")
    else:
        for key, item in value.items():
            if key not in node and "*" not in node:
                near = difflib.get_close_matches(str(key), node, 1, 0.75)
                message = f"unknown field; did you mean {near[0]}?" if near else "unknown field"
                yield Finding(f"{path}.{key}", message, "error" if minor <= NEWEST else "warning", at_key=True)
            elif item is not None:
                yield from _walk(item, node.get(key) or node["*"], f"{path}.{key}", minor)
