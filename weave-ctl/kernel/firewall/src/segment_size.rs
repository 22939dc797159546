//! Lowers the segment size of the TCP connections that a container routes (control.md 4.5).
//!
//! A container that routes for an inner network, such as Docker in Docker or a VPN, passes on that
//! network's segment size. With an MTU above weave's, its transfers would stall wherever ICMP is
//! dropped, although they work on a bridge. The rule has to be in the container, because traffic
//! between containers doesn't pass the host's packet filter.

use weave_netlink::{NetError, Netns};

use crate::nft;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-segments";

/// Statement that fits the segment size in a SYN to the routes in both directions.
pub(crate) const CLAMP: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";

/// Installs the rule in a container's namespace, unless it is there already.
///
/// # Errors
/// If the namespace cannot be entered, `nft` is missing, or the kernel refuses the rule.
pub async fn clamp_forwarded(ns: &Netns) -> Result<(), NetError> {
    if nft::has_table(ns, FAMILY, TABLE).await? {
        return Ok(());
    }

    let chain = format!(
        r#"
        chain forward {{
            type filter hook forward priority -150; policy accept;
            {CLAMP}
        }}
        "#
    );
    nft::run_script(ns, nft::replace_table(FAMILY, TABLE, &chain)).await
}
