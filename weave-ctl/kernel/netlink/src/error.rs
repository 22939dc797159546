//! Error type of all crates that configure the network. Messages name the device and, where
//! possible, the remedy.

use std::io;

/// Failure of an operation on links, addresses, routes, firewall rules or namespaces.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The kernel or a program refused an operation.
    #[error("cannot {action}: {source}")]
    Kernel {
        /// The operation and its device, in the infinitive.
        action: String,
        /// Cause.
        source: io::Error,
    },
    /// An address cannot be stored for source validation.
    #[error("a container cannot have the reserved address {0}")]
    ReservedAddress(std::net::IpAddr),
    /// A container has more addresses than source validation can store.
    #[error(
        "{0} addresses are too many for source validation, which has room for about 100: give the container fewer"
    )]
    TooManyAddresses(usize),
    /// The weave bridge does not exist (control.md 4.5).
    #[error("bridge \"{0}\" not present; did you launch weave?")]
    NoBridge(String),
    /// A network device does not exist.
    #[error("network device \"{0}\" not found")]
    NoDevice(String),
    /// The container has no weave interface (cli.md 4.9).
    #[error("Link not found")]
    NotAttached,
    /// Invalid name of a network device.
    #[error(
        "\"{0}\" cannot be the name of a network device: 1 to 15 characters, no '/', ':' or blanks"
    )]
    BadName(String),
    /// An Open vSwitch datapath has the name of the bridge (control.md 7.1).
    #[error(
        "Existing bridge type \"fastdp\" is different than requested \"bridged_fastdp\". Please do 'weave reset' and try again"
    )]
    OvsBridge,
    /// A device with the expected name has another type.
    #[error(
        "network device \"{name}\" exists and is of kind {found}, not {wanted}; remove it or choose another name"
    )]
    WrongKind {
        /// Name of the device.
        name: String,
        /// Actual type.
        found: String,
        /// Expected type.
        wanted: &'static str,
    },
    /// The veth pair for a container could not be created (control.md 4.5).
    #[error("could not create veth pair {host}-{guest}: {source}")]
    VethPair {
        /// Name of the host end.
        host: String,
        /// Temporary name of the container end.
        guest: String,
        /// Cause.
        source: Box<NetError>,
    },
    /// Another program or device uses the VXLAN port.
    #[error(
        "UDP port {port} is in use by another program or VXLAN device, so \"{name}\" cannot receive; free the port or choose another with WEAVE_PORT (VXLAN uses WEAVE_PORT+1)"
    )]
    PortInUse {
        /// UDP port.
        port: u16,
        /// Name of the VXLAN device.
        name: String,
    },
    /// The network namespace does not exist, or the file is not one.
    #[error("no network namespace at {path}: {source}")]
    NoNamespace {
        /// Path of the file.
        path: String,
        /// Cause.
        source: io::Error,
    },
    /// A network overlaps a route of the host (control.md 7.5).
    #[error("Network {network} overlaps with existing route {route} on host")]
    NetworkOverlap {
        /// Network of weave.
        network: weave_types::address::IpNetwork,
        /// Route of the host.
        route: weave_types::address::IpNetwork,
    },
    /// An address lies inside a route of the host (control.md 7.5).
    #[error("Address {address} overlaps with existing route {route} on host")]
    AddressOverlap {
        /// Address of weave.
        address: std::net::IpAddr,
        /// Route of the host.
        route: weave_types::address::IpNetwork,
    },
    /// A required program is not installed.
    #[error(
        "the program {0} is missing; install it (Debian: apt-get install {package})",
        package = if *.0 == "nft" { "nftables" } else { "iptables" }
    )]
    NoProgram(&'static str),
    /// Errors of several devices; the operation was completed for all others.
    #[error("{}", lines(.0))]
    Several(Vec<NetError>),
}

fn lines(errors: &[NetError]) -> String {
    errors
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n")
}

impl NetError {
    /// Returns whether the failure is for lack of descriptors or memory, and so says nothing about
    /// the subject of the call.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        let code = match self {
            Self::NoNamespace { source, .. } => source.raw_os_error(),
            _ => self.errno(),
        };
        matches!(
            code,
            Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS)
        )
    }

    /// Returns whether the failure means that a device or a container's interface no longer exists.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::NotAttached | Self::NoDevice(_)) || self.errno() == Some(libc::ENODEV)
    }

    /// Creates the error for a device that is not of the `wanted` kind.
    pub fn wrong_kind(link: &crate::link::Link, wanted: &'static str) -> Self {
        let name = link.name.clone();
        let found = link.kind.as_deref().unwrap_or("hardware").to_owned();
        Self::WrongKind {
            name,
            found,
            wanted,
        }
    }

    /// Creates a [`NetError::Kernel`]; `action` completes the sentence "cannot …".
    pub fn kernel(action: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::Kernel {
            action: action.into(),
            source: source.into(),
        }
    }

    /// Returns the error number of a [`NetError::Kernel`].
    #[must_use]
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Kernel { source, .. } => source.raw_os_error(),
            _ => None,
        }
    }

    /// Combines errors: `Ok` for none, the error itself for one, [`NetError::Several`] otherwise.
    ///
    /// # Errors
    /// Unless `errors` is empty.
    pub fn all(mut errors: Vec<Self>) -> Result<(), Self> {
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.swap_remove(0)),
            _ => Err(Self::Several(errors)),
        }
    }
}
