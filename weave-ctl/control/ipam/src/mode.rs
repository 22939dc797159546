//! Initialisation mode of the first IPAM ring: `--ipalloc-init` (control.md 1.11, cli.md 6).

use weave_types::name::{InvalidPeerName, PeerName};

/// Parsed value of `--ipalloc-init`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InitMode {
    /// Vote among the expected number of peers; `None`: estimated from the number of targets.
    Consensus(Option<usize>),
    /// Division among the listed peers, without a vote.
    Seed(Vec<PeerName>),
    /// No vote: the ring comes from other peers.
    Observer,
}

/// Parse error; the text follows `Unable to parse --ipalloc-init: `.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitModeError {
    #[error("unknown mode: {0}")]
    UnknownMode(String),
    #[error("seed mode requires peer name list")]
    SeedWithoutList,
    #[error("bad seed parameter: error parsing peer names: {0}")]
    BadSeed(InvalidPeerName),
    #[error("bad consensus parameter: \"{0}\" is not a number of peers")]
    BadCount(String),
    #[error("observer mode takes no parameter")]
    ObserverParameter,
}

impl Default for InitMode {
    fn default() -> Self {
        Self::Consensus(None)
    }
}

impl InitMode {
    /// Parses `consensus[=N]`, `seed=P1,P2,…` or `observer`; an empty text means `consensus`.
    ///
    /// # Errors
    /// Fails if the mode is unknown, or its parameter is missing, invalid or not expected.
    pub fn parse(text: &str) -> Result<Self, InitModeError> {
        let (mode, parameter) = match text.split_once('=') {
            Some((mode, parameter)) => (mode, Some(parameter)),
            None => (text, None),
        };

        match (mode, parameter) {
            ("", None) | ("consensus", None) => Ok(Self::Consensus(None)),
            ("consensus", Some(count)) => match count.parse::<u32>() {
                Ok(0) => Ok(Self::Consensus(None)),
                Ok(n) => Ok(Self::Consensus(Some(n as usize))),
                Err(_) => Err(InitModeError::BadCount(count.to_owned())),
            },
            ("seed", None) => Err(InitModeError::SeedWithoutList),
            ("seed", Some("")) => Ok(Self::Consensus(None)),
            ("seed", Some(list)) => {
                let peers: Result<Vec<PeerName>, _> = list.split(',').map(str::parse).collect();
                peers.map(Self::Seed).map_err(InitModeError::BadSeed)
            }
            ("observer", None) => Ok(Self::Observer),
            ("observer", Some(_)) => Err(InitModeError::ObserverParameter),
            _ => Err(InitModeError::UnknownMode(mode.to_owned())),
        }
    }
}

/// Returns the smallest majority of `peers`.
#[must_use]
pub(crate) fn quorum(peers: usize) -> usize {
    peers / 2 + 1
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn ok(text: &str) -> InitMode {
        InitMode::parse(text).unwrap()
    }

    #[test]
    fn modes() {
        assert_eq!(ok(""), InitMode::Consensus(None));
        assert_eq!(ok("consensus"), InitMode::Consensus(None));
        assert_eq!(ok("consensus=3"), InitMode::Consensus(Some(3)));
        assert_eq!(ok("seed="), InitMode::Consensus(None));
        assert_eq!(ok("observer"), InitMode::Observer);

        let peers = ["::1", "::2"].map(|t| t.parse().unwrap()).to_vec();
        assert_eq!(ok("seed=::1,::2"), InitMode::Seed(peers));
    }

    #[test]
    fn errors() {
        for (text, error) in [
            ("foo", "unknown mode: foo"),
            ("foo=1", "unknown mode: foo"),
            ("seed", "seed mode requires peer name list"),
            (
                "seed=::1,x",
                "bad seed parameter: error parsing peer names: invalid peer name format: \"x\"",
            ),
            (
                "seed=::1,",
                "bad seed parameter: error parsing peer names: invalid peer name format: \"\"",
            ),
            (
                "consensus=",
                "bad consensus parameter: \"\" is not a number of peers",
            ),
            (
                "consensus=-1",
                "bad consensus parameter: \"-1\" is not a number of peers",
            ),
            ("observer=1", "observer mode takes no parameter"),
        ] {
            assert_eq!(InitMode::parse(text).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn quorums() {
        assert_eq!([1, 2, 3, 4, 5].map(quorum), [1, 2, 2, 3, 3]);
    }
}
