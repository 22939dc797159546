//! `FindingCode` identifies each kind of finding, and knows which kinds can cause which others, so
//! that `doctor` can show the root cause first. docs/reference/repair.md describes each code.

use serde::Serialize;

/// Kind of a finding. Scripts rely on its name in kebab case, which never changes.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[serde(into = "&str")]
#[strum(serialize_all = "kebab-case")]
pub enum FindingCode {
    AddressLost,
    AddressRefused,
    AllOwnersUnreachable,
    AllocationPending,
    BehindNat,
    BridgeDown,
    BridgeMissing,
    ChangedByOthers,
    ClockSkew,
    ConfigurationLost,
    ConnectionLimit,
    ConnectionPending,
    ContainerDegraded,
    ContainerDetached,
    ContainerNotAttached,
    ContainerUnplugged,
    DaemonNotAnswering,
    DaemonNotRunning,
    DataDamaged,
    DataIncompatible,
    DiskFull,
    DnsDomainDiffers,
    DnsPort,
    DockerNetwork,
    DropsRising,
    DuplicateAddress,
    DuplicateNickname,
    FastPathOff,
    FencedOff,
    FileLimit,
    FirewallDrops,
    FirewallUnchecked,
    HalfEstablished,
    HostKeys,
    HostProblem,
    IncompatibleVersion,
    Ipv6PrefixDiffers,
    Leftovers,
    LimitReached,
    MapsChanged,
    MtuDiffers,
    MtuTooLarge,
    NameCollision,
    NameWithheld,
    NetworkBlocked,
    NetworkSuperseded,
    NetworksNotEnforced,
    NoBpfObject,
    NoBpffs,
    NoCommonOverlay,
    NoFastPath,
    NoFence,
    NoGrant,
    NoLease,
    NoPortmap,
    NoQuorum,
    NoRing,
    NoRoute,
    NoSleeve,
    NoTun,
    NotAMember,
    NotOnWeave,
    NotReady,
    NotChecked,
    NotRepaired,
    NotRoot,
    NotSaved,
    NotWeave,
    OldKernel,
    OnSleeve,
    OneSidedConnection,
    OriginalPeers,
    OtherDaemon,
    OtherRunDir,
    OutOfFiles,
    OverTcp,
    OvsFlowsFailing,
    OvsFlowsFull,
    OvsWithoutBpf,
    OwnerRemoved,
    OwnerUnreachable,
    PartialMesh,
    PasswordChange,
    PasswordDiffers,
    PathBroken,
    PeerDropped,
    PeerInRange,
    PeerNotAnswering,
    PeersLost,
    PolicyFailing,
    PolicyFlows,
    PolicyIncomplete,
    PoolDiffers,
    PoolNearlyFull,
    PortMissing,
    PortTaken,
    ProgramDetached,
    Quarantined,
    QuotaReached,
    Relayed,
    Restarted,
    Restarting,
    RestoreOnHold,
    RingConflict,
    RouteOverlap,
    ServiceFailing,
    ShortIdConflict,
    SourceRefused,
    SpaceExhausted,
    SpaceNearlyExhausted,
    StrangerRefused,
    StackSkipped,
    StaleAddress,
    StuckOnSleeve,
    SubnetNotIsolated,
    TargetIsOurselves,
    TargetUnreachable,
    TargetUnresolved,
    TwoDaemons,
    VersionDiffers,
    VersionMix,
    VolumeSplit,
    Voting,
}

impl FindingCode {
    /// Returns the kinds of finding on the same host that can cause this one. The relation has no
    /// cycles.
    #[must_use]
    pub fn causes(self) -> &'static [Self] {
        match self {
            Self::Restarting => &[Self::PortTaken, Self::DataDamaged, Self::DataIncompatible],
            Self::DaemonNotRunning => &[Self::DataIncompatible],
            Self::NotSaved => &[Self::DiskFull],
            Self::BridgeMissing | Self::BridgeDown | Self::PortMissing => &[Self::NotRepaired],
            Self::ContainerUnplugged => &[Self::BridgeMissing],
            Self::AllocationPending => &[
                Self::AllOwnersUnreachable,
                Self::SpaceExhausted,
                Self::RingConflict,
                Self::NotSaved,
                Self::NoLease,
                Self::RestoreOnHold,
            ],
            Self::SpaceExhausted => &[Self::AllOwnersUnreachable],
            Self::SpaceNearlyExhausted => &[Self::OwnerUnreachable],
            Self::NoQuorum | Self::AllOwnersUnreachable => &[
                Self::PasswordDiffers,
                Self::IncompatibleVersion,
                Self::StrangerRefused,
            ],
            // Every host notices that an owner of addresses is missing, but only some hosts dial
            // it. So treat the finding about the owner as the cause, which makes all hosts report
            // the same.
            Self::TargetUnreachable | Self::PeerNotAnswering => {
                &[Self::OwnerUnreachable, Self::AllOwnersUnreachable]
            }
            Self::PeersLost => &[Self::TargetUnreachable],
            Self::NoRoute | Self::HalfEstablished => &[Self::PathBroken, Self::ConnectionPending],
            Self::PartialMesh => &[Self::ConnectionLimit],
            _ => &[],
        }
    }

    /// For a finding about a peer, returns the kinds of finding on that peer that can cause it.
    #[must_use]
    pub fn causes_on_peer(self) -> &'static [Self] {
        match self {
            Self::OnSleeve => &[Self::NoFastPath, Self::FastPathOff],
            Self::StuckOnSleeve => &[Self::NotRepaired, Self::BridgeMissing, Self::OverTcp],
            Self::PathBroken | Self::ConnectionPending => &[Self::NotRepaired, Self::BridgeMissing],
            _ => &[],
        }
    }

    /// Returns whether the finding is about the whole cluster, so that every host reports the same
    /// problem from its own point of view.
    #[must_use]
    pub fn is_cluster_wide(self) -> bool {
        matches!(self, Self::MtuDiffers | Self::VersionMix)
    }

    /// Returns whether the finding is about a pair of hosts, each of which reports it about the
    /// other.
    #[must_use]
    pub fn is_mutual(self) -> bool {
        matches!(
            self,
            Self::PathBroken
                | Self::ConnectionPending
                | Self::StuckOnSleeve
                | Self::OverTcp
                | Self::NoRoute
        )
    }
}
