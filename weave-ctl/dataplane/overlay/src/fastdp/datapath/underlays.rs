//! Programs on the interfaces that lead to other hosts.

use std::collections::BTreeMap;

use weave_common::Config;
use weave_host_net::xfrm;

use super::{AttachedUnderlay, Datapath, DatapathError};
use crate::fastdp::attach::{self, Hook};
use crate::fastdp::loader;
use crate::fastdp::xdp;

impl Datapath {
    /// Adds an underlay interface, on which VXLAN packets arrive.
    ///
    /// # Errors
    /// If a program cannot be loaded, the tc program cannot be attached, or the configuration
    /// cannot be written.
    pub fn add_underlay(
        &mut self,
        name: &str,
        ifindex: u32,
        mtu: u32,
    ) -> Result<(), DatapathError> {
        if let Some(known) = self.underlays.get_mut(&ifindex)
            && known.name == name
        {
            known.mtu = mtu;
            return Ok(());
        }

        if self.forwards {
            self.attach(Hook::Underlay, name, ifindex)?;
        }
        let xdp = self.attach_xdp(name, ifindex)?;
        tracing::info!(
            interface = %name, mode = %self.mode, xdp = %xdp.mode(), xdp_reason = %xdp.reason,
            "Underlay interface attached"
        );

        let underlay = AttachedUnderlay {
            name: name.to_owned(),
            mtu,
            xdp,
            guarded: None,
        };
        self.underlays.insert(ifindex, underlay);
        self.relay_in_xdp()
    }

    /// Attaches or detaches the program that keeps unencrypted VXLAN from leaving by an underlay
    /// interface.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is
    /// gone.
    pub fn guard_underlay(&mut self, ifindex: u32, on: bool) -> Result<(), DatapathError> {
        let to_change = self
            .underlays
            .get(&ifindex)
            .filter(|underlay| underlay.guarded != Some(on));
        match to_change.map(|underlay| underlay.name.clone()) {
            Some(name) if on => self.attach(Hook::Guard, &name, ifindex)?,
            Some(name) => attach::detach(&self.bpf_dir, Hook::Guard, &name, ifindex),
            None => {}
        }

        self.underlays
            .entry(ifindex)
            .and_modify(|underlay| underlay.guarded = Some(on));
        Ok(())
    }

    /// Attaches the ESP program to the xfrm device. The program is loaded on first use, because
    /// most hosts never need it.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach the program.
    pub fn set_esp_device(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        self.attach(Hook::Esp, xfrm::device::NAME, ifindex)?;
        self.esp = Some(ifindex);
        Ok(())
    }

    /// Returns the interface index of the xfrm device, once it has its program.
    #[must_use]
    pub fn esp_device(&self) -> Option<u32> {
        self.esp
    }

    fn attach_xdp(&mut self, name: &str, ifindex: u32) -> Result<xdp::XdpStatus, DatapathError> {
        let program = loader::xdp_program(&mut self.ebpf)?;
        Ok(xdp::attach(program, &self.bpf_dir, name, ifindex, self.xdp))
    }

    /// Attaches the XDP program of an underlay interface again.
    ///
    /// # Errors
    /// If the program cannot be loaded, or the configuration cannot be written. A failure to attach
    /// only leaves XDP off.
    pub fn reattach_xdp(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        let Some(name) = self
            .underlays
            .get(&ifindex)
            .map(|underlay| underlay.name.clone())
        else {
            return Ok(());
        };

        let xdp = self.attach_xdp(&name, ifindex)?;
        if let Some(underlay) = self.underlays.get_mut(&ifindex) {
            underlay.xdp = xdp;
        }
        self.relay_in_xdp()
    }

    /// Forgets an underlay interface, and removes its pinned links.
    ///
    /// # Errors
    /// If the configuration cannot be written to its BPF map.
    pub fn remove_underlay(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        if self.underlays.remove(&ifindex).is_some() {
            attach::remove_stale_pins(&self.bpf_dir, |other| other != ifindex);
            self.relay_in_xdp()?;
        }
        Ok(())
    }

    /// Enables relaying in XDP if all underlay interfaces permit it, because the setting applies to
    /// all interfaces.
    fn relay_in_xdp(&mut self) -> Result<(), DatapathError> {
        let relays = !self.underlays.is_empty()
            && self.underlays.values().all(|underlay| underlay.xdp.relays);
        self.set_flag(Config::XDP_RELAY, relays)
    }

    /// Returns the underlay interfaces, by index.
    #[must_use]
    pub fn underlays(&self) -> &BTreeMap<u32, AttachedUnderlay> {
        &self.underlays
    }
}
