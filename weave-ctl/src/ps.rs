//! `weave ps` (cli.md 4.14).

use weave_docker::container;
use weave_net::bandwidth::Limits;
use weave_net::expose::OWNER as EXPOSE;
use weave_net::identity::Identity;
use weave_net::link::Link;
use weave_net::{Mac, NetError, Netlink, expose, mac_text, ps as attached};
use weave_types::address::IpNetwork;

use super::{Context, Outcome, need_root, out};

/// Argument that stands for all containers.
const ALL: &str = "weave:allids";

/// List attached containers with their MAC and IP addresses, and their bandwidth limits
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave ps\n  weave ps web")]
pub(crate) struct PsArgs {
    /// Containers as in 'weave attach', weave:expose for the bridge, or weave:allids for all containers [default:
    /// weave:expose weave:allids]
    container: Vec<String>,
}

pub(super) async fn ps(args: PsArgs, context: &Context) -> Outcome {
    need_root()?;
    let nl = Netlink::current().await?;
    let name = &context.env.bridge;
    let bridge = nl.find_link(name).await?.ok_or(NetError::NotAttached)?;
    let exposed = expose::addresses(&nl, &bridge).await?;
    let links = nl.links().await?;
    let line = |id: &str, mac, cidrs: &[IpNetwork]| line(id, mac, cidrs, limits(&links, mac));
    let mut lines = String::new();
    let mut wanted = args.container;
    if wanted.is_empty() {
        wanted = [EXPOSE, ALL].map(str::to_owned).to_vec();
    }
    for text in &wanted {
        if text == EXPOSE {
            lines += &line(EXPOSE, bridge.mac.unwrap_or_default(), &exposed);
            continue;
        }
        if text == ALL {
            let all = attached::list_attached(&nl, name).await?;
            lines.extend(all.iter().map(|c| line(&c.display, c.mac, &c.addresses())));
            continue;
        }
        let found = match container::resolve(text).await {
            Ok(container) => Some((
                attached::attached(&nl, name, &container.ns).await?,
                container.display.clone(),
            )),
            Err(_) => None,
        };
        match found {
            Some((interfaces, shown)) if !interfaces.is_empty() => {
                lines.extend(interfaces.iter().map(|i| line(&shown, i.mac, &i.addresses())));
            }
            // A container that is not attached gets an empty line (cli.md 4.14).
            _ => lines.push('\n'),
        }
    }
    out(&lines);
    Ok(())
}

/// Returns the bandwidth limits of the container interface with this Ethernet address, if it has any.
fn limits(links: &[Link], mac: Mac) -> Option<Limits> {
    links
        .iter()
        .filter(|port| port.bandwidth.is_set())
        .find_map(|port| {
            let identity = Identity::from_alias(port.alias.as_deref()?)?;
            (identity.mac == mac).then_some(port.bandwidth)
        })
}

fn line(id: &str, mac: Mac, cidrs: &[IpNetwork], limits: Option<Limits>) -> String {
    let cidrs: String = cidrs.iter().map(|c| format!(" {c}")).collect();
    let limits = limits.map_or_else(String::new, |limits| format!(" {limits}"));
    format!("{id} {}{cidrs}{limits}\n", mac_text(mac))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn output_format() {
        let mac = [0x7a, 0, 0, 0, 0, 1];
        let cidrs = ["10.2.1.1/24", "fd00:2::1/64"].map(|c| c.parse().unwrap());
        assert_eq!(
            line("0123456789ab", mac, &cidrs, None),
            "0123456789ab 7a:00:00:00:00:01 10.2.1.1/24 fd00:2::1/64\n"
        );
        assert_eq!(line(EXPOSE, mac, &[], None), "weave:expose 7a:00:00:00:00:01\n");
    }
}
