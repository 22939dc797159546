//! Messages of the hostile member. Some are aimed at what the checks protect. The others are
//! recorded messages of any channel, which are replayed, damaged, readdressed, or changed and
//! signed again, so that a new channel is attacked without new code.

use std::net::Ipv4Addr;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use weave_ipam::takeover_channel::{self, TakeoverMessage};
use weave_membership::members::Members;
use weave_membership::roster::{RosterStatement, SignaturePurpose};
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_mesh::reconcile::wire::Writer;
use weave_mesh::signing::{MemberKeys as _, Signature, SignedSubject};
use weave_types::address::Address;
use weave_types::name::PeerName;

use super::{HOSTS, HostileRun, NETWORK, POLICY};
use crate::daemon::{DOMAIN, document};
use crate::ephemeral::{applicant, key};
use crate::name;

/// Version of a reconcile message, and its kind for records (`weave_mesh::reconcile::wire`).
const RECORDS: [u8; 2] = [1, 5];

/// Returns a reconcile message with records.
fn records(channel: &str, payload: &[u8]) -> MeshMessage {
    MeshMessage::Reconcile(
        [
            &RECORDS[..],
            &[channel.len() as u8],
            channel.as_bytes(),
            &[0; 4],
            payload,
        ]
        .concat(),
    )
}

/// Returns the channel and the payload of a message with records or gossip.
fn content(message: &MeshMessage) -> Option<(&str, &[u8])> {
    match message {
        MeshMessage::Gossip(envelope)
        | MeshMessage::Broadcast(envelope)
        | MeshMessage::Unicast { envelope, .. } => Some((&envelope.channel, &envelope.payload)),
        MeshMessage::Reconcile(bytes) => {
            let (length, rest) = bytes.strip_prefix(&RECORDS)?.split_first()?;
            let (channel, rest) = rest.split_at_checked((*length).into())?;
            Some((str::from_utf8(channel).ok()?, rest.get(4..)?))
        }
        _ => None,
    }
}

impl HostileRun {
    /// Returns the next message; `None` if the chosen attack has come to nothing.
    pub(super) fn invent(&mut self) -> Option<MeshMessage> {
        match self.world.rng.random_range(0..12) {
            0 => self.recorded(),
            1 => self.damaged(),
            2 => self.readdressed(),
            3 | 4 => self.signed_again(),
            5 => Some(self.delegation()),
            6 => Some(self.name_entry()),
            7 => Some(self.topology()),
            8 => Some(self.network()),
            9 => Some(self.policy()),
            10 => Some(self.roster()),
            _ => Some(self.command_to_victim()),
        }
    }

    fn any_host(&mut self) -> PeerName {
        name(self.world.rng.random_range(0..HOSTS))
    }

    /// Returns the hostile member's name half of the time, and otherwise that of any host.
    fn any_origin(&mut self) -> PeerName {
        if self.world.rng.random() {
            name(self.hostile)
        } else {
            self.any_host()
        }
    }

    /// Returns host, ID and address of an honest container.
    fn victim(&mut self) -> (PeerName, String, Address) {
        let container = self.containers.choose(&mut self.world.rng).unwrap();
        (
            name(container.host),
            container.id.clone(),
            container.address,
        )
    }

    fn own_address(&self) -> Address {
        self.world.nodes[self.hostile].containers.ports["lasting"].1
    }

    /// Returns a version that is later than any honest one, and still plausible.
    fn late_version(&mut self) -> u64 {
        self.world.unix_time(self.hostile).unsigned_abs() * 1000
            + self.world.rng.random_range(0..10_000_000)
    }

    fn sign(&self, subject: SignedSubject, bytes: &[u8]) -> Signature {
        Members::new(self.world.nodes[self.hostile].saved_credentials().unwrap())
            .sign(subject, bytes)
    }

    /// Wraps a payload in one of the ways in which a channel can get it.
    fn deliver(&mut self, channel: &str, payload: Vec<u8>) -> MeshMessage {
        let envelope = GossipEnvelope {
            channel: channel.to_owned(),
            source: self.any_origin(),
            payload,
        };

        match self.world.rng.random_range(0..6) {
            0 => MeshMessage::Gossip(envelope),
            1 => MeshMessage::Broadcast(envelope),
            2 => MeshMessage::Unicast {
                to: self.any_host(),
                envelope,
                raw: None,
            },
            _ => records(channel, &envelope.payload),
        }
    }

    fn recorded(&mut self) -> Option<MeshMessage> {
        let tap = self.world.nodes[self.hostile].process.tap.as_ref()?;
        tap.recorded.choose(&mut self.world.rng).cloned()
    }

