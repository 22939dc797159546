//! Gives the bridge of a Kubernetes node its addresses in the pod network.

use std::time::Duration;

use anyhow::{Context as _, Result};
use weave_endpoints::Wanted;
use weave_ipam::operations::ClaimOptions;
use weave_linux::expose::{Masquerade, OWNER};
use weave_linux::gateway::Use;
use weave_linux::time_limit;
use weave_node_handle::{Allocation, NodeHandle};
use weave_reconciler::HostHandle;
use weave_types::address::{IpNetwork, ipv4};

/// Maximum wait for an address, after which the caller reports the problem and tries again.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Exposes the addresses that `words`, the content of `WEAVE_EXPOSE_IP`, ask for. A repetition gets the same addresses.
pub(super) async fn expose(words: &[String], node: &NodeHandle, host: &HostHandle) -> Result<()> {
    let (wanted, masquerade) = parse(words).context("invalid WEAVE_EXPOSE_IP")?;
    node.prime().await?;
    let mut addresses = Vec::new();
    for one in wanted {
        let address =
            time_limit::within(TIMEOUT, "the address allocator", acquire(one, node, host)).await??;
        addresses.push(address);
    }
    Ok(host.expose(&addresses, Use::Expose, masquerade).await?)
}

/// Parses arguments of `weave expose`, to which Weave Net passes the variable.
fn parse(words: &[String]) -> Result<(Vec<Wanted>, Masquerade)> {
    let mut wanted = Vec::new();
    let mut masquerade = Masquerade::On;
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--without-masquerade" => masquerade = Masquerade::Off,
            // The name has no effect, because WeaveDNS is off on Kubernetes.
            "-h" => {
                words.next().context("-h needs a name")?;
            }
            address => {
                let address: Wanted = address.parse()?;
                address.check()?;
                wanted.push(address);
            }
        }
    }
    if wanted.is_empty() {
        wanted.push(Wanted::Any(None));
    }
    Ok((wanted, masquerade))
}

async fn acquire(wanted: Wanted, node: &NodeHandle, host: &HostHandle) -> Result<IpNetwork> {
    match wanted {
        Wanted::Network(name) => {
            anyhow::bail!("WEAVE_EXPOSE_IP takes no named network: run 'weave expose --network {name}'")
        }
        Wanted::Any(subnet) => {
            let allocation = Allocation {
                subnet,
                ..Allocation::default()
            };
            Ok(node.allocate(OWNER, allocation).await?.into())
        }
        Wanted::Exact(address) => {
            if let Some(range) = host.config().ipv6 {
                range.check_given(address)?;
            }
            // The allocator manages only IPv4 addresses.
            let managed = ipv4(&[address]).next();
            if let Some(cidr) = managed {
                let options = ClaimOptions {
                    is_container: false,
                    no_error_on_unknown: false,
                };
                node.claim(OWNER, cidr, options).await?;
            }
            Ok(address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_takes_the_arguments_of_expose() -> Result<()> {
        let parsed = |text: &str| parse(&Vec::from_iter(text.split_whitespace().map(str::to_owned)));
        assert_eq!(parsed("")?, (vec![Wanted::Any(None)], Masquerade::On));
        let both = vec![Wanted::Any(None), Wanted::Exact("10.8.0.1/24".parse()?)];
        assert_eq!(
            parsed("net:default ip:10.8.0.1/24 -h node --without-masquerade")?,
            (both, Masquerade::Off)
        );
        for wrong in ["10.8.0.1", "224.0.0.1/24", "--what", "-h"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
        Ok(())
    }
}
