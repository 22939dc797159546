//! Overlays of this host: the fast path (VXLAN in the kernel), sleeve (userspace), or both. An overlay is available
//! if it can be started.

use std::sync::Arc;

use anyhow::bail;
use weave_net::bridge::TAP;
use weave_net::bridge::{self, BridgeConfig, PortFlags};
use weave_net::link::Link;
use weave_net::openvswitch::devices;
use weave_net::{NetError, Netlink, migration};
use weave_overlay::fastdp::datapath::Datapath;
use weave_overlay::ovs::OpenVswitch;
use weave_overlay::sleeve::FrameSource;
use weave_overlay::sleeve::engine::{self, Engine};
use weave_paths::sleeve::SLEEVE;
use weave_paths::switch::FASTDP;
use weave_types::name::{PeerName, ShortId};

use super::event::{Event, Events};
use super::fast_path::{FastPath, Start};
use super::tunnels::Tunnels;
use crate::options::LaunchOptions;

/// Maximum number of sleeve threads. More gain nothing, as each flow stays on one thread.
const MAX_WORKERS: usize = 8;

/// Each overlay, or the reason why this host does not have it.
pub(crate) struct Overlays {
    /// BPF programs or Open vSwitch.
    pub(crate) fastdp: FastPath,
    /// Threads between the TAP device and UDP.
    pub(crate) sleeve: Result<Engine, String>,
    /// IPsec for the fast path.
    pub(crate) tunnels: Result<Tunnels, NetError>,
}

impl Overlays {
    /// Creates the bridge, removes the interfaces and rules of Weave Net 2, and starts both overlays.
    ///
    /// # Errors
    /// Fails if no overlay is available, or if the back end that `--datapath` names does not work.
    pub(crate) async fn make(
        options: &LaunchOptions,
        nl: &Netlink,
        events: &Events,
        (name, short_id): (PeerName, ShortId),
        mtu: u32,
    ) -> anyhow::Result<Self> {
        let config = BridgeConfig {
            name: options.bridge.clone(),
            mac: name.to_bytes(),
            mtu,
            ipv6: options.ipv6(),
        };
        let bridge = bridge::ensure(nl, &config).await?;
        match migration::from_weave_net(nl, &bridge).await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => tracing::info!(
                "Removed interfaces and rules of Weave Net 2: {}",
                removed.join(", ")
            ),
            Err(error) => tracing::warn!("{error}"),
        }
        let start = Start {
            options,
            nl,
            bridge: &bridge,
            events,
            short_id,
        };
        let mut fastdp = start.run().await?;
        let sleeve = start_sleeve(options, nl, &bridge, &mut fastdp, events, name)
            .await
            .map_err(|e| one_line(&e));
        match (&fastdp, &sleeve) {
            (Err(fastdp), Err(sleeve)) => bail!(
                "no overlay works on this host. Fast path: {fastdp}. Sleeve: {sleeve}. Launch as root, or in a \
                 container with --privileged --net=host"
            ),
            (Ok(_), Err(why)) => {
                tracing::warn!("No sleeve on this host ({why}): only the fast path carries frames")
            }
            _ => {}
        }
        let tunnels = Tunnels::adopt(nl.ns()).await;
        Ok(Self {
            fastdp,
            sleeve,
            tunnels,
        })
    }

    /// Returns the BPF programs, if this host has them.
    pub(crate) fn programs(&self) -> Option<&Datapath> {
        self.fastdp.as_ref().ok()?.programs().ok()
    }

    /// Returns the BPF programs, if this host has them.
    pub(crate) fn programs_mut(&mut self) -> Option<&mut Datapath> {
        self.fastdp.as_mut().ok()?.programs_mut()
    }

    /// Returns whether BPF programs forward the frames of containers.
    pub(crate) fn is_bpf(&self) -> bool {
        self.fastdp.is_ok() && self.open_vswitch().is_none()
    }

    /// Returns the fast path if it is Open vSwitch.
    pub(crate) fn open_vswitch(&self) -> Option<&OpenVswitch> {
        self.fastdp.as_ref().ok()?.open_vswitch()
    }

    /// Returns a short reason why no connection has a fast path. Status and log have the details.
    #[must_use]
    pub(crate) fn no_fastdp(&self, options: &LaunchOptions) -> Option<&'static str> {
        match (&self.fastdp, options.no_fastdp) {
            (Ok(_), _) => None,
            (Err(_), true) => Some("--no-fastdp"),
            (Err(_), false) => Some("this host has no fast path: see weave status"),
        }
    }

    /// Returns the names of the available overlays, best first (wire.md 7.1).
    #[must_use]
    pub(crate) fn offer(&self) -> Vec<String> {
        let fastdp = self.fastdp.is_ok().then(|| FASTDP.to_owned());
        let sleeve = self.sleeve.is_ok().then(|| SLEEVE.to_owned());
        fastdp.into_iter().chain(sleeve).collect()
    }

    /// Returns the bridge type as Weave Net names it (wire.md 9.1).
    #[must_use]
    pub(crate) fn bridge_type(&self) -> &'static str {
        match self.fastdp {
            Ok(_) => "bridged_fastdp",
            Err(_) => "bridge",
        }
    }
}

