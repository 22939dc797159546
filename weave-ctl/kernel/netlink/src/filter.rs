//! Traffic control filters at the clsact qdisc of a device.

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use crate::link::Link;
use crate::{NetError, Netlink};

/// Packets of a device that a filter sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcDirection {
    /// Outgoing packets.
    Egress,
    /// Incoming packets.
    Ingress,
}

/// Returns a handle of the clsact qdisc: its own for 0, and otherwise that of the filters of one
/// direction.
fn clsact(minor: u16) -> TcHandle {
    let major = TcHandle::CLSACT.major;
    TcHandle { major, minor }
}

/// Returns a message about the clsact qdisc of a device.
fn qdisc(link: &Link) -> TcMessage {
    let mut qdisc = TcMessage::with_index(link.index.cast_signed());
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = clsact(0);
    qdisc
        .attributes
        .push(TcAttribute::Kind("clsact".to_owned()));
    qdisc
}

/// Returns a message about the filter with this priority, for all frames that arrive at a device.
pub fn ingress_filter(link: &Link, priority: u16) -> TcMessage {
    let mut filter = TcMessage::with_index(link.index.cast_signed());
    filter.header.parent = clsact(TcHandle::MIN_INGRESS);
    filter.header.info = (u32::from(priority) << 16) | u32::from((libc::ETH_P_ALL as u16).to_be());
    filter
}

impl Netlink {
    /// Gives a device the clsact qdisc, unless it has it. `action` names the purpose in an error.
    pub async fn add_clsact(&self, action: &str, link: &Link) -> Result<(), NetError> {
        self.create(action, Message::NewQueueDiscipline(qdisc(link)))
            .await
    }

    /// Calls `remove`, and deletes the clsact qdisc if that has removed the last filter of a
    /// device. A qdisc that was empty before may be another program's.
    ///
    /// # Errors
    /// If the kernel does not list the filters, or does not delete the qdisc.
    pub async fn remove_filters(&self, link: &Link, remove: impl FnOnce()) -> Result<(), NetError> {
        let had_filters = self.has_any_filter(link).await;
        remove();
        if !had_filters? || self.has_any_filter(link).await? {
            return Ok(());
        }

        let action = format!("remove the clsact qdisc of {}", link.name);
        self.change(&action, Message::DelQueueDiscipline(qdisc(link)))
            .await
    }

    async fn has_any_filter(&self, link: &Link) -> Result<bool, NetError> {
        let ingress = self
            .filter_priorities(link.index, TcDirection::Ingress)
            .await?;
        let egress = self
            .filter_priorities(link.index, TcDirection::Egress)
            .await?;
        Ok(!ingress.is_empty() || !egress.is_empty())
    }

    /// Returns whether the device has a filter of this priority in one direction.
    ///
    /// # Errors
    /// If the kernel does not list the filters.
    pub async fn has_filter(
        &self,
        ifindex: u32,
        direction: TcDirection,
        priority: u16,
    ) -> Result<bool, NetError> {
        Ok(self
            .filter_priorities(ifindex, direction)
            .await?
            .contains(&priority))
    }

    /// Returns the priorities of the clsact filters of an interface, in one direction.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn filter_priorities(
        &self,
        ifindex: u32,
        direction: TcDirection,
    ) -> Result<Vec<u16>, NetError> {
        let minor = match direction {
            TcDirection::Egress => TcHandle::MIN_EGRESS,
            TcDirection::Ingress => TcHandle::MIN_INGRESS,
        };
        let mut message = TcMessage::with_index(ifindex.cast_signed());
        message.header.parent = clsact(minor);

        let request = Message::GetTrafficFilter(message);
        let answers = self.dump("list filters", request).await?;
        let priorities = answers.iter().filter_map(|answer| match answer {
            // The upper 16 bits are the priority, the lower 16 bits the protocol.
            Message::NewTrafficFilter(filter) => Some((filter.header.info >> 16) as u16),
            _ => None,
        });
        Ok(priorities.collect())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::TcDirection;
    use crate::testing::{new_host, tc};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn filters_are_found_by_direction_and_priority() {
        let nl = new_host().await;
        let lo = nl.link("lo").await.unwrap().index;
        assert!(
            !nl.has_filter(lo, TcDirection::Ingress, 7).await.unwrap(),
            "without the qdisc"
        );
        tc(nl.ns(), "qdisc add dev lo clsact").await;
        tc(
            nl.ns(),
            "filter add dev lo egress protocol all prio 7 u32 match u32 0 0",
        )
        .await;
        assert!(nl.has_filter(lo, TcDirection::Egress, 7).await.unwrap());
        assert!(
            !nl.has_filter(lo, TcDirection::Ingress, 7).await.unwrap(),
            "the other way"
        );
        assert!(
            !nl.has_filter(lo, TcDirection::Egress, 8).await.unwrap(),
            "another priority"
        );
        tc(nl.ns(), "qdisc del dev lo clsact").await;
        assert!(!nl.has_filter(lo, TcDirection::Egress, 7).await.unwrap());
    }
}
