//! Programs and map entries for the gateways of named networks (`weave-ebpf/src/gateway.rs`).

use std::collections::BTreeMap;

use weave_common::networks::{Gateway, NetworkId};

use super::{Datapath, DatapathError};
use crate::fastdp::attach::{self, Hook};

impl Datapath {
    /// Attaches the program of [`Hook::Gate`], [`Hook::FromGateway`] or [`Hook::ToGateway`] to a
    /// device.
    ///
    /// # Errors
    /// If the kernel refuses to load or attach the program, for example because the device is gone.
    pub fn attach_to_gateway(&mut self, hook: Hook, device: &str) -> Result<(), DatapathError> {
        Ok(attach::attach_filter(self.program(hook)?, hook, device)?)
    }

    /// Replaces the gateways of this host.
    ///
    /// # Errors
    /// If the BPF map cannot be updated.
    pub fn set_gateways(
        &mut self,
        gateways: &BTreeMap<NetworkId, Gateway>,
    ) -> Result<(), DatapathError> {
        Ok(self.maps.gateways.replace(gateways).map(drop)?)
    }
}