/// Formats an error with its causes on one line. Further lines, such as the verifier's log, go to the debug log.
pub(super) fn one_line(error: &anyhow::Error) -> String {
    let causes: Vec<String> = error.chain().map(ToString::to_string).collect();
    // Some errors include the text of their cause.
    let repeated = |at: usize| {
        causes
            .get(at..at + 2)
            .is_some_and(|pair| pair[0].ends_with(&pair[1]))
    };
    let distinct = causes.iter().enumerate().filter(|(at, _)| !repeated(*at));
    let text = distinct
        .map(|(_, text)| text.as_str())
        .collect::<Vec<_>>()
        .join(": ");
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default().to_owned();
    if lines.next().is_some() {
        tracing::debug!("{text}");
    }
    first
}

async fn start_sleeve(
    options: &LaunchOptions,
    nl: &Netlink,
    bridge: &Link,
    fastdp: &mut FastPath,
    events: &Events,
    name: PeerName,
) -> anyhow::Result<Engine> {
    let source = match fastdp {
        Ok(backend) if backend.open_vswitch().is_some() => FrameSource::Ovs,
        Ok(_) => FrameSource::Bpf,
        Err(_) => FrameSource::Bridge,
    };
    let workers = std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_WORKERS);
    let events = events.clone();
    let engine = Engine::start(
        engine::Config {
            own_name: name,
            port: options.port,
            host: options.host,
            tap: TAP.to_owned(),
            source,
            workers,
        },
        Arc::new(move |conn, arrived| events.offer(Event::Sleeve { conn, arrived })),
    )?;
    add_tap_port(&engine, fastdp, nl, bridge).await?;
    Ok(engine)
}

/// Adds the TAP device of sleeve to the bridge, or to the datapath of Open vSwitch.
pub(super) async fn add_tap_port(
    engine: &Engine,
    fastdp: &mut FastPath,
    nl: &Netlink,
    bridge: &Link,
) -> anyhow::Result<()> {
    let tap = nl.link(TAP).await?;
    match fastdp {
        Ok(backend) if backend.open_vswitch().is_some() => {
            devices::prepare_port(nl, &tap).await?;
            return backend.set_sleeve(TAP, engine.ifindex());
        }
        // Configured before frames can arrive, so that each frame has its prefix.
        Ok(backend) => backend.set_sleeve(TAP, engine.ifindex())?,
        Err(_) => {}
    }
    bridge::add_overlay_port(nl, &tap, bridge, tap_flags(fastdp)).await?;
    Ok(())
}

/// Returns the bridge port flags of the TAP device.
pub(super) fn tap_flags(fastdp: &FastPath) -> PortFlags {
    PortFlags {
        isolated: true,
        // With BPF, the program of the VXLAN device also serves sleeve.
        flood: fastdp.is_err(),
    }
}
