//! Gives the bridge of a Kubernetes node its addresses in the pod network.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_api_types::v1::addresses::AddressUse;
use weave_endpoints::host::AddHostAddresses;
use weave_endpoints::{Endpoints, WantedAddress};
use weave_firewall::gateway::Use;

/// Maximum wait for an address, after which the caller reports the problem and tries again.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The node's bridge.
pub(super) struct NodeBridge<'a> {
    /// Content of `WEAVE_EXPOSE_IP`.
    pub(super) words: &'a [String],
    pub(super) endpoints: &'a Endpoints,
    /// Addresses of the bridge; empty until it has them.
    pub(super) addresses: watch::Sender<Vec<IpAddr>>,
}

impl NodeBridge<'_> {
    /// Gives the bridge its addresses. A repetition yields the same ones, unless they were lost.
    pub(super) async fn expose(&self) -> Result<()> {
        let (wanted, masquerade) = parse(self.words).context("invalid WEAVE_EXPOSE_IP")?;
        let control = self.endpoints.control();
        control.node.prime().await?;

        let request = AddHostAddresses {
            wanted,
            purpose: AddressUse::Expose,
            with_dns: false,
            masquerade,
            route: true,
            name: None,
        };
        self.endpoints
            .add_host_addresses(request, Some(TIMEOUT))
            .await?;

        let exposed = control.host.addresses(Use::Expose);
        self.addresses
            .send_replace(exposed.iter().map(|own| own.ip()).collect());
        Ok(())
    }
}

/// Parses `WEAVE_EXPOSE_IP` as arguments of `weave expose`, because Weave Net passes the variable
/// to that command. Returns the addresses, and whether to masquerade.
fn parse(words: &[String]) -> Result<(Vec<WantedAddress>, bool)> {
    let mut wanted = Vec::new();
    let mut masquerade = true;
    let mut words = words.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--without-masquerade" => masquerade = false,
            // The name has no effect, because WeaveDNS is off on Kubernetes.
            "-h" => {
                words.next().context("-h needs a name")?;
            }
            address => {
                let address: WantedAddress = address.parse()?;
                address.check()?;
                wanted.push(address);
            }
        }
    }
    if wanted.is_empty() {
        wanted.push(WantedAddress::Any(None));
    }
    Ok((wanted, masquerade))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<(Vec<WantedAddress>, bool)> {
        let words: Vec<_> = text.split_whitespace().map(str::to_owned).collect();
        parse(&words)
    }

    #[test]
    fn the_variable_takes_the_arguments_of_expose() -> Result<()> {
        assert_eq!(parsed("")?, (vec![WantedAddress::Any(None)], true));

        let both = vec![
            WantedAddress::Any(None),
            WantedAddress::Exact("10.8.0.1/24".parse()?),
        ];
        assert_eq!(
            parsed("net:default ip:10.8.0.1/24 -h node --without-masquerade")?,
            (both, false)
        );

        for wrong in ["10.8.0.1", "224.0.0.1/24", "--what", "-h"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
        Ok(())
    }
}
