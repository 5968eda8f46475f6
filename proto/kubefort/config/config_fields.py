"""The fields of KubeletConfiguration and KubeProxyConfiguration, and a check of their names and types.

Both components only log a field that they do not know, so a typo would silently have no effect. The tables list the
fields of the released binaries up to 1.34; later fields are from the API reference. The few that went before 1.29
stay, because the configuration of an adopted cluster can still have them.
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
        "enableContentionProfiling enableControllerAttachDetach enableDebugFlagsHandler enableDebuggingHandlers "
        "enableProfilingHandler enableServer enableSystemLogHandler enableSystemLogQuery failCgroupV1:31 "
        "failSwapOn featureGates.* kernelMemcgNotification localStorageCapacityIsolation logging.sanitization "
        "makeIPTablesUtilChains mergeDefaultEvictionSettings:33 protectKernelDefaults registerNode "
        "rotateCertificates runOnce seccompDefault serializeImagePulls serverTLSBootstrap singleProcessOOMKill:32"
    ),
    "int": (
        "containerLogMaxFiles containerLogMaxWorkers:30 eventBurst eventRecordQPS evictionMaxPodGracePeriod "
        "healthzPort imageGCHighThresholdPercent imageGCLowThresholdPercent iptablesDropBit iptablesMasqueradeBit "
        "kubeAPIBurst kubeAPIQPS logging.verbosity logging.vmodule.[].verbosity maxOpenFiles "
        "maxParallelImagePulls maxPods nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit "
        "podsPerCore port readOnlyPort registryBurst registryPullQPS reservedMemory.[].numaNode "
        "shutdownGracePeriodByPodPriority.[].priority "
        "shutdownGracePeriodByPodPriority.[].shutdownGracePeriodSeconds tracing.samplingRatePerMillion "
        "userNamespaces.idsPerPod:33"
    ),
    "float": ("memoryThrottlingFactor"),
    "duration": (
        "authentication.webhook.cacheTTL authorization.webhook.cacheAuthorizedTTL "
        "authorization.webhook.cacheUnauthorizedTTL containerLogMonitorInterval:30 cpuCFSQuotaPeriod "
        "cpuManagerReconcilePeriod crashLoopBackOff.maxContainerRestartPeriod:32 evictionPressureTransitionPeriod "
        "fileCheckFrequency httpCheckFrequency imageMaximumGCAge imageMinimumGCAge nodeStatusReportFrequency "
        "nodeStatusUpdateFrequency runtimeRequestTimeout shutdownGracePeriod shutdownGracePeriodCriticalPods "
        "streamingConnectionIdleTimeout syncFrequency volumeStatsAggPeriod"
    ),
    "str": (
        "address allowedUnsafeSysctls.[] apiVersion authentication.x509.clientCAFile authorization.mode cgroupDriver "
        "cgroupRoot clusterDNS.[] clusterDomain configMapAndSecretChangeDetectionStrategy containerLogMaxSize "
        "containerRuntimeEndpoint contentType cpuManagerPolicy cpuManagerPolicyOptions.* "
        "enforceNodeAllocatable.[] evictionHard.* evictionMinimumReclaim.* evictionSoft.* evictionSoftGracePeriod.* "
        "hairpinMode healthzBindAddress imagePullCredentialsVerificationPolicy:33 imageServiceEndpoint kind "
        "kubeReserved.* kubeReservedCgroup kubeletCgroups logging.format logging.vmodule.[].filePattern "
        "memoryManagerPolicy memoryReservationPolicy:36 memorySwap.swapBehavior podCIDR podLogsDir:30 "
        "preloadedImagesVerificationAllowlist.[]:33 providerID qosReserved.* registerWithTaints.[].effect "
        "registerWithTaints.[].key registerWithTaints.[].value reservedSystemCPUs resolvConf "
        "showHiddenMetricsForVersion staticPodPath staticPodURL staticPodURLHeader.*.[] systemCgroups "
        "systemReserved.* systemReservedCgroup tlsCertFile tlsCipherSuites.[] tlsMinVersion tlsPrivateKeyFile "
        "topologyManagerPolicy topologyManagerPolicyOptions.* topologyManagerScope tracing.endpoint "
        "volumePluginDir"
    ),
    "any": ("logging.flushFrequency logging.options registerWithTaints.[].timeAdded reservedMemory.[].limits.*"),
}

KUBE_PROXY: Table = {
    "bool": (
        "bindAddressHardFail conntrack.tcpBeLiberal enableProfiling featureGates.* iptables.localhostNodePorts "
        "iptables.masqueradeAll ipvs.strictARP nftables.masqueradeAll windowsRunAsService:31"
    ),
    "int": (
        "clientConnection.burst conntrack.maxPerCore conntrack.min iptables.masqueradeBit logging.verbosity "
        "logging.vmodule.[].verbosity nftables.masqueradeBit oomScoreAdj"
    ),
    "float": ("clientConnection.qps"),
    "duration": (
        "configSyncPeriod conntrack.tcpCloseWaitTimeout conntrack.tcpEstablishedTimeout conntrack.udpStreamTimeout "
        "conntrack.udpTimeout iptables.minSyncPeriod iptables.syncPeriod ipvs.minSyncPeriod ipvs.syncPeriod "
        "ipvs.tcpFinTimeout ipvs.tcpTimeout ipvs.udpTimeout nftables.minSyncPeriod nftables.syncPeriod "
        "udpIdleTimeout"
    ),
    "str": (
        "apiVersion bindAddress clientConnection.acceptContentTypes clientConnection.contentType "
        "clientConnection.kubeconfig clusterCIDR detectLocal.bridgeInterface detectLocal.interfaceNamePrefix "
        "detectLocalMode healthzBindAddress hostnameOverride ipvs.excludeCIDRs.[] ipvs.scheduler kind "
        "logging.format logging.vmodule.[].filePattern metricsBindAddress mode nodePortAddresses.[] portRange "
        "showHiddenMetricsForVersion"
    ),
    "any": ("logging.flushFrequency logging.options winkernel"),
}

_TYPES: dict[str, tuple[str, Callable[[object], bool]]] = {
    "bool": ("true or false", lambda value: isinstance(value, bool)),
    "int": ("an integer", lambda value: type(value) is int),
    "float": ("a number", lambda value: type(value) in (int, float)),
    "str": ("a string (put a number in quotes)", lambda value: isinstance(value, str)),
    "duration": ("a duration such as 30s or 1h30m", lambda value: seconds(value) is not None),
    "any": ("", lambda _: True),
}


class FieldProblem(NamedTuple):
    """The arguments of a kubefort.config.validation.Problem."""

    path: str
    message: str
    severity: Literal["error", "warning"] = "error"
    at_key: bool = False

    def below(self, parent: str) -> FieldProblem:
        return self._replace(path=f"{parent}.{self.path}")


def check(document: Mapping[str, object], table: Table, minor: int) -> Iterator[FieldProblem]:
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


def _walk(value: object, node: Any, path: str, minor: int) -> Iterator[FieldProblem]:
    if isinstance(node, tuple):
        (expected, is_valid), since = _TYPES[node[0]], node[1]
        if not is_valid(value):
            yield FieldProblem(path, f"expected {expected}, found {json.dumps(value, default=str)}")
        elif since > minor:
            yield FieldProblem(path, f"has no effect before Kubernetes 1.{since}", "warning")
    elif "[]" in node and isinstance(value, list):
        for number, item in enumerate(value):
            yield from _walk(item, node["[]"], f"{path}[{number}]", minor)
    elif "[]" in node or not isinstance(value, Mapping):
        shape = "a list" if "[]" in node else "a mapping (key: value)"
        yield FieldProblem(path, f"expected {shape}, found {json.dumps(value, default=str)}")
    else:
        for key, item in value.items():
            if key not in node and "*" not in node:
                near = difflib.get_close_matches(str(key), node, 1, 0.75)
                message = f"unknown field; did you mean {near[0]}?" if near else "unknown field"
                yield FieldProblem(f"{path}.{key}", message, "error" if minor <= NEWEST else "warning", at_key=True)
            elif item is not None:
                yield from _walk(item, node.get(key) or node["*"], f"{path}.{key}", minor)
