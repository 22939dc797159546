//! XDP program on underlay interfaces. Attached only where native XDP does not slow down TCP, and
//! never in place of another program.
//!
//! The program drops VXLAN packets from unknown senders early, and on suitable drivers also relays
//! packets between other peers. `attach` chooses the mode from the `XdpPolicy` and the driver, and
//! describes the result in an `XdpStatus`.

use std::fs;
use std::path::{Path, PathBuf};

use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::xdp::XdpLink;
use aya::programs::{Xdp, XdpMode};
pub use weave_config::XdpPolicy;
use weave_netlink::driver::driver;
use weave_os::file::IfFound as _;

use super::loader::links_dir;

/// How the program runs on an interface.
#[derive(Debug)]
struct XdpSetup {
    mode: XdpMode,
    /// Whether the program may relay frames.
    relays: bool,
}

/// State of XDP on one interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XdpStatus {
    /// One of [`MODES`], if the program is attached.
    mode: Option<&'static str>,
    /// Text for the status: why XDP is off, or else what the program does.
    pub reason: String,
    /// The program relays packets between other peers.
    pub(crate) relays: bool,
}

impl XdpStatus {
    /// Returns the status of an interface without the program.
    fn off(reason: String) -> Self {
        Self {
            mode: None,
            reason,
            relays: false,
        }
    }

    /// Returns whether the program is attached.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.mode.is_some()
    }

    /// Returns `native`, `generic` or `off`.
    #[must_use]
    pub fn mode(&self) -> &'static str {
        self.mode.unwrap_or("off")
    }
}

/// Drivers on which native XDP keeps the offloads that TCP needs. Virtual drivers disable some:
/// veth disables TSO of its peer, virtio_net the guest offloads.
const NATIVE_DRIVERS: [&str; 11] = [
    "atlantic",
    "bnxt_en",
    "enic",
    "gve",
    "i40e",
    "ice",
    "igb",
    "igc",
    "ixgbe",
    "mlx5_core",
    "nfp",
];

/// Returns the XDP mode for a driver, and whether the program may relay. `driver` is `None` if the
/// interface's driver is unknown.
///
/// # Errors
///
/// Returns the reason why XDP stays off.
fn decide(wanted: XdpPolicy, driver: Option<&str>) -> Result<XdpSetup, String> {
    let relays = driver.is_some_and(|name| NATIVE_DRIVERS.contains(&name));

    match (wanted, driver) {
        (XdpPolicy::Off, _) => Err("switched off".to_owned()),
        (XdpPolicy::Native, _) => Ok(XdpSetup {
            mode: XdpMode::Driver,
            relays,
        }),
        (XdpPolicy::Generic, _) => Ok(XdpSetup {
            mode: XdpMode::Skb,
            relays: false,
        }),
        (XdpPolicy::Auto, _) if relays => Ok(XdpSetup {
            mode: XdpMode::Driver,
            relays: true,
        }),
        (XdpPolicy::Auto, Some("veth")) => {
            Err("auto: native XDP on veth turns the peer's offloads off".to_owned())
        }
        (XdpPolicy::Auto, driver) => {
            let driver = driver.unwrap_or("of this interface");
            Err(format!(
                "auto: native XDP on driver {driver} is not known to keep TCP's offloads"
            ))
        }
    }
}

const MODES: [&str; 2] = ["native", "generic"];

/// Returns the path of the pinned XDP link of an interface. The mode of a link cannot be changed,
/// and is therefore part of the name.
#[must_use]
pub(crate) fn link_pin(bpf_dir: &Path, mode: &str, ifindex: u32) -> PathBuf {
    links_dir(bpf_dir).join(format!("xdp-{mode}-{ifindex}"))
}

/// Detaches the program in all modes except `keep`.
fn detach_others(bpf_dir: &Path, ifindex: u32, keep: Option<&str>) {
    for mode in MODES.into_iter().filter(|mode| Some(*mode) != keep) {
        let pin = link_pin(bpf_dir, mode, ifindex);
        if let Err(error) = fs::remove_file(&pin).if_found() {
            tracing::warn!(%error, pin = %pin.display(), "cannot remove a BPF link");
        }
    }
}

/// Attaches the program to an interface in the requested mode. A failure is reported in the
/// returned status.
pub(crate) fn attach(
    program: &mut Xdp,
    bpf_dir: &Path,
    interface: &str,
    ifindex: u32,
    wanted: XdpPolicy,
) -> XdpStatus {
    let XdpSetup { mode, relays } = match decide(wanted, driver(interface).as_deref()) {
        Ok(decided) => decided,
        Err(reason) => {
            detach_others(bpf_dir, ifindex, None);
            return XdpStatus::off(reason);
        }
    };

    let name = match mode {
        XdpMode::Driver => MODES[0],
        _ => MODES[1],
    };
    detach_others(bpf_dir, ifindex, Some(name));

    let pin = link_pin(bpf_dir, name, ifindex);
    if replace(program, &pin).is_err() {
        if let Err(error) = weave_os::file::remove(&pin) {
            tracing::warn!(%error, "a stale file remains");
        }
        if let Err(error) = create(program, &pin, ifindex, mode) {
            return XdpStatus::off(format!(
                "cannot attach in {name} mode to {interface}: {error:#}"
            ));
        }
    }

    let reason = if relays {
        "drops VXLAN packets of unknown senders, relays"
    } else {
        "drops VXLAN packets of unknown senders"
    };
    XdpStatus {
        mode: Some(name),
        reason: reason.to_owned(),
        relays,
    }
}

/// Replaces the program that an earlier daemon has attached.
fn replace(program: &mut Xdp, pin: &Path) -> anyhow::Result<()> {
    let link = XdpLink::try_from(FdLink::from(PinnedLink::from_pin(pin)?))?;
    let id = program.attach_to_link(link)?;
    // The pin keeps the link alive, so this descriptor can be closed.
    drop(program.take_link(id)?);
    Ok(())
}

fn create(program: &mut Xdp, pin: &Path, ifindex: u32, mode: XdpMode) -> anyhow::Result<()> {
    pin.parent().map(fs::create_dir_all).transpose()?;
    let id = program.attach(ifindex, mode)?;
    FdLink::try_from(program.take_link(id)?)?.pin(pin)?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn auto_enables_native_mode_only_on_known_drivers() {
        assert!(
            decide(XdpPolicy::Auto, Some("veth"))
                .unwrap_err()
                .contains("offloads")
        );
        assert!(decide(XdpPolicy::Auto, None).is_err());
        assert!(
            decide(XdpPolicy::Auto, Some("virtio_net"))
                .unwrap_err()
                .contains("virtio_net")
        );
        assert!(matches!(
            decide(XdpPolicy::Auto, Some("mlx5_core")),
            Ok(XdpSetup {
                mode: XdpMode::Driver,
                relays: true
            })
        ));
    }

    #[test]
    fn only_native_mode_on_known_drivers_relays() {
        // Frames on virtual interfaces have partial checksums, which XDP_TX does not complete.
        assert!(matches!(
            decide(XdpPolicy::Native, None),
            Ok(XdpSetup {
                mode: XdpMode::Driver,
                relays: false
            })
        ));
        assert!(matches!(
            decide(XdpPolicy::Generic, Some("mlx5_core")),
            Ok(XdpSetup {
                mode: XdpMode::Skb,
                relays: false
            })
        ));
    }
}
