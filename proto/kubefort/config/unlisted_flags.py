"""Names that some version accepts although no `--help` in kubefort.config.known_flags lists them.

The sources are the reference pages of Kubernetes 1.35 and 1.36, and the list of feature gates.
"""

HIDDEN = {
    "kube-apiserver": """apiserver-count default-watch-cache-size enable-logs-handler kubelet-port
        kubelet-read-only-port""",
    "feature-gates": """AggregatedDiscoveryRemoveBetaType AllowDNSOnlyNodeCSR
        AllowInsecureKubeletCertificateSigningRequests AllowOverwriteTerminationGracePeriodSeconds ExecProbeTimeout
        GitRepoVolumeDriver KMSv1 KubeletRegistrationGetOnExistsOnly StatefulSetSemanticRevisionComparison""",
}
"""Component or list → names that are deprecated, and so not in the help."""

NEWER = {
    **dict.fromkeys(("kube-apiserver", "kube-controller-manager", "kube-scheduler"), "min-compatibility-version"),
    "feature-gates": """AtomicFIFO AuthorizePodWebsocketUpgradeCreatePermission CRDObservedGenerationTracking
        CRIListStreaming CSIServiceAccountTokenSecrets ChangeContainerStatusOnKubeletRestart ClientsAllowCARotation
        ClientsAllowTLSCacheGC CloudControllerManagerWatchBasedRoutesReconciliation ConstrainedImpersonation
        ControllerManagerReleaseLeaderElectionLockOnExit DRADeviceTaintRules DRAListTypeAttributes
        DRANodeAllocatableResources DRAResourceClaimGranularStatusAuthorization DRAResourcePoolStatus
        DRAWorkloadResourceClaims DeclarativeValidationBeta ExtendWebSocketsToKubelet GangScheduling GenericWorkload
        ImageVolumeWithDigest InOrderInformersBatchProcess InPlacePodLevelResourcesVerticalScaling
        InPlacePodVerticalScalingInitContainers ManifestBasedAdmissionControlConfig MutablePVNodeAffinity
        MutablePodResourcesForSuspendedJobs MutableSchedulingDirectivesForSuspendedJobs NativeHistograms
        NodeDeclaredFeatures OpportunisticBatching PLEGOnDemandRelist PersistentVolumeClaimUnusedSinceTime
        PodLevelResourceManagers PodsAPI ReloadKubeletClientCAFile ResourceHealthStatusMessage
        RestartAllContainersOnContainerExits ShardedListAndWatch StaleControllerConsistencyDaemonSet
        StaleControllerConsistencyJob StaleControllerConsistencyReplicaSet StaleControllerConsistencyStatefulSet
        StructuredAuthenticationConfigurationJWKSMetrics TaintTolerationComparisonOperators
        TopologyAwareWorkloadScheduling UnlockWhileProcessingFIFO UserNamespacesHostNetworkSupport VolumeLimitScaling
        WorkloadAwarePreemption WorkloadWithJob""",
}
"""Component or list → names that 1.35 or 1.36 added."""
