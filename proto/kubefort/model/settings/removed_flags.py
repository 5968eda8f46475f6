"""Flags and feature gates that newer minor versions removed. A component that is given one fails to start.

The sources are the Kubernetes changelogs and the list of removed feature gates. If the exact version is unknown, an
entry has the oldest minor version that was observed to reject it.

The entries before the oldest supported version stay: old guides and configurations still have these names, and a
feature gate in `kubelet` or `kubeProxy` is checked only against this table.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase

import msgspec

from kubefort.model.settings.cluster import Cluster, ComponentSettings, arguments, flag_values
from kubefort.model.versions import parse

_LOGGING = dict.fromkeys(  # kubernetes#112120
    (
        "add-dir-header",
        "alsologtostderr",
        "log-backtrace-at",
        "log-dir",
        "log-file",
        "log-file-max-size",
        "logtostderr",
        "one-output",
        "skip-headers",
        "skip-log-headers",
        "stderrthreshold",
    ),
    26,
)


def _removed(minor: int, names: str) -> dict[str, int]:
    return dict.fromkeys(names.split(), minor)


REMOVED_FLAGS: Mapping[str, Mapping[str, int]] = {
    # component → flag → the first minor version that rejects the flag
    "kube-apiserver": {
        **_LOGGING,
        **_removed(24, "insecure-port insecure-bind-address kubelet-https"),
        **_removed(29, "experimental-logging-sanitization identity-lease-duration-seconds"),
        **_removed(29, "identity-lease-renew-interval-seconds master-service-namespace"),
        **_removed(31, "cloud-provider-gce-l7lb-src-cidrs"),
        **_removed(33, "cloud-config cloud-provider"),
    },
    "kube-controller-manager": {
        **_LOGGING,
        **_removed(24, "port address"),
        **_removed(25, "experimental-cluster-signing-duration"),
        **_removed(27, "enable-taint-manager pod-eviction-timeout"),
        **_removed(29, "deployment-controller-sync-period experimental-logging-sanitization"),
        **_removed(31, "volume-host-allow-local-loopback volume-host-cidr-denylist"),
        **_removed(37, "concurrent-service-syncs"),
    },
    "kube-scheduler": {
        **_LOGGING,
        **_removed(23, "algorithm-provider policy-config-file policy-configmap policy-configmap-namespace"),
        **_removed(23, "use-legacy-policy-config"),
        **_removed(24, "port address"),
        **_removed(29, "experimental-logging-sanitization hard-pod-affinity-symmetric-weight lock-object-name"),
        **_removed(29, "lock-object-namespace scheduler-name"),
    },
    "kubelet": {
        **_LOGGING,
        **_removed(24, "cni-bin-dir cni-cache-dir cni-conf-dir network-plugin network-plugin-mtu dynamic-config-dir"),
        **_removed(24, "image-pull-progress-deadline"),
        **_removed(27, "container-runtime"),
        **_removed(29, "chaos-chance docker docker-endpoint docker-env-metadata-whitelist docker-only docker-root"),
        **_removed(29, "docker-tls docker-tls-ca docker-tls-cert docker-tls-key enable-cadvisor-json-endpoints"),
        **_removed(29, "experimental-bootstrap-kubeconfig experimental-check-node-capabilities-before-mount"),
        **_removed(29, "experimental-kernel-memcg-notification experimental-logging-sanitization"),
        **_removed(29, "master-service-namespace non-masquerade-cidr really-crash-for-testing"),
        **_removed(29, "redirect-container-streaming seccomp-profile-root"),
        **_removed(30, "azure-container-registry-config"),
        **_removed(31, "iptables-drop-bit iptables-masquerade-bit keep-terminated-pod-volumes"),
        **_removed(34, "cloud-config register-schedulable"),
        **_removed(35, "pod-infra-container-image"),
        # cAdvisor's flags, kubernetes#139870
        **_removed(37, "application-metrics-count-limit boot-id-file container-hints containerd containerd-namespace"),
        **_removed(37, "enable-load-reader event-storage-age-limit event-storage-event-limit"),
        **_removed(37, "global-housekeeping-interval log-cadvisor-usage machine-id-file"),
        **_removed(37, "storage-driver-buffer-duration storage-driver-db storage-driver-host storage-driver-password"),
        **_removed(37, "storage-driver-secure storage-driver-table storage-driver-user"),
    },
    "kube-proxy": {
        **_LOGGING,
        **_removed(29, "udp-timeout"),
        **_removed(31, "proxy-port-range"),
        **_removed(36, "port cleanup-ipvs"),
    },
}

_FEATURE_GATES = {
    21: """
        HyperVContainer ServiceLoadBalancerFinalizer SupportIPVSProxyMode TaintBasedEvictions WindowsGMSA
        WindowsRunAsUserName
    """,
    22: """
        AttachVolumeLimit BlockVolume CSIBlockVolume CSIDriverRegistry CSIMigrationAWSComplete
        CSIMigrationAzureDiskComplete CSIMigrationAzureFileComplete CSIMigrationGCEComplete
        CSIMigrationOpenStackComplete EvenPodsSpread RotateKubeletClientCertificate TokenRequest TokenRequestProjection
        VolumePVCDataSource
    """,
    23: """
        BalanceAttachedNodeVolumes CRIContainerLogRotation CSIMigrationvSphereComplete CSINodeInfo
        ExternalPolicyForExternalIP LegacyNodeRoleBehavior NodeDisruptionExclusion RootCAConfigMap RunAsGroup
        SCTPSupport ServiceAppProtocol ServiceNodeExclusion ServiceTopology Sysctls VolumeSnapshotDataSource
    """,
    24: """
        BoundServiceAccountTokenVolume CronJobControllerV2 EnableEquivalenceClassCache NamespaceDefaultLabelName
        NodeLease ServiceAccountIssuerDiscovery StartupProbe SupportNodePidsLimit SupportPodPidsLimit
    """,
    25: """
        CSIServiceAccountToken EndpointSlice EndpointSliceNodeName EndpointSliceProxying GenericEphemeralVolume
        HugePageStorageMediumSize IPv6DualStack ImmutableEphemeralVolumes IngressClassNamespacedParams RuntimeClass
        SetHostnameAsFQDN StorageObjectInUseProtection StreamingProxyRedirects TTLAfterFinished ValidateProxyRedirects
        VolumeSubpath VolumeSubpathEnvExpansion WarningHeaders WindowsEndpointSliceProxying
    """,
    26: """
        AllowInsecureBackendProxy CSIMigrationOpenStack CSIVolumeFSGroupPolicy CSRDuration ConfigurableFSGroupPolicy
        DefaultPodTopologySpread DynamicKubeletConfig IndexedJob NonPreemptingPriority PodAffinityNamespaceSelector
        PodDisruptionBudget PodOverhead PreferNominatedNode SelectorIndex ServiceLBNodePortControl
        ServiceLoadBalancerClass SuspendJob
    """,
    27: """
        CSIInlineVolume CSIMigration CSIMigrationAWS CSIMigrationAzureDisk ControllerManagerLeaderMigration
        EphemeralContainers ExpandCSIVolumes ExpandInUsePersistentVolumes ExpandPersistentVolumes IdentifyPodOS
        LocalStorageCapacityIsolation NetworkPolicyEndPort StatefulSetMinReadySeconds
    """,
    28: """
        AdvancedAuditing CSIMigrationGCE CSIStorageCapacity DelegateFSGroupToCSIDriver DevicePlugins
        DisableAcceleratorUsageMetrics DryRun EndpointSliceTerminatingCondition MixedProtocolLBService
        NetworkPolicyStatus PodHasNetworkCondition PodSecurity ServiceIPStaticSubrange ServiceInternalTrafficPolicy
        UserNamespacesStatelessPodsSupport WindowsHostProcessContainers
    """,
    29: """
        CSIMigrationvSphere CronJobTimeZone DaemonSetUpdateSurge DownwardAPIHugePages GRPCContainerProbe
        JobMutableNodeSchedulingDirectives JobTrackingWithFinalizers KubeletCredentialProviders
        LegacyServiceAccountTokenNoAutoGeneration MultiCIDRRangeAllocator OpenAPIV3 ProbeTerminationGracePeriod
        RetroactiveDefaultStorageClass SeccompDefault TopologyManager
    """,
    30: """
        APISelfSubjectReview CSIMigrationAzureFile ExpandedDNSConfig ExperimentalHostUserNamespaceDefaulting
        IPTablesOwnershipCleanup KubeletPodResources KubeletPodResourcesGetAllocatable LegacyServiceAccountTokenTracking
        MinimizeIPTablesRestore ProxyTerminatingEndpoints RemoveSelfLink SecurityContextDeny
    """,
    31: """
        APIPriorityAndFairness CSIMigrationRBD CSINodeExpandSecret ConsistentHTTPGetHandlers
        CustomResourceValidationExpressions DefaultHostNetworkHostPortsInPodTemplates InTreePluginAWSUnregister
        InTreePluginAzureDiskUnregister InTreePluginAzureFileUnregister InTreePluginGCEUnregister
        InTreePluginOpenStackUnregister InTreePluginRBDUnregister InTreePluginvSphereUnregister JobReadyPods
        ReadWriteOncePod ServiceNodePortStaticSubrange SkipReadOnlyValidationGCE
    """,
    32: """
        CloudDualStackNodeIPs DRAControlPlaneController HPAContainerMetrics KMSv2 KMSv2KDF
        LegacyServiceAccountTokenCleanUp MinDomainsInPodTopologySpread NewVolumeManagerReconstruction
        NodeOutOfServiceVolumeDetach PodHostIPs ServerSideApply ServerSideFieldValidation StableLoadBalancerNodeSet
        ValidatingAdmissionPolicy ZeroLimitedNominalConcurrencyShares
    """,
    33: """
        APIListChunking AdmissionWebhookMatchConditions AggregatedDiscoveryEndpoint AppArmor AppArmorFields CPUManager
        DisableCloudProviders DisableKubeletCloudCredentialProviders EfficientWatchResumption JobPodFailurePolicy
        KubeProxyDrainingTerminatingNodes PDBUnhealthyPodEvictionPolicy PersistentVolumeLastPhaseTransitionTime
        RemainingItemCount VolumeCapacityPriority WatchBookmark
    """,
    34: """
        DevicePluginCDIDevices ElasticIndexedJob LegacySidecarContainers PodDisruptionConditions StatefulSetStartOrdinal
    """,
    35: """
        AllowServiceLBStatusOnNonLB ComponentSLIs KubeletConfigDropInDir LoadBalancerIPMode PodIndexLabel
        SizeMemoryBackedVolumes StatefulSetAutoDeletePVC StrictCostEnforcementForVAP StrictCostEnforcementForWebhooks
        UserNamespacesPodSecurityStandards
    """,
    36: """
        CSIMigrationPortworx HonorPVReclaimPolicy InTreePluginPortworxUnregister MemoryManager
        ServiceTrafficDistribution StructuredAuthorizationConfiguration TopologyAwareHints
    """,
    37: """
        APIServerTracing AnonymousAuthConfigurableEndpoints AnyVolumeDataSource AuthorizeNodeWithSelectors
        AuthorizeWithSelectors BtreeWatchCache ConsistentListFromCache GangScheduling JobBackoffLimitPerIndex
        JobPodReplacementPolicy JobSuccessPolicy LogarithmicScaleDown OrderedNamespaceDeletion PodLifecycleSleepAction
        PodLifecycleSleepActionAllowZero PreventStaticPodAPIReferences RelaxedDNSSearchValidation
        ResilientWatchCacheInitialization RetryGenerateName SchedulerQueueingHints SidecarContainers
        StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf StructuredAuthenticationConfiguration
        WorkloadAwarePreemption
    """,
    38: """
        AggregatedDiscoveryRemoveBetaType CRDValidationRatcheting CustomResourceFieldSelectors DynamicResourceAllocation
        KubeletTracing MatchLabelKeysInPodAffinity PodSchedulingReadiness SeparateTaintEvictionController
        ServiceAccountTokenPodNodeInfo WindowsHostNetwork
    """,
}
_ADMISSION_PLUGINS = {  # kubernetes#98669, #124505
    21: "DenyEscalatingExec DenyExecOnPrivileged",
    25: "PodSecurityPolicy",
    30: "SecurityContextDeny",
    31: "PersistentVolumeLabel",
}


def _by_name(table: Mapping[int, str]) -> dict[str, int]:
    return {name: minor for minor, names in table.items() for name in names.split()}


REMOVED_VALUES: Mapping[str, Mapping[str, int]] = {
    # list-valued flag → item → the first minor version that rejects the item
    "feature-gates": _by_name(_FEATURE_GATES),
    "enable-admission-plugins": _by_name(_ADMISSION_PLUGINS),
    "disable-admission-plugins": _by_name(_ADMISSION_PLUGINS),
}


REMOVED_ETCD_FLAGS = {  # etcd.io/docs/v3.6/upgrades and etcd.io/docs/v3.7/upgrades
    (3, 6): ("enable-v2", "experimental-enable-v2v3", "proxy", "proxy-*"),
    (3, 7): ("experimental-*",),
}
"""The first etcd minor version that rejects them → patterns of flags."""

Gates = Mapping[str, int]
"""Feature gates that the table lacks → the minor version whose binary did not know the gate."""


def in_version(cluster: Cluster, version: str = "", gates: Gates | None = None) -> Cluster:
    """Return the cluster at `version` (default: its own), without the extra arguments that this version has removed."""
    version = version or cluster.kubernetes_version
    minor = parse(version).minor
    values = _values(gates)
    components = {name: _known(name, settings, minor, values) for name, settings in cluster.components.items()}
    documents = {name: _known_gates(getattr(cluster, name), minor, values) for name in ("kubelet", "kube_proxy")}
    return msgspec.structs.replace(cluster, kubernetes_version=version, components=components, **documents)


def _values(gates: Gates | None) -> Mapping[str, Gates]:
    return (
        {**REMOVED_VALUES, "feature-gates": {**gates, **REMOVED_VALUES["feature-gates"]}} if gates else REMOVED_VALUES
    )


def _known_gates(document: dict[str, object], minor: int, values: Mapping[str, Gates]) -> dict[str, object]:
    gates = document.get("featureGates")
    removed = values["feature-gates"]
    if not isinstance(gates, dict):
        return document
    return {
        **document,
        "featureGates": {name: on for name, on in gates.items() if removed.get(name, minor + 1) > minor},
    }


def unknown(cluster: Cluster, version: str, gates: Gates | None = None) -> list[str]:
    """Describe each of the cluster's extra arguments that `version` has removed."""
    minor = parse(version).minor
    values = _values(gates)
    return [
        f"--{flag}{part and '='}{part} of {name}"
        for name, settings in cluster.components.items()
        for flag, part in _unknown(name, settings, minor, values)
    ] + [
        f"featureGates.{gate} of {name}"
        for name, document in (("kubelet", cluster.kubelet), ("kube-proxy", cluster.kube_proxy))
        if isinstance(given := document.get("featureGates"), dict)
        for gate in given
        if values["feature-gates"].get(gate, minor + 1) <= minor
    ]


