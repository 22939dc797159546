//! Gives the bridge of a Kubernetes node its addresses in the pod network.

use std::time::Duration;

use anyhow::{Context as _, Result};
use weave_api_types::v1::addresses::AddressUse;
use weave_endpoints::host::AddHostAddresses;
use weave_endpoints::{Endpoints, WantedAddress};

/// Maximum wait for an address, after which the caller reports the problem and tries again.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Exposes the addresses requested by `words`, the content of `WEAVE_EXPOSE_IP`. Calling it again
/// yields the same addresses.
pub(super) async fn expose(words: &[String], endpoints: &Endpoints) -> Result<()> {
    let (wanted, masquerade) = parse(words).context("invalid WEAVE_EXPOSE_IP")?;
    endpoints.control().node.prime().await?;
    let request = AddHostAddresses {
        wanted,
        purpose: AddressUse::Expose,
        with_dns: false,
        masquerade,
        route: true,
        name: None,
    };
    endpoints.add_host_addresses(request, Some(TIMEOUT)).await?;
    Ok(())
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
