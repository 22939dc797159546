//! Checks of the address space: pending requests and free addresses.

use weave_api_types::Ipam;
use weave_types::address::Cidr;

use super::{CheckInput, Finding, FindingCode, list, seconds};

/// Time in seconds that requests may wait before they are reported.
const MAX_WAIT: u64 = 5;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(ipam) = &view.report.ipam {
        pending(ipam, &mut found);
        free_space(view, ipam, &mut found);
        found.extend(quota(view, ipam));
    }
    found
}

fn quota(view: &CheckInput<'_>, ipam: &Ipam) -> Option<Finding> {
    if ipam.quota_reached.is_empty() {
        return None;
    }

    let host = view.names.argument(&view.report.router.name);
    let what = format!(
        "this host has used up its share of {}",
        list(&ipam.quota_reached)
    );
    let finding = Finding::problem(FindingCode::QuotaReached, what)
        .why("a member gets at most half of the addresses, so its new containers get none")
        .run(format!("on an admin: weave grant {host} --no-quota"))
        .run("or run further containers on other hosts");
    Some(finding)
}

fn pending(ipam: &Ipam, found: &mut Vec<Finding>) {
    let waiting = ipam.pending_allocates.len() + ipam.pending_claims.len();
    let is_recent = ipam.pending_seconds.is_some_and(|age| age < MAX_WAIT);
    if waiting == 0 || is_recent || ipam.paxos.is_some() {
        return;
    }

    let claims = ipam.pending_claims.iter().map(|claim| {
        let cidr = &claim.cidr;
        format!("{} for {}/{}", claim.ident, cidr.addr, cidr.prefix_len)
    });
    let who: Vec<String> = ipam
        .pending_allocates
        .iter()
        .cloned()
        .chain(claims)
        .collect();
    let age = ipam
        .pending_seconds
        .map(|age| format!(" for {}", seconds(age)))
        .unwrap_or_default();
    let what = format!("{waiting} requests have been waiting{age}: {}", list(&who));

    found.push(
        Finding::problem(FindingCode::AllocationPending, what)
            .why("the containers start without an address, or not at all")
            .run("fix the other findings first: unreachable owners, conflicts, or a full range")
            .run("if a specific address is requested, its owner must be reachable: see 'weave status ipam'")
            .temporary(),
    );
}

/// Returns the number of free addresses on all reachable owners, or `None` if some owner doesn't
/// report that number.
fn reachable_free(ipam: &Ipam) -> Option<u64> {
    ipam.entries
        .iter()
        .filter(|entry| entry.is_known_peer)
        .map(|entry| Some(entry.free?.min(entry.size)))
        .sum()
}

/// Number of free addresses in a range, and the size of that range.
#[derive(Clone, Copy)]
struct FreeSpace {
    free: u64,
    total: u64,
}

impl FreeSpace {
    /// Returns whether no address is free, or less than a tenth will be once `returning` more
    /// addresses have been freed.
    fn is_low(self, returning: u64) -> bool {
        let soon_free = self.free.saturating_add(returning);
        self.free == 0 || soon_free.saturating_mul(10) < self.total
    }
}

/// Returns the free space in the default subnet. The subnet's first and last addresses are never
/// allocated, so they don't count.
fn default_subnet(ipam: &Ipam) -> Option<FreeSpace> {
    let subnet: Cidr = ipam.default_subnet.parse().ok()?;
    Some(FreeSpace {
        free: ipam.default_subnet_free?,
        total: subnet.host_range().size().into(),
    })
}

fn free_space(view: &CheckInput<'_>, ipam: &Ipam, found: &mut Vec<Finding>) {
    if ipam.withheld {
        return;
    }

    let whole = if ipam.entries.is_empty() {
        None
    } else {
        reachable_free(ipam)
    };
    let whole = whole.map(|free| FreeSpace {
        free,
        total: ipam.range_num_ips,
    });

    // The addresses of revoked hosts will soon be taken over, so count them as free. Another
    // finding reports them until then.
    let returning = view.addresses_of_revoked_hosts();
    let subnet = default_subnet(ipam).filter(|space| space.is_low(returning));
    let whole = whole.filter(|space| space.is_low(returning));
    let Some(FreeSpace { free, total }) = subnet.or(whole) else {
        return;
    };

    let scope = match subnet {
        Some(_) if ipam.default_subnet != ipam.range => {
            format!(" of the default subnet {}", ipam.default_subnet)
        }
        _ => String::new(),
    };
    let what = format!("{free} of {total} addresses{scope} are free on reachable hosts");
    let finding = match free {
        0 => Finding::problem(FindingCode::SpaceExhausted, what),
        _ => Finding::warning(FindingCode::SpaceNearlyExhausted, what),
    };

    found.push(
        finding
            .why("without free addresses, new containers wait forever")
            .run("remove containers that are not needed; weave ls lists them")
            .run(format!(
                "to use the addresses of a host that will not return: {}",
                view.removal_command()
            ))
            .run("or create the cluster again with a larger --ipalloc-range, after 'weave reset' on all hosts, which disconnects their containers"),
    );
}