def removed_from_etcd(cluster: Cluster, version: tuple[int, ...]) -> list[str]:
    """Return the cluster's extra arguments of etcd that etcd `version` is known to reject."""
    patterns = [each for since, found in REMOVED_ETCD_FLAGS.items() if version >= since for each in found]
    given = dict(arguments(cluster.component("etcd").extra_args))
    return [f"--{flag}" for flag in given if any(fnmatchcase(flag, pattern) for pattern in patterns)]


def _unknown(
    component: str, settings: ComponentSettings, minor: int, values: Mapping[str, Gates]
) -> Iterator[tuple[str, str]]:
    """Yield (flag, list item) for each removed argument. The item is "" if the whole flag was removed."""
    for flag, value in arguments(settings.extra_args):
        if REMOVED_FLAGS.get(component, {}).get(flag, minor + 1) <= minor:
            yield flag, ""
        for part in value.split(","):
            if values.get(flag, {}).get(part.partition("=")[0].strip(), minor + 1) <= minor:
                yield flag, part


def _known(component: str, settings: ComponentSettings, minor: int, table: Mapping[str, Gates]) -> ComponentSettings:
    removed = set(_unknown(component, settings, minor, table))
    extra_args = dict(settings.extra_args)
    for flag in {flag for flag, _ in removed}:
        given = () if (flag, "") in removed else flag_values(extra_args[flag])
        values = [",".join(part for part in each.split(",") if (flag, part) not in removed) for each in given]
        if remaining := tuple(filter(None, values)):
            extra_args[flag] = remaining if len(remaining) > 1 else remaining[0]
        else:
            del extra_args[flag]
    return msgspec.structs.replace(settings, extra_args=extra_args)
