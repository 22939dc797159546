//! Types of single options.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// MTU inside containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Mtu {
    /// Derived from the underlay interfaces.
    #[default]
    Auto,
    /// Fixed MTU in bytes, 576..=65535.
    Bytes(u16),
}

/// The value of `--mtu` is invalid. The message lists the expected values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("auto, or a number of bytes from 576 to 65535")]
pub struct InvalidMtu;

impl FromStr for Mtu {
    type Err = InvalidMtu;

    /// Parses `auto`, `0` (the same), or a number of bytes.
    fn from_str(text: &str) -> Result<Self, InvalidMtu> {
        match text.parse() {
            _ if text == "auto" => Ok(Self::Auto),
            Ok(0) => Ok(Self::Auto),
            Ok(bytes @ 576..) => Ok(Self::Bytes(bytes)),
            _ => Err(InvalidMtu),
        }
    }
}

impl TryFrom<String> for Mtu {
    type Error = InvalidMtu;

    fn try_from(text: String) -> Result<Self, InvalidMtu> {
        text.parse()
    }
}

impl From<Mtu> for String {
    fn from(mtu: Mtu) -> Self {
        match mtu {
            Mtu::Auto => "auto".to_owned(),
            Mtu::Bytes(bytes) => bytes.to_string(),
        }
    }
}

/// Format of the daemon's log: the lines of Weave Net, or one JSON object per line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

/// Back end of the fast path that `--datapath` asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DatapathChoice {
    /// BPF, or else Open vSwitch, or else no fast path.
    Auto,
    /// BPF programs.
    Bpf,
    /// Open vSwitch.
    Ovs,
}

/// XDP mode that `--xdp` asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum XdpPolicy {
    /// Native mode on drivers that benefit from it, else off.
    Auto,
    /// Native mode: in the driver.
    Native,
    /// Generic mode: in the network stack. Slower, meant for tests.
    Generic,
    /// No XDP program.
    Off,
}