    /// Returns channel and payload of a recorded message that `is_wanted` accepts.
    fn recorded_content(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<(String, Vec<u8>)> {
        let tap = self.world.nodes[self.hostile].process.tap.as_ref()?;
        let all: Vec<_> = tap
            .recorded
            .iter()
            .filter_map(content)
            .filter(|(_, payload)| is_wanted(payload))
            .collect();

        let (channel, payload) = all.choose(&mut self.world.rng)?;
        Some(((*channel).to_owned(), payload.to_vec()))
    }

    fn damaged(&mut self) -> Option<MeshMessage> {
        let mut body = self.recorded()?.encode();
        let at = self.world.rng.random_range(0..body.len());
        body[at] = self.world.rng.random();
        MeshMessage::decode(&body).ok()?
    }

    fn readdressed(&mut self) -> Option<MeshMessage> {
        let (channel, payload) = self.recorded_content(|_| true)?;
        Some(self.deliver(&channel, payload))
    }

    fn signed_again(&mut self) -> Option<MeshMessage> {
        let (channel, payload) = self.recorded_content(|payload| payload.starts_with(b"{"))?;
        let lines: Vec<_> = str::from_utf8(&payload).ok()?.lines().collect();
        let line = *lines.choose(&mut self.world.rng)?;
        let mut value: Value = serde_json::from_str(line).ok()?;

        let purposes = [
            SignaturePurpose::Roster,
            SignaturePurpose::Policy,
            SignaturePurpose::Lease,
            SignaturePurpose::Confirmation,
            SignaturePurpose::Addresses,
        ];
        let purpose = purposes
            .into_iter()
            .find(|purpose| purpose.signer(line).is_some());

        self.distort(&mut value);
        let line = match purpose {
            Some(purpose) => {
                value
                    .as_object_mut()?
                    .retain(|field, _| field != "by" && field != "signature");
                key(self.hostile).sign(purpose, &value)
            }
            None => value.to_string(),
        };

        Some(self.deliver(&channel, line.into_bytes()))
    }

    /// Changes some peer names, numbers and flags, and empties some lists.
    fn distort(&mut self, value: &mut Value) {
        let is_changed = self.world.rng.random_ratio(1, 3);
        match value {
            Value::String(text) if is_changed && text.parse::<PeerName>().is_ok() => {
                *value = json!(self.any_origin())
            }
            Value::Number(number) if is_changed => {
                let step = *[1, 100, 1_000_000].choose(&mut self.world.rng).unwrap();
                *value = json!(number.as_u64().unwrap_or_default().saturating_add(step));
            }
            Value::Bool(flag) if is_changed => *flag = !*flag,
            Value::Array(items) if self.world.rng.random_ratio(1, 8) => items.clear(),
            Value::Array(items) => items.iter_mut().for_each(|item| self.distort(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.distort(field)),
            _ => {}
        }
    }

    /// Takes a victim's address, or the whole range.
    fn delegation(&mut self) -> MeshMessage {
        let range = self.world.nodes[self.hostile].allocator().managed()[0].range();
        let (start, size) = if self.world.rng.random() {
            (self.victim().2, 1)
        } else {
            (range.start, range.size())
        };
        let version = *[0, 1, 2, 3, 101, self.late_version()]
            .choose(&mut self.world.rng)
            .unwrap();

        let assignment = json!([start, size, name(self.hostile), version, null]);
        let record = json!({"of": range, "kind": "delegation", "assignments": [assignment]});
        let line = key(self.hostile).sign(SignaturePurpose::Addresses, &record);
        self.deliver(weave_ipam::delegations::CHANNEL, line.into_bytes())
    }

    /// Deletes a victim's name, points it elsewhere, or hides a name of the Internet.
    fn name_entry(&mut self) -> MeshMessage {
        let (host, id, address) = self.victim();
        let (own, own_address) = (name(self.hostile), self.own_address());
        let other = self.victim().2;

        let (origin, label, address, project, tombstone) = match self.world.rng.random_range(0..8) {
            0 => (host, id.as_str(), address, "", 1),
            1 => (host, id.as_str(), own_address, "", 0),
            2 => (own, id.as_str(), Ipv4Addr::LOCALHOST.into(), "", 0),
            3 => (
                own,
                id.as_str(),
                Ipv4Addr::new(169, 254, 169, 254).into(),
                "",
                0,
            ),
            4 => (own, id.as_str(), other, "", 0),
            5 => (own, id.as_str(), own_address, "", 0),
            6 => (own, "example.com", own_address, "", 0),
            _ => (
                own,
                *["example", "example.com"]
                    .choose(&mut self.world.rng)
                    .unwrap(),
                own_address,
                "com",
                0,
            ),
        };

        let mut entry = Writer::default();
        entry.0.extend(origin.to_bytes());
        entry.0.extend(address.to_be_bytes());
        entry.bytes(format!("weave:extern#ns={project}").as_bytes());
        entry.bytes(format!("{label}.{DOMAIN}").as_bytes());
        entry.uint(self.late_version());
        entry.uint(tombstone);

        let signature = self.sign(SignedSubject::Name, &entry.0);
        let (count, age) = ([1], [0]);
        records(
            weave_names::names::CHANNEL,
            &[&count[..], &entry.0, &age, &signature.0].concat(),
        )
    }

    /// Says that a host has no connection.
    fn topology(&mut self) -> MeshMessage {
        const SIGNED: u8 = 16;

        let host = self.any_origin();
        let uid = self.world.nodes[self.hostile]
            .node()
            .mesh()
            .peer(host)
            .map_or(1, |peer| peer.uid);

        let mut head = Writer::default();
        head.0.extend(host.to_bytes());
        head.bytes(b"host");
        head.0.extend(uid.to_be_bytes());
        head.uint(self.late_version());

        let no_connections = [0];
        let signature = self.sign(
            SignedSubject::Topology,
            &[&[0][..], &head.0, &no_connections].concat(),
        );
        records(
            weave_mesh::gossip::TOPOLOGY,
            &[&[SIGNED][..], &head.0, &signature.0, &no_connections].concat(),
        )
    }

    /// Claims an older network with the honest one's name, or its subnet.
    fn network(&mut self) -> MeshMessage {
        let mut subnet = self.subnet.unwrap();
        let mut network = NETWORK;
        if self.world.rng.random() {
            subnet.addr ^= subnet.size() as u32;
        } else {
            network = "guest";
        }

        let network = json!({"name": network, "subnet": subnet, "internal": false});
        let uses = json!([{"created": 0, "network": network, "holders": ["user"]}]);
        let (peer, version) = (self.any_origin(), self.late_version());
        let record = json!({"peer": peer, "version": version, "nickname": "host", "uses": uses, "occupied": [], "confirmed": uses});

        let keys = Members::new(self.world.nodes[self.hostile].saved_credentials().unwrap());
        let line = weave_mesh::host_records::encode(&record, SignedSubject::Networks, Some(&keys));
        self.deliver(weave_networks::CHANNEL, line.into_bytes())
    }

    /// Labels a victim's address, or deletes the admin's policy.
    fn policy(&mut self) -> MeshMessage {
        let version = self.late_version();
        let content = if self.world.rng.random() {
            let address = Ipv4Addr::from(self.victim().2);
            let endpoint = json!({"workload": {"name": "intruder", "namespace": "guest"}, "addresses": [address], "since": version});
            json!({"endpoints": {"bucket": self.world.rng.random_range(0..4), "endpoints": [endpoint], "run": 1}})
        } else {
            json!({"document": {"id": document(POLICY.0, 1).id, "file": null, "source": null}})
        };

        let record = json!({"origin": self.any_origin(), "version": version, "content": content});
        let line = key(self.hostile).sign(SignaturePurpose::Policy, &record);
        self.deliver(weave_policy::gossip::CHANNEL, line.into_bytes())
    }

    /// Makes itself an admin, grants itself everything, or revokes another host.
    fn roster(&mut self) -> MeshMessage {
        let own = key(self.hostile);
        let other = key(self.world.rng.random_range(0..HOSTS)).public();
        let statement = match self.world.rng.random_range(0..3) {
            0 => json!(RosterStatement::admit_admin(
                own.public(),
                applicant(self.hostile)
            )),
            1 => {
                json!({"kind": "grant", "key": own.public(), "serial": 100, "change": {"add": {"addresses": ["10.32.0.0/12"]}}})
            }
            _ => json!({"kind": "revoke", "key": other, "keeps": []}),
        };

        self.deliver(
            weave_node::trust::CHANNEL,
            own.sign(SignaturePurpose::Roster, &statement).into_bytes(),
        )
    }

    /// Says that a victim has left, is being taken over, or has a duplicate address.
    fn command_to_victim(&mut self) -> MeshMessage {
        let (peer, id, address) = self.victim();
        let message = match self.world.rng.random_range(0..3) {
            0 => TakeoverMessage::Left { peer },
            1 => TakeoverMessage::Intend { peer },
            _ => TakeoverMessage::InUse {
                addresses: vec![(address.into(), id)],
            },
        };

        self.deliver(takeover_channel::CHANNEL, message.encode())
    }
}
