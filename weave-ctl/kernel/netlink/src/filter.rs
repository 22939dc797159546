//! Manages traffic control (tc) filters. They attach to a device's `clsact` queueing discipline
//! (qdisc), which has one hook for incoming and one for outgoing packets.

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use crate::link::Link;
use crate::{NetError, Netlink};

/// Whether a filter sees the outgoing or the incoming packets of its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcDirection {
    /// Outgoing packets.
    Egress,
    /// Incoming packets.
    Ingress,
}

/// Returns a tc handle within the clsact qdisc. A `minor` of 0 identifies the qdisc itself;
/// `MIN_INGRESS` and `MIN_EGRESS` identify its two hooks.
fn clsact(minor: u16) -> TcHandle {
    TcHandle::new(TcHandle::CLSACT.major, minor)
}

/// Builds the netlink message that identifies the clsact qdisc of a device.
fn qdisc(link: &Link) -> TcMessage {
    let mut qdisc = TcMessage::with_index(link.index.cast_signed());
    qdisc.header.parent = TcHandle::CLSACT;
    qdisc.header.handle = clsact(0);
    qdisc
        .attributes
        .push(TcAttribute::Kind("clsact".to_owned()));
    qdisc
}

/// Builds the netlink message that identifies a device's ingress filter with this priority. The
/// filter applies to frames of all protocols.
pub fn ingress_filter(link: &Link, priority: u16) -> TcMessage {
    let mut filter = TcMessage::with_index(link.index.cast_signed());
    filter.header.parent = clsact(TcHandle::MIN_INGRESS);
    filter.header.info = (u32::from(priority) << 16) | u32::from((libc::ETH_P_ALL as u16).to_be());
    filter
}

impl Netlink {
    /// Adds the clsact qdisc to a device, unless it is already there.
    ///
    /// # Errors
    /// If the kernel rejects the request. The message reads "cannot `action`: …".
    pub async fn add_clsact(&self, action: &str, link: &Link) -> Result<(), NetError> {
        self.create(action, Message::NewQdisc(qdisc(link))).await
    }

    /// Calls `remove`, which should detach filters from the device, and then deletes the clsact
    /// qdisc if no filter is left. A qdisc that was already empty is kept, because another program
    /// may have created it.
    ///
    /// # Errors
    /// If the filters cannot be listed, or the qdisc cannot be deleted.
    pub async fn remove_filters(&self, link: &Link, remove: impl FnOnce()) -> Result<(), NetError> {
        let had_filters = self.has_any_filter(link).await;
        remove();
        if !had_filters? || self.has_any_filter(link).await? {
            return Ok(());
        }

        let action = format!("remove the clsact qdisc of {}", link.name);
        self.change(&action, Message::DelQdisc(qdisc(link))).await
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
    /// If the filters cannot be listed.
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
    /// If the filters cannot be listed.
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

        let request = Message::GetFilter(message);
        let answers = self.dump("list filters", request).await?;
        let priorities = answers.iter().filter_map(|answer| match answer {
            // The upper 16 bits are the priority, the lower 16 bits the protocol.
            Message::NewFilter(filter) => Some((filter.header.info >> 16) as u16),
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
