//! `weave dns-lookup` and `weave dns-args` (cli.md 4.6, 4.11).

use std::collections::BTreeSet;

use serde_json::json;
use weave_api_types::{Dns, Report};
use weave_client::shell;
use weave_operations::dns_lookup::{lookup, reachable};
use weave_types::hostname::strip_domain;

use crate::client::DISABLED;
use crate::terminal::Format;
use crate::{Env, Failure, Ignored, Outcome, note};

/// Print the addresses of a name in WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the IPv4 addresses, one per line, or the IPv6 addresses if there are none.\n\nExamples:\n  weave dns-lookup web\n  weave dns-lookup web.weave.local\n  weave dns-lookup db.shop.weave.local"
)]
pub(crate) struct DnsLookupArgs {
    #[command(flatten)]
    pub format: Format,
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
    pub format: Format,
    #[command(flatten)]
    ignored: Ignored,
}

pub(super) async fn dns_lookup(args: DnsLookupArgs, env: &Env) -> Outcome {
    let addresses = lookup(&args.name, env).await?;
    args.format.print(
        &json!({"addresses": addresses}),
        &addresses
            .iter()
            .map(|a| format!("{a}\n"))
            .collect::<String>(),
    );

    if addresses.is_empty()
        && let Ok(Report { dns: Some(dns), .. }) = env.client().report().await
    {
        let short =
            strip_domain(&args.name, &dns.domain).unwrap_or(args.name.trim_end_matches('.'));
        let full = full_names(&dns, short)
            .into_iter()
            .collect::<Vec<_>>()
            .join(", ");
        if !full.is_empty() {
            note(&format!(
                "{short} is a name within projects or networks; ask for one of: {full}"
            ));
        }
    }

    Ok(())
}

/// Returns `NAME.NETWORK.DOMAIN` or `NAME.PROJECT.DOMAIN` for each network or project in which the
/// short name exists.
fn full_names(dns: &Dns, short: &str) -> BTreeSet<String> {
    let domain = dns.domain.trim_end_matches('.');
    let mut full = BTreeSet::new();

    for entry in dns.entries.iter().filter(|entry| entry.tombstone == 0) {
        if strip_domain(&entry.hostname, domain)
            .is_some_and(|name| name.eq_ignore_ascii_case(short))
            && let Some(suffix) = entry.network.as_ref().or(entry.namespace.as_ref())
        {
            full.insert(format!("{short}.{suffix}.{domain}"));
        }
    }

    full
}

/// Returns the value from the environment if there is one, and otherwise fetches it from the
/// daemon.
async fn given_or_fetched(given: Option<&str>, path: &str, env: &Env) -> Result<String, Failure> {
    match given {
        Some(given) => Ok(given.to_owned()),
        None => env.client().call("GET", path, &[]).await,
    }
}

pub(super) async fn dns_args(format: Format, env: &Env) -> Outcome {
    let both = async {
        let domain = given_or_fetched(env.dns_domain.as_deref(), "/domain", env).await?;
        let address = given_or_fetched(env.dns_address.as_deref(), "/dns-address", env).await?;
        Ok((address, domain))
    };

    match both.await {
        Ok((address, domain)) => {
            match reachable(address.trim(), env).await {
                Some(address) => {
                    let json = json!({"address": address, "domain": domain.trim()});
                    let address = shell::word(&address)?;
                    let domain = shell::word(domain.trim())?;
                    format.print(&json, &format!("--dns={address} --dns-search={domain}"));
                }
                None => {
                    format.print(&json!(null), "");
                    note(
                        "Containers cannot reach WeaveDNS, because this host has no address on the weave network: run 'weave expose'",
                    );
                }
            }
            Ok(())
        }
        Err(Failure { code: DISABLED, .. }) => {
            format.print(&json!(null), "");
            Ok(())
        }
        // Fail silently. The output is substituted into another command line, so it may only
        // contain options.
        Err(failure) => Err(Failure::silent(failure.code)),
    }
}
