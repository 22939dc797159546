//! Requests of simulated clients, and the checks of their answers.

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::Value;
use weave_ipam::operations::ClaimOptions;
use weave_names::names::NameFilter;
use weave_node::policy::{Labelling, PolicyRequest};
use weave_node::{
    NodeInput, NodeRequest, PeersToDial, Reply, ReportDetail, RequestError, RequestId,
};
use weave_policy::records::Endpoint;
use weave_policy::workload::Workload;
use weave_types::address::Cidr;

use super::{DOMAIN, Daemon, DaemonEvent, document};
use crate::{ClientRequest, World, address, name};

/// Owner of all DNS names.
const NAME_OWNER: &str = "weave:extern";

impl World<Daemon> {
    /// Sends a client's request to a running daemon. Containers lose their ports before their
    /// addresses.
    pub fn send_request(&mut self, node: usize, request: ClientRequest) {
        match &request {
            ClientRequest::Release(id) => self.detach(node, id),
            ClientRequest::Depart => {
                for id in self.nodes[node].containers.ports.clone().keys() {
                    self.detach(node, id);
                }
            }
            _ => {}
        }

        let input = self.open_request(node, request);
        self.tell(node, input);
    }

    fn open_request(&mut self, node: usize, request: ClientRequest) -> NodeInput {
        let id = self.ledger.record_request(node, request.clone(), self.now);
        let cidr = |addr| Cidr {
            addr,
            ..self.nodes[node].launch.range
        };
        let allocate = |owner: String, subnet, early| NodeRequest::Allocate {
            owner: owner.into(),
            subnet,
            preference: weave_ipam::operations::AddressPreference::default(),
            is_container: true,
            early,
        };

        let request = match request {
            ClientRequest::Allocate(owner) => allocate(owner, None, false),
            ClientRequest::AllocateIn(owner, subnet) => allocate(owner, Some(subnet), false),
            ClientRequest::Network(request) => NodeRequest::Network(request),
            ClientRequest::AllocateEarly(owner) => allocate(owner, None, true),
            ClientRequest::Confirm(owner, addr) => NodeRequest::Confirm {
                owner: owner.into(),
                cidr: cidr(addr),
            },
            ClientRequest::Claim(owner, addr) => NodeRequest::Claim {
                owner: owner.into(),
                // Users may claim an address with a prefix other than that of the default subnet.
                cidr: Cidr {
                    addr,
                    prefix_len: 12,
                },
                options: ClaimOptions::default(),
            },
            ClientRequest::Release(owner) => NodeRequest::Release {
                owner: owner.into(),
                addr: None,
            },
            ClientRequest::Depart => NodeRequest::Depart,
            ClientRequest::Leave => NodeRequest::Leave,
            ClientRequest::ConfirmRestore { force } => NodeRequest::ConfirmRestore { force },
            ClientRequest::Remove(peer) => NodeRequest::RemovePeer {
                peer: name(peer).to_string(),
                force: false,
            },
            ClientRequest::Connect(to) => NodeRequest::Connect(PeersToDial {
                known: self.underlay.targets(node, &to),
                ..PeersToDial::default()
            }),
            ClientRequest::Name { name, exists: true } => NodeRequest::AddName {
                owner: NAME_OWNER.into(),
                scope: Default::default(),
                addr: address(node).ip(),
                name,
                unless_removed: false,
            },
            ClientRequest::NameAddress(name, addr) => NodeRequest::AddName {
                owner: NAME_OWNER.into(),
                scope: Default::default(),
                addr: Ipv4Addr::from(addr).into(),
                name,
                unless_removed: false,
            },
            ClientRequest::Name {
                name,
                exists: false,
            } => NodeRequest::RemoveNames(NameFilter {
                name: Some(name),
                ..NameFilter::default()
            }),
            ClientRequest::Document(name, edition) => NodeRequest::Policy(match edition {
                Some(edition) => PolicyRequest::Apply(vec![document(&name, edition)]),
                None => PolicyRequest::Delete(vec![document(&name, 1).id]),
            }),
            ClientRequest::SaveDocument(..) => NodeRequest::Flush,
            ClientRequest::Trust(json) => NodeRequest::Trust(serde_json::from_str(&json).unwrap()),
            ClientRequest::Confirmations(key) => {
                NodeRequest::Confirmations(weave_node::trust::RosterChange::Revocation(key))
            }
            ClientRequest::Expose(addr) => NodeRequest::Policy(PolicyRequest::TakeForHost(vec![
                Ipv4Addr::from(addr).into(),
            ])),
            ClientRequest::Nodes(list) => NodeRequest::SetNodes(list),
            ClientRequest::Report => NodeRequest::Report(ReportDetail::All),
            ClientRequest::Admit(name, ifindex) => {
                let workload = Workload {
                    labels: [("name".to_owned(), name.clone())].into(),
                    name,
                    namespace: "default".to_owned(),
                    ..Workload::default()
                };
                NodeRequest::Policy(PolicyRequest::Admit(
                    ifindex,
                    Some(Labelling::Known(Endpoint::of_container(workload))),
                ))
            }
        };

        NodeInput::Request(id, request)
    }

