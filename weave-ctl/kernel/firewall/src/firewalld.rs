//! Adds the weave bridge to firewalld, which drops packets from unknown interfaces. The bridge gets
//! its own zone, which accepts all traffic, and a policy that allows traffic from other machines
//! into that zone. The rules of [`crate::gateway`] decide what they reach there.
//!
//! Zone and policy are part of firewalld's permanent configuration and survive restarts and
//! reloads. A new zone requires a reload, which discards all changes that are not permanent. If
//! such changes exist, weave does not reload firewalld but adds the bridge to the zone `trusted`:
//! containers then reach each other immediately, and other machines reach exposed subnets after the
//! next reload.

use weave_netlink::{NetError, Netns};

use crate::nft;

/// Name of the zone created by weave.
const ZONE: &str = "weave";
/// Name of the policy created by weave, which must differ from all zone names.
const POLICY: &str = "weave-exposed";
/// Built-in zone that accepts all traffic.
const TRUSTED: &str = "trusted";
/// Names of the chain in which firewalld selects the zone by interface, before and since version 2.
/// With firewalld's iptables back end neither exists, and the rules of [`crate::iptables`] suffice.
pub(super) const ZONE_CHAINS: [&str; 2] = ["filter_FORWARD_ZONES", "filter_FORWARD_POLICIES"];
const PERMANENT: &str = "--permanent";
/// Exit code of `firewall-cmd` for an interface that is in no zone.
const NO_ZONE: i32 = 2;
/// Exit code of `firewall-cmd` for a zone or policy that exists already.
const NAME_CONFLICT: i32 = 26;

/// Adds the bridge to a zone that accepts all traffic, if firewalld runs and the bridge is in no
/// zone. Returns whether the bridge was added.
///
/// # Errors
/// If `firewall-cmd` fails.
pub async fn add_bridge(ns: &Netns, bridge: &str) -> Result<bool, NetError> {
    // Check the nftables rules first: that takes milliseconds, and `firewall-cmd` a second.
    let Some(rules) = zone_rules(ns).await? else {
        return Ok(false);
    };
    if rules.contains(&format!("iifname \"{bridge}\" ")) {
        return Ok(false);
    }

    let runtime = match zone(ns, &[PERMANENT], bridge).await? {
        // The administrator has assigned another zone in the permanent configuration.
        Some(zone) if zone != ZONE => zone,
        _ => {
            let has_no_pending_changes = has_no_pending_changes(ns).await;
            add_zone(ns, bridge).await?;
            if has_no_pending_changes {
                command(ns, &["--reload"]).await?;
                return Ok(true);
            }
            tracing::warn!(
                "Other machines can reach exposed subnets only after 'firewall-cmd --reload', which discards all changes \
                 of firewalld that are not permanent"
            );
            TRUSTED.to_owned()
        }
    };

    let change = [
        format!("--zone={runtime}"),
        format!("--add-interface={bridge}"),
    ];
    command(ns, &change.each_ref().map(String::as_str)).await?;
    Ok(true)
}

/// Removes the bridge from firewalld and deletes the zone and the policy of weave. A zone chosen by
/// the administrator is not changed.
///
/// # Errors
/// If `firewall-cmd` fails.
pub(crate) async fn remove_bridge(ns: &Netns, bridge: &str) -> Result<(), NetError> {
    if zone_rules(ns).await?.is_none() {
        return Ok(());
    }
    let chosen = zone(ns, &[PERMANENT], bridge).await?;
    if chosen.as_ref().is_some_and(|zone| zone != ZONE) {
        return Ok(());
    }

    let runtime = zone(ns, &[], bridge).await?;
    if let Some(zone) = runtime.filter(|zone| [ZONE, TRUSTED].contains(&zone.as_str())) {
        let change = [
            format!("--zone={zone}"),
            format!("--remove-interface={bridge}"),
        ];
        command(ns, &change.each_ref().map(String::as_str)).await?;
    }

    if chosen.is_none() {
        return Ok(());
    }

    let has_no_pending_changes = has_no_pending_changes(ns).await;
    command(ns, &[PERMANENT, &format!("--delete-policy={POLICY}")]).await?;
    command(ns, &[PERMANENT, &format!("--delete-zone={ZONE}")]).await?;
    if has_no_pending_changes {
        command(ns, &["--reload"]).await.map(drop)
    } else {
        // The zone is now empty and disappears with the next reload.
        Ok(())
    }
}

