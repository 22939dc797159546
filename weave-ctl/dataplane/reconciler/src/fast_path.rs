//! Starts the fast path: chooses between BPF and Open vSwitch, removes what the other back end has
//! left behind, and creates the network devices.
//!
//! `--datapath` can force a back end. By default BPF is tried first, then Open vSwitch. If neither
//! works, the host has no fast path, and all frames take sleeve.

use std::ops::{Deref, DerefMut};

use anyhow::{Result, anyhow};
use weave_api_types::fastdp::UNCHECKED;
use weave_config::DatapathChoice;
use weave_host_net::bridge::{self, PortFlags, VxlanRole};
use weave_host_net::ovs_devices::DATAPATH;
use weave_host_net::{bridge_check, ovs_devices};
use weave_netlink::Netlink;
use weave_netlink::link::Link;
use weave_netlink::openvswitch::OvsClient;
use weave_node::NodeInput;
use weave_node_handle::NodeHandle;
use weave_os::unprivileged;
use weave_overlay::backend::Backend;
use weave_overlay::fastdp::datapath::{Datapath, vxlan_name};
use weave_overlay::fastdp::loader::HostNat;
use weave_overlay::fastdp::{attach, networks};
use weave_overlay::ovs::OpenVswitch;
use weave_paths::PathInput;
use weave_types::name::ShortId;

use crate::Config;
use crate::failures::one_line;

/// Back end of the fast path, or the reason why this host has none.
pub(crate) type FastPath = Result<ActiveBackend, String>;

/// The back end in use. It dereferences to the `Backend` trait, which both variants implement.
pub(crate) enum ActiveBackend {
    Bpf(Box<Datapath>),
    Ovs(Box<OpenVswitch>),
}

impl ActiveBackend {
    /// Returns the BPF programs, or the reason why there are none.
    pub(crate) fn programs(&self) -> Result<&Datapath, &str> {
        match self {
            Self::Bpf(datapath) => Ok(datapath),
            Self::Ovs(switch) => switch.programs(),
        }
    }

    pub(crate) fn programs_mut(&mut self) -> Option<&mut Datapath> {
        match self {
            Self::Bpf(datapath) => Some(datapath),
            Self::Ovs(switch) => switch.programs_mut(),
        }
    }
}

impl Deref for ActiveBackend {
    type Target = dyn Backend;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Bpf(datapath) => datapath.as_ref(),
            Self::Ovs(switch) => switch.as_ref(),
        }
    }
}

impl DerefMut for ActiveBackend {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Bpf(datapath) => datapath.as_mut(),
            Self::Ovs(switch) => switch.as_mut(),
        }
    }
}

/// Everything that is needed to start a back end.
pub(super) struct FastPathStarter<'a> {
    /// Settings of the host.
    pub config: &'a Config,
    /// Connection to the host's network namespace.
    pub nl: &'a Netlink,
    /// The weave bridge.
    pub bridge: &'a Link,
    /// Node that receives the fast path's events.
    pub node: &'a NodeHandle,
    /// Short ID of this host.
    pub short_id: ShortId,
}

