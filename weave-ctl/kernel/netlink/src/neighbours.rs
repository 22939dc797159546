//! Reads the ARP table of a container.

use std::net::Ipv4Addr;
use std::time::Duration;

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use crate::{NetError, Netlink};

/// Unit of the times in `struct nda_cacheinfo`, which is 1 / `USER_HZ`.
const TICK: Duration = Duration::from_millis(10);

/// A neighbour that has not answered this namespace's ARP requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentNeighbour {
    /// IP address of the neighbour.
    pub address: Ipv4Addr,
    /// Time since the namespace last tried to reach the neighbour.
    pub age: Duration,
}

/// Returns the IPv4 neighbours for which ARP resolution has failed or is still pending.
///
/// # Errors
/// If the neighbour table cannot be read.
pub async fn silent(nl: &Netlink) -> Result<Vec<SilentNeighbour>, NetError> {
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Inet;

    let answers = nl
        .dump("list neighbours", Message::GetNeighbour(request))
        .await?;

    Ok(answers.into_iter().filter_map(parse_silent).collect())
}

fn parse_silent(message: Message) -> Option<SilentNeighbour> {
    let Message::NewNeighbour(entry) = message else {
        return None;
    };
    let unanswered = NeighbourState::Failed | NeighbourState::Incomplete | NeighbourState::Probe;
    if !entry.header.state.intersects(unanswered) {
        return None;
    }

    let mut address = None;
    let mut age = None;
    for attribute in entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = Some(ip),
            NeighbourAttribute::CacheInfo(times) => age = Some(TICK * times.used),
            _ => {}
        }
    }

    Some(SilentNeighbour {
        address: address?,
        age: age?,
    })
}