/// Returns the rules that select a zone; `None` if firewalld doesn't run with nftables.
async fn zone_rules(ns: &Netns) -> Result<Option<String>, NetError> {
    let table = nft::list(ns, "inet", "firewalld")
        .await?
        .unwrap_or_default();
    let chain = ZONE_CHAINS
        .into_iter()
        .find_map(|chain| table.split_once(&format!("\tchain {chain} {{")));
    Ok(chain
        .and_then(|(_, rest)| rest.split("\n\t}").next())
        .map(str::to_owned))
}

/// Adds the zone and the policy of weave to the permanent configuration, which takes effect with
/// the next reload.
async fn add_zone(ns: &Netns, bridge: &str) -> Result<(), NetError> {
    let zone = format!("--zone={ZONE}");
    let policy = format!("--policy={POLICY}");

    for (scope, change) in [
        ("", format!("--new-zone={ZONE}")),
        (&zone, "--set-target=ACCEPT".to_owned()),
        (&zone, format!("--add-interface={bridge}")),
        ("", format!("--new-policy={POLICY}")),
        (&policy, "--add-ingress-zone=ANY".to_owned()),
        (&policy, format!("--add-egress-zone={ZONE}")),
        (&policy, "--set-target=ACCEPT".to_owned()),
    ] {
        let words = [PERMANENT, scope, &change];
        let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
        match command(ns, &words).await {
            // The zone or the policy exists already.
            Err(error) if nft::exit_code(&error) == Some(NAME_CONFLICT) => {}
            done => done.map(drop)?,
        }
    }

    Ok(())
}

/// Returns the zone of an interface; with [`PERMANENT`] in `options`, the zone after the next
/// reload.
async fn zone(ns: &Netns, options: &[&str], interface: &str) -> Result<Option<String>, NetError> {
    let query = format!("--get-zone-of-interface={interface}");
    match command(ns, &[options, &[&query]].concat()).await {
        Ok(zone) => Ok(Some(zone.trim().to_owned())),
        Err(error) if nft::exit_code(&error) == Some(NO_ZONE) => Ok(None),
        // Without the program, weave cannot have assigned a zone.
        Err(NetError::NoProgram(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the running configuration equals the permanent one, so that a reload is safe.
/// Interfaces of zones are ignored, because network managers assign them again after a reload.
async fn has_no_pending_changes(ns: &Netns) -> bool {
    for list in ["--list-all-zones", "--list-all-policies"] {
        let now = command(ns, &[list]).await;
        let permanent = command(ns, &[PERMANENT, list]).await;
        if !matches!((now, permanent), (Ok(now), Ok(permanent)) if settings(&now).eq(settings(&permanent)))
        {
            return false;
        }
    }
    true
}

/// Returns the lines of a zone list that do not depend on interfaces.
fn settings(listed: &str) -> impl Iterator<Item = &str> {
    listed
        .lines()
        .filter(|line| !line.starts_with("  interfaces:"))
        .map(|line| {
            let states = [" (active)", " (default)", " (default, active)"];
            let name = states
                .into_iter()
                .find_map(|state| line.strip_suffix(state));
            name.unwrap_or(line)
        })
}

async fn command(ns: &Netns, args: &[&str]) -> Result<String, NetError> {
    nft::run_program(ns, "firewall-cmd", args, String::new()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_zone_is_no_pending_change() {
        for (running, permanent) in [
            (
                "public (active)\n  interfaces: eth0",
                "public\n  interfaces: ",
            ),
            ("public (default, active)", "public (default)"),
        ] {
            assert!(settings(running).eq(settings(permanent)), "{running}");
        }
        assert!(settings("public\n  ports: 80/tcp").ne(settings("public\n  ports: ")));
    }
}
