//! Programs and map entries for the ports of containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_common::{Handover, MacEntry, MacKey, PortSources, host_ip};

use super::{Datapath, DatapathError, is_local};
use crate::fastdp::attach::{self, AttachMode, Hook};
use crate::fastdp::loader::HostNat;
use crate::fastdp::netkit;

impl Datapath {
    /// Attaches the program to the host end of a container's interface.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is
    /// gone.
    pub fn add_port(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if self.ports.get(&ifindex).is_some_and(|known| known == name) {
            return Ok(());
        }

        if self.mode == AttachMode::Tcx
            && !attach::link_pin(&self.bpf_dir, Hook::Port, ifindex).exists()
        {
            attach::attach_filter(self.program(Hook::Port)?, Hook::Port, name)?;
            self.unlinked.insert(ifindex);
            self.has_new_ports = true;
        } else {
            self.attach(Hook::Port, name, ifindex)?;
        }
        self.ports.insert(ifindex, name.to_owned());

        if self.host_nat == HostNat::On || self.forwards {
            self.filter_port(ifindex)?;
        }

        // The program of an earlier daemon may use maps that nobody updates any more, so replace it
        // at once.
        if !self.unlinked.contains(&ifindex)
            || attach::link_pin(&self.bpf_dir, Hook::Netkit, ifindex).exists()
        {
            self.link_netkit(name, ifindex)?;
        }

        Ok(())
    }

    /// Attaches the programs that count flows to a secondary port. [`attach::remove_filter`]
    /// removes them.
    ///
    /// # Errors
    /// Same as [`Self::add_port`].
    pub fn count_flows(&mut self, name: &str) -> Result<(), DatapathError> {
        for hook in [Hook::CountIn, Hook::CountOut] {
            attach::attach_filter(self.program(hook)?, hook, name)?;
        }
        Ok(())
    }

    /// As [`Self::add_port`], but makes sure that the frames of both directions are checked.
    ///
    /// # Errors
    /// Same as [`Self::add_port`].
    pub fn isolate_port(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        self.add_port(name, ifindex)?;
        if !self.filtered.contains(&ifindex) {
            self.attach(Hook::ToPort, name, ifindex)?;
            self.filtered.insert(ifindex);
        }
        Ok(())
    }

    /// Attaches the program for netkit, if the port is such a device.
    fn link_netkit(&mut self, name: &str, ifindex: u32) -> Result<(), DatapathError> {
        if !self.forwards || netkit::has_program(ifindex).is_none() {
            return Ok(());
        }

        self.netkits.insert(ifindex);
        self.attach(Hook::Netkit, name, ifindex)
    }

    /// Replaces the clsact filter of one new port with a TCX link. Links are slow to create, so
    /// this is deferred to let many containers start at once. Does nothing if ports were added
    /// since the last call, because more are likely to follow.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach a program, for example because the interface is
    /// gone.
    pub fn link_next_port(&mut self) -> Result<(), DatapathError> {
        if std::mem::take(&mut self.has_new_ports) {
            return Ok(());
        }

        let next = self.unlinked.pop_first();
        let Some((ifindex, name)) =
            next.and_then(|index| Some((index, self.ports.get(&index)?.clone())))
        else {
            return Ok(());
        };

        self.attach(Hook::Port, &name, ifindex)?;
        if self.mode == AttachMode::Tcx {
            attach::remove_filter_of(Hook::Port, &name);
        }
        self.link_netkit(&name, ifindex)
    }

