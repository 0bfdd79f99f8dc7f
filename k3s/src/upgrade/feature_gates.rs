//! The feature gates that newer releases of Kubernetes have removed, or have locked to one value. A
//! component exits on an unknown gate, and on the other value of a locked gate.

/// The changes of one minor version of Kubernetes. Spaces separate the names of the gates.
struct GateChanges {
    from: (u64, u64),
    removed: &'static str,
    locked_on: &'static str,
    locked_off: &'static str,
}

/// The differences between the releases of Kubernetes in `pkg/features` and in the feature packages
/// of `staging`. Patch releases have only added gates.
static CHANGES: [GateChanges; 8] = [
    GateChanges {
        from: (1, 31),
        removed: "APIPriorityAndFairness CSIMigrationRBD CSINodeExpandSecret ConsistentHTTPGetHandlers \
            CustomResourceValidationExpressions DefaultHostNetworkHostPortsInPodTemplates \
            InTreePluginAWSUnregister InTreePluginAzureDiskUnregister \
            InTreePluginAzureFileUnregister InTreePluginGCEUnregister \
            InTreePluginOpenStackUnregister InTreePluginRBDUnregister \
            InTreePluginvSphereUnregister JobReadyPods ReadWriteOncePod \
            ServiceNodePortStaticSubrange SkipReadOnlyValidationGCE",
        locked_on: "AppArmor AppArmorFields DevicePluginCDIDevices DisableCloudProviders \
            DisableKubeletCloudCredentialProviders ElasticIndexedJob JobPodFailurePolicy \
            KubeProxyDrainingTerminatingNodes LogarithmicScaleDown PDBUnhealthyPodEvictionPolicy \
            PersistentVolumeLastPhaseTransitionTime PodDisruptionConditions \
            StatefulSetStartOrdinal",
        locked_off: "",
    },
    GateChanges {
        from: (1, 32),
        removed: "CloudDualStackNodeIPs DRAControlPlaneController HPAContainerMetrics KMSv2 KMSv2KDF \
            LegacyServiceAccountTokenCleanUp MinDomainsInPodTopologySpread \
            NewVolumeManagerReconstruction NodeOutOfServiceVolumeDetach PodHostIPs ServerSideApply \
            ServerSideFieldValidation StableLoadBalancerNodeSet ValidatingAdmissionPolicy \
            ZeroLimitedNominalConcurrencyShares",
        locked_on: "ComponentSLIs CronJobsScheduledAnnotation CustomResourceFieldSelectors \
            LoadBalancerIPMode MemoryManager PodIndexLabel RetryGenerateName \
            ServiceAccountTokenJTI ServiceAccountTokenNodeBindingValidation \
            ServiceAccountTokenPodNodeInfo SizeMemoryBackedVolumes StatefulSetAutoDeletePVC \
            StrictCostEnforcementForVAP StrictCostEnforcementForWebhooks \
            StructuredAuthorizationConfiguration",
        locked_off: "AllowServiceLBStatusOnNonLB",
    },
    GateChanges {
        from: (1, 33),
        removed: "APIListChunking AdmissionWebhookMatchConditions AggregatedDiscoveryEndpoint AppArmor \
            AppArmorFields CPUManager DisableCloudProviders DisableKubeletCloudCredentialProviders \
            EfficientWatchResumption JobPodFailurePolicy KubeProxyDrainingTerminatingNodes \
            PDBUnhealthyPodEvictionPolicy PersistentVolumeLastPhaseTransitionTime \
            RemainingItemCount VolumeCapacityPriority WatchBookmark",
        locked_on: "AnyVolumeDataSource BtreeWatchCache CPUManagerPolicyOptions CRDValidationRatcheting \
            CSIMigrationPortworx HonorPVReclaimPolicy JobBackoffLimitPerIndex JobSuccessPolicy \
            MatchLabelKeysInPodAffinity NFTablesProxyMode NodeInclusionPolicyInPodTopologySpread \
            RecursiveReadOnlyMounts ServiceAccountTokenNodeBinding ServiceTrafficDistribution \
            SidecarContainers TopologyAwareHints",
        locked_off: "WatchFromStorageWithoutResourceVersion",
    },
    GateChanges {
        from: (1, 34),
        removed: "DevicePluginCDIDevices ElasticIndexedJob LegacySidecarContainers \
            PodDisruptionConditions StatefulSetStartOrdinal",
        locked_on: "APIServerTracing AnonymousAuthConfigurableEndpoints AuthorizeNodeWithSelectors \
            AuthorizeWithSelectors ConsistentListFromCache JobPodReplacementPolicy \
            KubeletCgroupDriverFromCRI KubeletTracing MultiCIDRServiceAllocator NodeSwap \
            OrderedNamespaceDeletion PodLifecycleSleepAction PodLifecycleSleepActionAllowZero \
            RecoverVolumeExpansionFailure RelaxedDNSSearchValidation \
            RelaxedEnvironmentVariableValidation ResilientWatchCacheInitialization \
            SchedulerQueueingHints SeparateTaintEvictionController \
            StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf \
            StructuredAuthenticationConfiguration WinDSR WinOverlay",
        locked_off: "",
    },
    GateChanges {
        from: (1, 35),
        removed: "AllowServiceLBStatusOnNonLB ComponentSLIs CronJobsScheduledAnnotation \
            LoadBalancerIPMode PodIndexLabel ProbeHostPodSecurityStandards SizeMemoryBackedVolumes \
            StatefulSetAutoDeletePVC StrictCostEnforcementForVAP StrictCostEnforcementForWebhooks \
            UserNamespacesPodSecurityStandards",
        locked_on: "AggregatedDiscoveryRemoveBetaType DisableAllocatorDualWrite DynamicResourceAllocation \
            ExecProbeTimeout ImageMaximumGCAge InPlacePodVerticalScaling JobManagedBy \
            PodObservedGenerationTracking PreferSameTrafficDistribution SupplementalGroupsPolicy \
            SystemdWatchdog",
        locked_off: "AllowOverwriteTerminationGracePeriodSeconds",
    },
    GateChanges {
        from: (1, 36),
        removed: "CSIMigrationPortworx HonorPVReclaimPolicy InPlacePodVerticalScalingAllocatedStatus \
            InTreePluginPortworxUnregister MemoryManager ServiceTrafficDistribution \
            StructuredAuthorizationConfiguration TopologyAwareHints \
            WatchFromStorageWithoutResourceVersion",
        locked_on: "CSIServiceAccountTokenSecrets DRAAdminAccess DeclarativeValidation \
            DisableNodeKubeProxyVersion ExternalServiceAccountTokenSigner ImageVolume \
            InOrderInformers KubeletFineGrainedAuthz KubeletPSI \
            KubeletPodResourcesDynamicResources KubeletPodResourcesGet \
            MutableCSINodeAllocatableCount NodeLogQuery ProcMountType SELinuxChangePolicy \
            SELinuxMountReadWriteOncePod TopologyManagerPolicyOptions UserNamespacesSupport \
            VolumeAttributesClass",
        locked_off: "GitRepoVolumeDriver SeparateCacheWatchRPC",
    },
    GateChanges {
        from: (1, 37),
        removed: "APIServerTracing AnonymousAuthConfigurableEndpoints AnyVolumeDataSource \
            AuthorizeNodeWithSelectors AuthorizeWithSelectors BtreeWatchCache \
            ConsistentListFromCache GangScheduling JobBackoffLimitPerIndex JobPodReplacementPolicy \
            JobSuccessPolicy LogarithmicScaleDown OrderedNamespaceDeletion PodLifecycleSleepAction \
            PodLifecycleSleepActionAllowZero PreventStaticPodAPIReferences \
            RelaxedDNSSearchValidation ResilientWatchCacheInitialization RetryGenerateName \
            SchedulerQueueingHints SidecarContainers StreamingCollectionEncodingToJSON \
            StreamingCollectionEncodingToProtobuf StructuredAuthenticationConfiguration \
            WorkloadAwarePreemption",
        locked_on: "DRAExtendedResource DRAPrioritizedList DRAResourceClaimDeviceStatus \
            DisableCPUQuotaWithExclusiveCPUs HPAConfigurableTolerance HostnameOverride \
            InPlacePodVerticalScalingInitContainers NodeDeclaredFeatures PLEGOnDemandRelist \
            PodReadyToStartContainersCondition RelaxedServiceNameValidation \
            WatchCacheInitializationPostStartHook",
        locked_off: "DeclarativeValidationTakeover",
    },
    GateChanges {
        from: (1, 38),
        removed: "AggregatedDiscoveryRemoveBetaType AllowOverwriteTerminationGracePeriodSeconds \
            CRDValidationRatcheting CustomResourceFieldSelectors DisableAllocatorDualWrite \
            DynamicResourceAllocation ExecProbeTimeout InPlacePodVerticalScaling JobManagedBy \
            KubeletTracing MatchLabelKeysInPodAffinity MultiCIDRServiceAllocator NFTablesProxyMode \
            NodeSwap PodGroupPreemptionPolicy PodSchedulingReadiness PreferSameTrafficDistribution \
            RecoverVolumeExpansionFailure RecursiveReadOnlyMounts \
            RelaxedEnvironmentVariableValidation SeparateTaintEvictionController \
            ServiceAccountTokenJTI ServiceAccountTokenNodeBinding \
            ServiceAccountTokenNodeBindingValidation ServiceAccountTokenPodNodeInfo \
            SupplementalGroupsPolicy SystemdWatchdog WinDSR WinOverlay WindowsHostNetwork",
        locked_on: "AuthorizePodWebsocketUpgradeCreatePermission DRADeviceBindingConditions \
            DRADeviceTaintRules DRADeviceTaints DRAPartitionableDevices ExtendWebSocketsToKubelet \
            HPAGeneration InPlacePodLevelResourcesVerticalScaling PodCertificateRequest \
            PodLevelResources PodLevelResourcesFixDefaulting PodLevelResourcesFixKubeletQOSClass \
            PortForwardWebsockets StrictIPCIDRValidation TranslateStreamCloseWebsocketRequests \
            WatchList WatchListClient",
        locked_off: "",
    },
];

/// Returns true if the components of Kubernetes `minor` exit on `setting`, such as `NodeSwap=true`.
pub(super) fn is_rejected_gate(minor: (u64, u64), setting: &str) -> bool {
    let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
    let lists = |names: &str| names.split_whitespace().any(|gate| gate == name.trim());
    // Kubernetes parses the value with Go's `strconv.ParseBool`.
    let is_on = value.trim_start().starts_with(['1', 't', 'T']);

    CHANGES
        .iter()
        .filter(|changes| minor >= changes.from)
        .any(|changes| {
            let locked_otherwise = if is_on {
                changes.locked_off
            } else {
                changes.locked_on
            };
            lists(changes.removed) || lists(locked_otherwise)
        })
}
