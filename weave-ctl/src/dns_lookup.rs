//! `weave dns-lookup` and `weave dns-args` (cli.md 4.6, 4.11).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weave_api_types::Report;
use weave_dns_server::client;
use weave_linux::{Netlink, bridge};
use weave_types::hostname::{Hostname, strip_domain};

use super::client::DISABLED;
use super::{Env, Failure, Ignored, Outcome, note, out, shell};

/// Port of WeaveDNS if only an address is given.
const PORT: u16 = 53;

/// Print the addresses of a name in WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the IPv4 addresses, one per line, or the IPv6 addresses if there are none.\n\nExamples:\n  weave dns-lookup web\n  weave dns-lookup web.weave.local\n  weave dns-lookup db.shop.weave.local"
)]
pub(crate) struct DnsLookupArgs {
    /// Name, with or without the domain
    #[arg(value_name = "NAME")]
    name: String,
}

/// Print the options for 'docker run' that make a container use WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "Further arguments are ignored.\n\nExample:\n  docker run $(weave dns-args) --hostname web.weave.local IMAGE"
)]
pub(crate) struct DnsArgsArgs {
    #[command(flatten)]
    ignored: Ignored,
}

pub(super) async fn dns_lookup(args: DnsLookupArgs, env: &Env) -> Outcome {
    let server = match &env.dns_address {
        Some(given) => given.clone(),
        None => env.client().call("GET", "/dns-address-port", &[]).await?,
    };
    let mut server =
        endpoint(server.trim()).ok_or_else(|| failure!("\"{server}\" is not the address of a DNS server"))?;
    if server.ip().is_unspecified() {
        // The bridge's address is preferred, because another DNS server may listen at the loopback address.
        let exposed = reachable("0.0.0.0", env).await.and_then(|ip| ip.parse().ok());
        server.set_ip(exposed.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }
    let name: Hostname = args.name.parse().map_err(Failure::error)?;
    let addresses = client::lookup(server, &name).await;
    let addresses = addresses.map_err(|e| failure!("no answer from WeaveDNS at {server}: {e}"))?;
    out(&addresses.iter().map(|a| format!("{a}\n")).collect::<String>());
    if addresses.is_empty()
        && let Ok(Report { dns: Some(dns), .. }) = env.client().report().await
    {
        let short = strip_domain(&args.name, &dns.domain).unwrap_or(args.name.trim_end_matches('.'));
        if let Some(full) = weave_doctor::ambiguous_names(&dns).get(&short.to_ascii_lowercase()) {
            let (count, full) = (full.len(), full.join(", "));
            note(&format!(
                "{count} projects have the name {short}; ask for one of: {full}"
            ));
        }
    }
    Ok(())
}

/// Parses an address with an optional port.
fn endpoint(text: &str) -> Option<SocketAddr> {
    let address = || text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, PORT));
    text.parse().ok().or_else(address)
}

pub(super) async fn dns_args(env: &Env) -> Outcome {
    let client = env.client();
    let given_or_get = async |given: &Option<String>, path| match given {
        Some(given) => Ok(given.clone()),
        None => client.call("GET", path, &[]).await,
    };
    let both = async {
        let domain = given_or_get(&env.dns_domain, "/domain").await?;
        let address = given_or_get(&env.dns_address, "/dns-address").await?;
        Ok((address, domain))
    };
    match both.await {
        Ok((address, domain)) => {
            match reachable(address.trim(), env).await {
                Some(address) => {
                    let address = shell::word(&address)?;
                    let domain = shell::word(domain.trim())?;
                    out(&format!("--dns={address} --dns-search={domain}"));
                }
                None => note(
                    "Containers cannot reach WeaveDNS, because this host has no address on the weave network: run 'weave expose'",
                ),
            }
            Ok(())
        }
        Err(Failure { code: DISABLED, .. }) => Ok(()),
        // The output becomes part of another command line, so nothing but options may be printed.
        Err(failure) => Err(Failure::silent(failure.code)),
    }
}

/// Address of WeaveDNS for containers. If WeaveDNS listens at all addresses, this is the first address of the bridge,
/// or `None` if the bridge has none.
async fn reachable(address: &str, env: &Env) -> Option<String> {
    if !address.parse().is_ok_and(|a: IpAddr| a.is_unspecified()) {
        return Some(address.to_owned());
    }
    let nl = Netlink::current().await.ok()?;
    let (_, exposed) = bridge::exposed(&nl, &env.bridge).await.ok()?;
    exposed.first().map(|cidr| Ipv4Addr::from(cidr.addr).to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    #[test]
    fn parsing_of_server_addresses() {
        for (text, endpoint) in [
            ("172.17.0.1", Some("172.17.0.1:53")),
            ("172.17.0.1:5353", Some("172.17.0.1:5353")),
            ("fd00::1", Some("[fd00::1]:53")),
            ("dns", None),
        ] {
            assert_eq!(super::endpoint(text), endpoint.map(|e| e.parse().unwrap()));
        }
    }
}
