//! Reasons why a connection doesn't work.

use serde::Serialize;
use weave_api_types::v1::policy::Side;
use weave_inspect::services::BrokenService;

use crate::Failure;

/// Kind of a fault. Scripts rely on its name in kebab case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum PingFaultCause {
    UnknownName,
    AmbiguousName,
    NotTried,
    HostDown,
    Paused,
    Disconnected,
    WrongPassword,
    OtherNetwork,
    OtherSubnet,
    NoRoute,
    BrokenService,
    EgressDenied,
    IngressDenied,
    UdpBlocked,
    NothingListens,
    Refused,
    ForgedSource,
    MtuLimited,
    NoAnswer,
}

impl PingFaultCause {
    pub(super) fn of_denial(side: &Side) -> Self {
        if side.is_egress {
            Self::EgressDenied
        } else {
            Self::IngressDenied
        }
    }
}

/// First fault found on a connection: its cause, a description, and the steps that the user can
/// take.
#[derive(Debug, Serialize)]
pub(super) struct PingFault {
    pub(super) cause: PingFaultCause,
    pub(super) what: String,
    pub(super) run: Vec<String>,
}

impl PingFault {
    pub(super) fn new(
        cause: PingFaultCause,
        what: String,
        run: impl IntoIterator<Item: ToString>,
    ) -> Self {
        let run = run.into_iter().map(|step| step.to_string()).collect();
        Self { cause, what, run }
    }

    pub(super) fn of_denial(side: &Side) -> Self {
        let near_miss = side
            .near_miss
            .as_ref()
            .map(|miss| format!("near miss: {miss}"));
        let advice = "change the policy or the label that blocks it; 'weave policy show CONTAINER' lists all rules";

        Self::new(
            PingFaultCause::of_denial(side),
            side.summary(),
            near_miss.as_deref().into_iter().chain([advice]),
        )
    }
}

impl From<Failure> for PingFault {
    fn from(failure: Failure) -> Self {
        Self::new(PingFaultCause::NotTried, failure.text, None::<&str>)
    }
}

impl From<BrokenService> for PingFault {
    fn from(broken: BrokenService) -> Self {
        Self::new(PingFaultCause::BrokenService, broken.what, [broken.run])
    }
}
