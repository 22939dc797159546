//! Connects another bridge of this host to the weave bridge with a veth pair (cli.md 4.18).

use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_types::address::Cidr;

use crate::bridge::{self, MAX_MTU};

/// Name prefix of the veth end on the weave bridge.
const OUR_END: &str = "vethwebl";
/// Name prefix of the veth end on the other bridge.
const OTHER_END: &str = "vethwebg";
/// Maximum length of a device name.
const MAX_NAME: usize = 15;

/// A veth pair that connects the weave bridge to another bridge.
#[derive(Debug)]
struct BridgePair {
    /// The end on the weave bridge.
    near: Link,
    /// The end on the other bridge.
    far: Link,
}

/// Connects the bridge `other` to the bridge `weave`. Idempotent. Returns the addresses of all
/// connected bridges, whose subnets the firewall must exempt from masquerading.
///
/// # Errors
/// [`NetError::NoBridge`] if the weave bridge is missing; also if `other` is missing or not a
/// bridge, or if the kernel refuses.
pub async fn connect(nl: &Netlink, weave: &str, other: &str) -> Result<Vec<Cidr>, NetError> {
    let ours = bridge::find(nl, weave).await?;
    let other = nl.link(other).await?;
    if !other.is(&InfoKind::Bridge) || other.index == ours.index {
        let found = if other.index == ours.index {
            "weave's own bridge".to_owned()
        } else {
            other.kind.unwrap_or_else(|| "hardware".to_owned())
        };
        return Err(NetError::WrongKind {
            name: other.name,
            found,
            wanted: "another bridge",
        });
    }

    // Reuse an existing pair, because a second one would create a forwarding loop.
    let existing = connected_pairs(nl, &ours).await?;
    if !existing
        .iter()
        .any(|pair| pair.far.master == Some(other.index))
    {
        create_pair(nl, &ours, &other).await?;
    }

    let joined = connected_pairs(nl, &ours).await?;
    #[expect(clippy::disallowed_methods, reason = "these pairs lead to bridges")]
    for BridgePair { near, far } in &joined {
        nl.set_up(far).await?;
        nl.set_up(near).await?;
    }

    let mut addresses = Vec::new();
    for bridge in joined.iter().filter_map(|pair| pair.far.master) {
        addresses.extend(nl.addresses(bridge).await?);
    }
    Ok(addresses)
}

async fn create_pair(nl: &Netlink, ours: &Link, other: &Link) -> Result<(), NetError> {
    let id = if OUR_END.len() + other.name.len() <= MAX_NAME {
        other.name.clone()
    } else {
        other.index.to_string()
    };
    let our_end = format!("{OUR_END}{id}");
    let other_end = format!("{OTHER_END}{id}");

    // The end on the weave bridge gets the maximum MTU, like the ports of containers. The far end
    // gets the MTU of the other bridge, so that this bridge's MTU doesn't change.
    let far = LinkUnspec::new_with_name(&other_end).mtu(other.mtu).build();
    let message = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(our_end.clone())
        .mtu(MAX_MTU)
        .controller(ours.index)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(far)]))
        .build();
    let created = nl.create_link("create it", message).await;
    created.map_err(|e| NetError::VethPair {
        host: our_end,
        guest: other_end.clone(),
        source: Box::new(e),
    })?;

    // The request above can only add the first end to a bridge, so add the far end separately.
    bridge::add_port(nl, &nl.link(&other_end).await?, other).await
}

/// Returns the veth pairs that connect the weave bridge to other bridges.
async fn connected_pairs(nl: &Netlink, ours: &Link) -> Result<Vec<BridgePair>, NetError> {
    let links = nl.links().await?;
    let pairs = links
        .iter()
        .filter(|link| link.name.starts_with(OUR_END) && link.master == Some(ours.index))
        .filter_map(|link| {
            let far = links.iter().find(|far| Some(far.index) == link.peer)?;
            Some(BridgePair {
                near: link.clone(),
                far: far.clone(),
            })
        });

    Ok(pairs.collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn each_bridge_is_connected_once() {
        let nl = new_host().await;
        let missing = connect(&nl, "weave", "docker0").await.unwrap_err();
        assert!(matches!(missing, NetError::NoBridge(_)));

        for line in [
            "link add weave type bridge",
            "link add docker0 type bridge",
            "address add 172.17.0.1/16 dev docker0",
            "link add a-longer-name type bridge",
            "link add other type veth peer name x",
        ] {
            ip(nl.ns(), line).await;
        }

        for _ in 0..2 {
            connect(&nl, "weave", "docker0").await.unwrap();
            connect(&nl, "weave", "a-longer-name").await.unwrap();
        }

        let ours = nl.link("weave").await.unwrap();
        let joined = connected_pairs(&nl, &ours).await.unwrap();
        assert_eq!(joined.len(), 2, "{joined:?}");
        assert!(nl.find_link("vethwebldocker0").await.unwrap().unwrap().up);

        for wrong in ["weave", "other"] {
            let error = connect(&nl, "weave", wrong).await.unwrap_err().to_string();
            assert!(error.contains("not another bridge"), "{error}");
        }

        bridge::delete_all(&nl, "weave").await.unwrap();
        let left: Vec<String> = nl
            .links()
            .await
            .unwrap()
            .into_iter()
            .map(|l| l.name)
            .collect();
        assert!(
            left.iter().all(|name| !name.starts_with("vethwe")),
            "{left:?}"
        );
    }
}