    pub(super) fn on_answer(
        &mut self,
        node: usize,
        id: RequestId,
        result: Result<Reply, RequestError>,
    ) {
        if let Err(why) = self.check_answer(node, id, result) {
            self.fail(&format!("peer {node}: {why}"));
        }
    }

    fn check_answer(
        &mut self,
        node: usize,
        id: RequestId,
        result: Result<Reply, RequestError>,
    ) -> Result<(), String> {
        let pending = self
            .ledger
            .take_request(id, self.now)
            .ok_or("an answer has no request")?;

        let mut next = None;
        match (pending.request, result) {
            (_, Err(RequestError::NotSaved(_))) if self.nodes[node].has_disk_failed() => {}
            (_, Err(RequestError::Stopping)) if !self.nodes[node].is_serving() => {}
            (_, Err(RequestError::Cancelled)) => {}
            // The client has released the owner's addresses meanwhile, so it uses none of them.
            (_, _) if pending.is_withdrawn => {}
            (ClientRequest::Network(_) | ClientRequest::NameAddress(..), Ok(_)) => {}
            (
                ClientRequest::Network(_) | ClientRequest::AllocateIn(..),
                Err(RequestError::BadRequest(why)),
            ) => self.ledger.network_refusals.push(why),
            (
                ClientRequest::Allocate(owner) | ClientRequest::AllocateIn(owner, _),
                Ok(Reply::Address(Cidr { addr, .. })),
            )
            | (ClientRequest::Claim(owner, addr) | ClientRequest::Confirm(owner, addr), Ok(_)) => {
                self.ledger.grant(node, owner, addr)?;
            }
            (ClientRequest::AllocateEarly(owner), Ok(Reply::Address(cidr))) => {
                next = Some(ClientRequest::Confirm(owner, cidr.addr));
            }
            (
                ClientRequest::Claim(..) | ClientRequest::Expose(_),
                Err(RequestError::BadRequest(_)),
            ) => self.ledger.refused += 1,
            // The owner may have had no addresses.
            (ClientRequest::Release(_), Ok(_) | Err(RequestError::BadRequest(_))) => {}
            (
                ClientRequest::Depart
                | ClientRequest::Expose(_)
                | ClientRequest::Nodes(_)
                | ClientRequest::Leave
                | ClientRequest::Remove(_)
                | ClientRequest::Connect(_),
                Ok(_),
            ) => {}
            (
                ClientRequest::Trust(_) | ClientRequest::ConfirmRestore { .. },
                Ok(_) | Err(RequestError::BadRequest(_)),
            ) => {}
            (ClientRequest::Confirmations(_), Ok(Reply::Unconfirmed(hosts))) => {
                self.ledger.unconfirmed = hosts
            }
            (ClientRequest::Report, Ok(Reply::Report(node))) => {
                self.ledger.quota_reached = node
                    .report
                    .ipam
                    .map(|ipam| ipam.quota_reached)
                    .unwrap_or_default();
            }
            (ClientRequest::Name { name, exists }, Ok(_)) => {
                let key = weave_node::names::key(
                    &weave_names::entry::NameScope::Plain.mark(NAME_OWNER),
                    address(node).ip(),
                    &format!("{name}.{DOMAIN}"),
                );
                if (self.nodes[node].saved_values().get(&key) == Some(&Value::Bool(true))) != exists
                {
                    return Err(format!(
                        "a change of the name {name} is acknowledged before it is saved"
                    ));
                }
                self.ledger.names.insert(name, (node, Some(exists)));
            }
            (ClientRequest::Document(name, edition), Ok(_)) => {
                next = Some(ClientRequest::SaveDocument(name, edition))
            }
            (ClientRequest::SaveDocument(name, edition), Ok(_)) => {
                let texts = [
                    format!("\"{name}\""),
                    edition.map_or_else(String::new, |n| format!("\"port\":{n}}}")),
                ];
                let mut lines = self.nodes[node]
                    .saved_values()
                    .values()
                    .filter_map(Value::as_str);
                if !lines.any(|line| texts.iter().all(|text| line.contains(text))) {
                    return Err(format!(
                        "a change of the document {name} is acknowledged before it is saved"
                    ));
                }
                self.ledger.documents.insert(name, (node, Some(edition)));
            }
            (ClientRequest::Admit(id, ifindex), Ok(Reply::Warnings(warnings))) => {
                self.ledger.warnings = warnings;
                self.check_admitted(node, &id, ifindex)?;
                self.ledger.admitted += 1;
            }
            (ClientRequest::Admit(..), Err(RequestError::Internal(why)))
                if why.contains("network policy") => {}
            (request, result) => {
                return Err(format!(
                    "unexpected answer to {request:?}: {:?}",
                    result.map(drop)
                ));
            }
        }

        if self.nodes[node].is_serving()
            && let Some(next) = next
        {
            let input = self.open_request(node, next);
            self.post(node, Duration::ZERO, DaemonEvent::Input(input));
        }

        Ok(())
    }
}
