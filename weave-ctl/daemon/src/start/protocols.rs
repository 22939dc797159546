//! Creation of the protocol state machines: mesh, address allocation and WeaveDNS names.

use std::sync::{Arc, Mutex};

use weave_dns::names::Names;
use weave_ipam::allocator::{self, Allocator, Changes, Persisted};
use weave_ipam::mode::InitMode;
use weave_ipam::takeover_channel::TakeoverChannel;
use weave_mesh::address_book::KnownPeer;
use weave_mesh::core::{self, Mesh};
use weave_mesh::handshake::Features;
use weave_mesh::reconcile;
use weave_overlay::sleeve::has_aes_instructions;
use weave_types::Now;
use weave_types::name::ShortId;

use super::resources::Resources;
use crate::core::GossipChannels;
use crate::esp::{ESP_LANES, FEATURE_ESP};
use crate::identity;
use crate::neighbours::{
    CIPHER_AES, FEATURE_CIPHER, FEATURE_HEARTBEAT_RATE, FEATURE_IMPLEMENTATION, FEATURE_IPV6, FEATURE_MTU,
    HEARTBEAT_RATE_QUICK,
};
use crate::options::{IpamOptions, LaunchOptions};
use crate::state::LocalPeer;
use crate::store::{Identity, Store};

/// Creates the local peer with the features for its handshakes.
pub(super) fn local_peer(
    options: &LaunchOptions,
    identity: Identity,
    short_id: ShortId,
    resources: &Resources,
) -> LocalPeer {
    let uid = identity::new_uid(&mut rand::rng());
    let ipv6 = options.ipv6().map(|range| range.prefix().to_string());
    let features = Features {
        name: identity.name,
        nickname: options.nickname.clone(),
        uid,
        conn_id: 0,
        short_id: Some(short_id),
        trusted: false,
        overlays: Some(resources.overlays.offer()),
        extra: [
            (reconcile::FEATURE.to_owned(), reconcile::FEATURE_VALUE.to_owned()),
            (FEATURE_MTU.to_owned(), resources.mtu.bytes.to_string()),
            (FEATURE_ESP.to_owned(), ESP_LANES.to_owned()),
            (FEATURE_HEARTBEAT_RATE.to_owned(), HEARTBEAT_RATE_QUICK.to_owned()),
            (
                FEATURE_IMPLEMENTATION.to_owned(),
                format!("weave-ctl {}", weave_types::VERSION),
            ),
        ]
        .into_iter()
        .chain(has_aes_instructions().then(|| (FEATURE_CIPHER.to_owned(), CIPHER_AES.to_owned())))
        .chain(ipv6.map(|prefix| (FEATURE_IPV6.to_owned(), prefix)))
        .collect(),
    };
    LocalPeer::new(uid, identity, Arc::new(Mutex::new(features)))
}

/// Creates the mesh with the remembered addresses of other peers.
pub(super) fn mesh(
    options: &LaunchOptions,
    local: &LocalPeer,
    short_id: ShortId,
    remembered: Vec<KnownPeer>,
) -> Mesh {
    let config = core::Config {
        name: local.name,
        nickname: options.nickname.clone(),
        uid: local.uid,
        short_id,
        port: options.port,
        conn_limit: options.conn_limit,
        discovery: options.discovery,
        seed: rand::random(),
    };
    let mut mesh = Mesh::new(config, Now::ZERO);
    mesh.restore_known_peers(remembered);
    mesh
}

/// Creates the gossip channels; `saved` is the state of the allocator.
pub(super) fn channels(
    options: &LaunchOptions,
    local: &LocalPeer,
    mut saved: Option<Persisted>,
    store: &Store,
) -> anyhow::Result<GossipChannels> {
    if local.identity.renamed.is_some()
        && let Some(earlier) = saved.take_if(|ipam| ipam.peer != local.name)
    {
        let ipam = earlier.renamed(local.name);
        store.save_ipam_or_delay(&Changes::all(ipam.clone()))?;
        saved = Some(ipam);
    }
    let ipam = options.ipam.as_ref();
    Ok(GossipChannels {
        ipam: ipam.map(|ipam| allocator(ipam, options, local, saved)),
        policy: crate::policy::restore_channel(local.name, store)?,
        takeovers: TakeoverChannel::default(),
        names: options
            .dns
            .as_ref()
            .map(|dns| Names::new(local.name, &dns.domain)),
    })
}

fn allocator(
    ipam: &IpamOptions,
    options: &LaunchOptions,
    local: &LocalPeer,
    saved: Option<Persisted>,
) -> Allocator {
    // A host that has belonged to an address ring must not vote for a new one, whose addresses would collide with those
    // in use. As an observer it waits for the ring of its peers.
    let mode = match ipam.init {
        InitMode::Consensus(_) if local.identity.had_ring => InitMode::Observer,
        _ => ipam.init.clone(),
    };
    let config = allocator::Config {
        name: local.name,
        nickname: options.nickname.clone(),
        uid: local.uid,
        allocation_range: ipam.range,
        default_subnet: ipam.default_subnet,
        mode,
        seed: rand::random(),
    };
    let mut allocator = Allocator::new(config, saved);
    allocator.set_reclaim_after(ipam.reclaim_after);
    allocator
}
