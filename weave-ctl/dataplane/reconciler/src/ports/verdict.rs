//! Decides whether a port has to be up or down. No I/O.

use std::fmt;

/// Why weave keeps a port down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClosedPortReason {
    NoLease,
    NoIsolation,
}

impl fmt::Display for ClosedPortReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoLease => "this host is on hold or has no lease for its address",
            Self::NoIsolation => "named networks need BPF",
        })
    }
}

/// State that a port has to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortVerdict {
    /// Up, and in the bridge.
    Open,
    Closed(ClosedPortReason),
    /// The port stays as it is.
    Leave,
}

/// Inputs of the verdict. `None` means that the node has not reported the value yet.
#[derive(Clone, Copy)]
pub(super) struct PortFacts {
    pub is_up: bool,
    /// Whether the port waits for its policy rules. The code that attaches it brings it up
    /// afterwards.
    pub is_admitting: bool,
    pub lacks_lease: Option<bool>,
    pub lacks_isolation: Option<bool>,
}

impl PortFacts {
    pub fn verdict(self) -> PortVerdict {
        if self.is_admitting {
            return PortVerdict::Leave;
        }

        for (applies, reason) in [
            (self.lacks_lease, ClosedPortReason::NoLease),
            (self.lacks_isolation, ClosedPortReason::NoIsolation),
        ] {
            match applies {
                Some(true) => return PortVerdict::Closed(reason),
                // The previous daemon may have closed the port for this reason, so leave it down
                // until the answer is known.
                None if !self.is_up => return PortVerdict::Leave,
                Some(false) | None => {}
            }
        }

        PortVerdict::Open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_opens_or_closes_only_on_certain_knowledge() {
        let answers = [None, Some(false), Some(true)];
        for both in answers
            .into_iter()
            .flat_map(|first| answers.map(|second| [first, second]))
        {
            let [lacks_lease, lacks_isolation] = both;
            let verdict = |is_up, is_admitting| {
                PortFacts {
                    is_up,
                    is_admitting,
                    lacks_lease,
                    lacks_isolation,
                }
                .verdict()
            };

            assert_eq!(
                verdict(false, false) == PortVerdict::Open,
                both == [Some(false); 2]
            );
            assert_eq!(
                verdict(true, false) != PortVerdict::Open,
                both.contains(&Some(true))
            );
            assert_eq!(verdict(false, true), PortVerdict::Leave);
        }
    }
}