impl FastPathStarter<'_> {
    /// Starts the back end that the options ask for.
    ///
    /// # Errors
    /// Fails if `--datapath` names a back end that does not work.
    pub(super) async fn run(&self) -> Result<FastPath> {
        let fast_path = match self.config.options.datapath {
            _ if self.config.options.no_fastdp => {
                tracing::info!("The fast path is disabled (--no-fastdp); frames take sleeve");
                Err("--no-fastdp".to_owned())
            }
            DatapathChoice::Bpf => Ok(self
                .bpf()
                .await
                .map_err(|error| forced_backend_error("bpf", &error))?),
            DatapathChoice::Ovs => Ok(self
                .ovs(None)
                .await
                .map_err(|error| forced_backend_error("ovs", &error))?),
            DatapathChoice::Auto => self.auto().await,
        };

        if fast_path.is_err() {
            self.clear_bpf().await;
            if let Err(error) = ovs_devices::remove(self.nl).await {
                tracing::warn!(%error, "the Open vSwitch datapath may remain");
            }
        }

        Ok(fast_path)
    }

    /// Tries BPF, then Open vSwitch.
    async fn auto(&self) -> FastPath {
        let no_bpf = match self.bpf().await {
            Ok(backend) => return Ok(backend),
            Err(error) => one_line(&error),
        };

        let no_ovs = match self.ovs(Some(no_bpf.clone())).await {
            Ok(backend) => return Ok(backend),
            Err(error) => one_line(&error),
        };

        let why = if no_ovs == no_bpf {
            no_bpf
        } else {
            format!("{no_bpf}; and {no_ovs}")
        };
        tracing::warn!(error = %why, "No fast path on this host; frames take sleeve, through userspace");
        Err(why)
    }

    async fn connect(&self, backend: &mut ActiveBackend) -> Result<()> {
        let port = self.config.vxlan_port();
        receive_vxlan(backend, self.nl, self.bridge, self.config, port).await?;
        backend.set_short_id(self.short_id.get())
    }

    async fn bpf(&self) -> Result<ActiveBackend> {
        let mut backend = ActiveBackend::Bpf(Box::new(load_programs(self.config)?));
        ovs_devices::remove(self.nl).await?;
        self.connect(&mut backend).await?;

        if let Some(datapath) = backend.programs_mut() {
            datapath.set_copy_dscp(self.config.options.copy_dscp)?;
            datapath.set_enabled(true)?;
        }

        Ok(backend)
    }

    /// Starts the Open vSwitch back end. `no_bpf` is the reason why BPF does not work, if that is
    /// known already.
    async fn ovs(&self, no_bpf: Option<String>) -> Result<ActiveBackend> {
        let client = OvsClient::open(DATAPATH)?;
        let adopts = self.nl.find_link(DATAPATH).await?.is_some();
        if !adopts {
            self.clear_bpf().await;
        }

        let programs = no_bpf.map_or_else(|| load_without_forwarding(self.config), Err);
        if programs.is_err() {
            self.clear_bpf().await;
        }

        let node = self.node.clone();
        let on_heartbeat =
            Box::new(move |heartbeat| node.offer(NodeInput::Path(PathInput::Heartbeat(heartbeat))));
        let switch = OpenVswitch::new(
            client,
            programs,
            &self.config.paths.run_dir,
            adopts,
            on_heartbeat,
        )?;
        let mut backend = ActiveBackend::Ovs(Box::new(switch));
        self.connect(&mut backend).await?;

        // Take over the devices for peers with other ports, which would otherwise keep sending flow
        // misses to the earlier daemon.
        for link in self.nl.links().await? {
            if let Some(port) = ovs_devices::vxlan_port(&link)
                && backend.add_vxlan(&link.name, link.index, port).is_err()
            {
                self.nl.delete(&link).await?;
            }
        }

        tracing::info!(datapath = DATAPATH, "The fast path uses Open vSwitch");
        if self.config.options.copy_dscp {
            tracing::warn!(
                "Open vSwitch does not copy the DSCP: --copy-dscp applies to sleeve only"
            );
        }
        if let Err(why) = backend.programs() {
            tracing::warn!(error = %why, "{UNCHECKED}");
        }

        Ok(backend)
    }

    /// Removes the BPF state of an earlier run, which would otherwise keep redirecting frames. The
    /// programs that isolate named networks stay in place.
    async fn clear_bpf(&self) {
        let pins = &self.config.paths.bpf_dir;
        let has_networks = networks::are_pinned(pins);
        if !has_networks
            && let Err(error) = weave_overlay::policy::pins::remove_others(pins)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %pins.display(), "cannot remove the BPF pins");
        }

        if let Err(error) = self.clear_bpf_devices(has_networks).await {
            tracing::warn!(%error, "filters or devices of the BPF fast path may remain");
        }
    }

    /// Removes the filters and VXLAN devices of the BPF fast path. If there are named networks, the
    /// ports keep their programs, which then only isolate.
    async fn clear_bpf_devices(&self, has_networks: bool) -> Result<()> {
        let mut ports = Vec::new();
        for link in self.nl.links().await? {
            if has_networks && bridge::is_port(&link.name) {
                ports.push(link.index);
            } else {
                // Removing the pins detaches links, but clsact filters have to be removed
                // explicitly.
                attach::remove_filter(&link.name);
            }
        }

        bridge::delete_vxlans(self.nl, self.bridge).await?;
        if has_networks {
            networks::end_forwarding(&self.config.paths.bpf_dir, &ports)?;
        }
        Ok(())
    }
}

/// Returns the error for a back end that `--datapath` demands, but that does not work.
fn forced_backend_error(name: &str, error: &anyhow::Error) -> anyhow::Error {
    anyhow!(
        "--datapath={name}: {}. Without this option, weave uses whichever back end works",
        one_line(error)
    )
}

fn load_programs(config: &Config) -> Result<Datapath> {
    if unprivileged::is_container() {
        return Err(anyhow!(unprivileged::NO_BPF));
    }

    let host_nat = if config.is_kubernetes {
        HostNat::On
    } else {
        HostNat::Off
    };
    let mut datapath = Datapath::load(
        &config.paths.bpf_dir,
        config.options.xdp,
        host_nat,
        config.options.max_containers,
    )?;

    datapath.log_frames()?;
    Ok(datapath)
}

/// Loads programs that only check frames, or returns the reason why that is impossible.
pub(super) fn load_without_forwarding(config: &Config) -> Result<Datapath, String> {
    load_programs(config)
        .and_then(|programs| Ok(programs.without_forwarding()?))
        .map_err(|error| one_line(&error))
}

/// Creates the VXLAN device that receives on a UDP port, and adds it to the back end (wire.md 8.2).
pub(super) async fn receive_vxlan(
    backend: &mut ActiveBackend,
    nl: &Netlink,
    bridge: &Link,
    config: &Config,
    port: u16,
) -> Result<()> {
    let name = vxlan_name(port);
    let link = match backend {
        ActiveBackend::Ovs(_) => ovs_devices::ensure_vxlan(nl, &name, port, bridge).await?,
        ActiveBackend::Bpf(_) => {
            let role = if port == config.vxlan_port() {
                VxlanRole::Main
            } else {
                VxlanRole::Additional
            };
            bridge::ensure_vxlan(nl, &name, port, bridge, role).await?
        }
    };

    backend.add_vxlan(&name, link.index, port)
}

/// Returns the first fault of a VXLAN device or of sleeve's TAP. `flags` are its expected flags as
/// a bridge port, which Open vSwitch ignores. `links` are all devices of the host.
pub(super) fn port_fault(
    backend: Option<&ActiveBackend>,
    found: Option<&Link>,
    bridge: &Link,
    flags: PortFlags,
    links: &[Link],
) -> Option<&'static str> {
    match backend {
        Some(ActiveBackend::Ovs(_)) => ovs_devices::port_fault(found, bridge, links),
        Some(ActiveBackend::Bpf(_)) | None => bridge_check::port_fault(found, bridge, Some(flags)),
    }
}
