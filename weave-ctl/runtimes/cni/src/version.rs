//! Versions of the CNI specification.

use std::fmt;

/// Supported version of the CNI specification, oldest first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CniVersion {
    #[default]
    V0_1_0,
    V0_2_0,
    V0_3_0,
    V0_3_1,
    V0_4_0,
    V1_0_0,
    V1_1_0,
}

impl CniVersion {
    /// All versions with their texts in configurations, in the order of their declaration.
    pub const ALL: [(Self, &str); 7] = [
        (Self::V0_1_0, "0.1.0"),
        (Self::V0_2_0, "0.2.0"),
        (Self::V0_3_0, "0.3.0"),
        (Self::V0_3_1, "0.3.1"),
        (Self::V0_4_0, "0.4.0"),
        (Self::V1_0_0, "1.0.0"),
        (Self::V1_1_0, "1.1.0"),
    ];

    /// Parses a configured version. A configuration without one has the first version.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::V0_1_0);
        }
        let found = Self::ALL.into_iter().find(|(_, known)| *known == text);
        found.map(|(version, _)| version)
    }

    /// Returns the version as in configurations.
    #[must_use]
    pub fn text(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

impl fmt::Display for CniVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