    /// Sets the permitted source addresses of a container's interface, or `None` to permit all.
    /// Also records the container's MAC address as local.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn set_source(
        &mut self,
        ifindex: u32,
        source: Option<PortSources>,
    ) -> Result<(), DatapathError> {
        if self.sources().get(&ifindex) == source.as_ref() {
            return Ok(());
        }

        self.maps.set_source(ifindex, source)?;
        if let Some(source) = source {
            // The address is registered before the container sends the first frame, so that no
            // other peer can claim it.
            self.maps
                .set_mac(MacKey::new(source.mac), Some(self.maps.local_mac(ifindex)))?;
        }
        Ok(())
    }

    /// Translates a container's MAC address at its port, so that the rest of the network sees
    /// `substitute` instead of the user's `chosen` address.
    ///
    /// # Errors
    /// Same as [`Self::add_port`], or if the BPF map cannot be updated.
    pub fn substitute_mac(
        &mut self,
        name: &str,
        ifindex: u32,
        chosen: [u8; 6],
        substitute: [u8; 6],
    ) -> Result<(), DatapathError> {
        self.maps
            .substitutes
            .set(ifindex, Some([chosen, substitute]))?;
        self.isolate_port(name, ifindex)
    }

    /// Returns whether any address is being handed over.
    #[must_use]
    pub fn has_handovers(&self) -> bool {
        !self.maps.handovers.written().is_empty()
    }

    /// Sets the addresses that two containers share. Their ports must be
    /// [isolated](Self::isolate_port).
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be updated.
    pub fn set_handovers(&mut self, all: &BTreeMap<IpAddr, Handover>) -> Result<(), DatapathError> {
        let wanted = all.iter().map(|(ip, own)| (host_ip(*ip), *own)).collect();
        if *self.maps.handovers.written() == wanted {
            return Ok(());
        }

        self.maps.handovers.replace(&wanted)?;
        self.write_config()
    }

    /// Sets whether the fast path must leave a container's frames to the bridge, so that they pass the
    /// queues of a bandwidth limit.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn set_limited(&mut self, ifindex: u32, is_limited: bool) -> Result<(), DatapathError> {
        if self.maps.limited.written().contains_key(&ifindex) == is_limited {
            return Ok(());
        }

        self.maps.limited.set(ifindex, is_limited.then_some(1))?;
        let flags = MacEntry::local_flags(is_limited);
        for (mac, entry) in self.maps.macs()? {
            if is_local(&entry) && entry.ifindex == ifindex {
                self.maps.set_mac(mac, Some(MacEntry { flags, ..entry }))?;
            }
        }

        Ok(())
    }

    /// Returns the indices of the interfaces that the fast path must not bypass.
    pub fn limited(&self) -> impl Iterator<Item = &u32> {
        self.maps.limited.written().keys()
    }

    /// Returns the permitted source addresses by interface index. Interfaces without restriction
    /// are absent.
    #[must_use]
    pub fn sources(&self) -> &BTreeMap<u32, PortSources> {
        self.maps.sources()
    }

    /// Detaches the programs from a container's interface, and removes its map entries and the MAC
    /// addresses behind it.
    ///
    /// # Errors
    /// If one of the BPF maps involved cannot be read or updated.
    pub fn remove_port(&mut self, ifindex: u32) -> Result<(), DatapathError> {
        // If the interface vanished before its program was attached, it is only listed in the
        // sources. Its MAC address still has to be removed.
        let is_known = self.ports.contains_key(&ifindex) || self.sources().contains_key(&ifindex);

        self.set_source(ifindex, None)?;
        self.set_limited(ifindex, false)?;
        self.maps.substitutes.set(ifindex, None)?;
        self.set_memberships(ifindex, &BTreeSet::new())?;

        self.unlinked.remove(&ifindex);
        if let Some(name) = self.ports.remove(&ifindex) {
            attach::detach(&self.bpf_dir, Hook::Port, &name, ifindex);
            if self.filtered.remove(&ifindex) {
                attach::remove_filter_of(Hook::ToPort, &name);
            }
            if self.netkits.remove(&ifindex) {
                attach::detach(&self.bpf_dir, Hook::Netkit, &name, ifindex);
            }
        }

        if is_known {
            self.maps
                .remove_macs(|_, entry| is_local(entry) && entry.ifindex == ifindex)?;
        }
        Ok(())
    }
}
