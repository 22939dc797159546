//! Connects named networks to the allocator, the disk and the clients.

use std::sync::Arc;

use weave_networks::{CHANNEL, Config, NetworkRegistry, NetworkRequest};
use weave_types::network::Networks;

use super::Node;
use crate::{InvalidValue, NodeOutput, Reply, RequestError, RequestId, SavedNodeState, Time};

/// Prefix of the store keys for saved records. The rest of the key is the peer name.
const PREFIX: &str = "network-record/";

/// Creates the registry of a host; `None` if address allocation is disabled.
pub(super) fn restore(
    time: Time,
    config: &super::Config,
    saved: &SavedNodeState,
) -> Result<Option<NetworkRegistry>, InvalidValue> {
    let Some(addresses) = &config.addresses else {
        return Ok(None);
    };

    let settings = Config {
        name: config.paths.name,
        nickname: config.nickname.clone(),
        range: addresses.range,
        default_subnet: addresses.default_subnet,
        ipv6: config.ipv6,
    };
    let records: Vec<_> = saved.prefixed::<String>(PREFIX)?.into_values().collect();
    Ok(Some(NetworkRegistry::new(time.now, settings, &records)))
}

impl Node {
    /// Returns the named networks.
    #[must_use]
    pub fn networks(&self) -> Arc<Networks> {
        self.gossip.networks()
    }

    pub(super) fn ask_networks(
        &mut self,
        time: Time,
        id: RequestId,
        request: NetworkRequest,
    ) -> Result<(), RequestError> {
        self.saving.check()?;
        match (&mut self.gossip.parts.networks, request) {
            (Some(registry), request) => registry
                .request(time.now, id, request)
                .map_err(RequestError::bad),
            (None, NetworkRequest::Release(_)) => {
                self.answer_all([id], Ok(()));
                Ok(())
            }
            (None, _) => Err(RequestError::bad(
                "named networks need IP address allocation, which is disabled",
            )),
        }
    }

    /// Returns when [`Self::poll_networks`] is due; `None` during startup, while the attached
    /// containers are still unknown.
    pub(super) fn networks_deadline(&self) -> Option<weave_types::Now> {
        if !matches!(self.stage, super::NodeStage::Running) {
            return None;
        }
        self.gossip.parts.networks.as_ref()?.next_deadline()
    }

    /// Tells the registry that the ring, or the addresses on this host, have changed.
    pub(super) fn addresses_changed(&mut self, time: Time) {
        if let Some(networks) = &mut self.gossip.parts.networks {
            networks.addresses_changed(time.now);
        }
    }

    pub(super) fn poll_networks(&mut self, time: Time) {
        if self.networks_deadline().is_none_or(|at| time.now < at) {
            return;
        }

        self.update_attached_addresses();
        if self.wants_ring() {
            self.gossip
                .with_allocator(time, |allocator, out| allocator.prepare_ring(out));
        }

        let needs = self.gossip.with(time, CHANNEL, |parts, out| {
            let allocator = parts.addresses.as_ref()?.allocator();
            Some(parts.networks.as_mut()?.poll(out, allocator))
        });
        if let Some(needs) = needs {
            self.gossip
                .with_allocator(time, |allocator, out| allocator.balance(out, &needs));
        }

        self.output_networks();
    }

    /// Returns whether networks need an up-to-date ring. With host keys it is created as soon as
    /// there are two hosts, as either may be alone when it gets its first container. Other clusters
    /// wait until all their hosts are there.
    fn wants_ring(&self) -> bool {
        let Some((registry, allocator)) = self.gossip.parts.networks.as_ref().zip(self.allocator())
        else {
            return false;
        };

        let has_joined =
            self.gossip.parts.trust.locked().is_some() && self.mesh().peers().nth(1).is_some();
        registry.table().pool().is_some()
            && (has_joined || allocator.has_ring() || registry.has_requests())
    }

    /// Outputs the changes of the registry. The table is output before the answers, so that a
    /// client that gets an answer also sees the updated table.
    pub(super) fn output_networks(&mut self) {
        let parts = &mut self.gossip.parts;
        let Some((registry, addresses)) = parts.networks.as_mut().zip(parts.addresses.as_mut())
        else {
            return;
        };

        addresses
            .allocator_mut()
            .set_networks(Arc::clone(registry.table()));
        if let Some(table) = registry.take_table() {
            self.is_allowed_stale = true;
            parts.policy.set_networks(&table);
            self.out.push(NodeOutput::Networks(table));
        }

        for (peer, record) in registry.take_unsaved() {
            let value = record.map(serde_json::Value::String);
            self.saving.update([(format!("{PREFIX}{peer}"), value)]);
        }

        for (id, answer) in registry.take_answers() {
            let reply = answer.map(|network| network.map_or(Reply::Done(()), Reply::Network));
            self.out
                .push(NodeOutput::Answer(id, reply.map_err(RequestError::bad)));
        }
    }
}
