//! Text of `/status` and its subpages (cli.md 4.12), rendered from the report.
//!
//! `StatusPage` selects the page. `PageLayout` selects either Weave Net's fixed columns, which
//! scripts parse, or columns that are aligned for a terminal.

mod connections;
mod services;
mod views;

use weave_api_types::fastdp::drops;
use weave_api_types::password::PasswordChange;
use weave_api_types::{
    Connection, Dns, DnsEntry, FastDatapath, Ipam, Repairs, Report, Router, Sleeve, State,
    VersionCheck,
};
use weave_types::text::Append as _;
use weave_types::units;

/// Column widths of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageLayout {
    /// Exactly Weave Net's format, apart from weave's additions.
    Fixed,
    /// Adapted to the contents, for a terminal.
    Aligned,
}

/// Status page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusPage {
    /// `/status`
    Summary,
    /// `/status/targets`
    Targets,
    /// `/status/connections`
    Connections,
    /// `/status/peers`
    Peers,
    /// `/status/dns`
    Dns,
    /// `/status/ipam`
    Ipam,
}

/// Lists the targets exactly as the user gave them, so that scripts can pass them to `weave
/// forget`. The aligned layout also explains why a target's name is unresolved.
fn targets(router: &Router, layout: PageLayout) -> String {
    let mut out = String::new();
    for target in &router.targets {
        out += &match router.unresolved.get(target) {
            Some(why) if layout == PageLayout::Aligned => {
                let why = why.as_deref().unwrap_or("being looked up");
                format!("{target} ({why}, trying again)\n")
            }
            _ => format!("{target}\n"),
        };
    }

    out
}

pub(crate) fn line(out: &mut String, label: &str, value: &str) {
    writeln!(out, "{label:>15}: {value}");
}

/// Starts a new section of the summary, with a blank line and a `Service:` heading.
pub(crate) fn service(out: &mut String, name: &str) {
    out.push('\n');
    line(out, "Service", name);
}

fn list(items: &[String]) -> String {
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(", ")
    }
}

/// Joins the non-zero counts as `N kind`.
fn counts<'a>(counts: impl IntoIterator<Item = (usize, &'a str)>) -> Option<String> {
    let shown: Vec<_> = counts
        .into_iter()
        .filter(|(n, _)| *n > 0)
        .map(|(n, kind)| format!("{n} {kind}"))
        .collect();
    (!shown.is_empty()).then(|| shown.join(", "))
}

fn summary(report: &Report) -> String {
    let mut out = String::new();
    let version = format!(
        "{} ({})",
        report.version,
        version_check(&report.version_check)
    );
    line(&mut out, "Version", &version);
    router(&mut out, report);

    if let Some(ipam) = &report.ipam {
        service(&mut out, "ipam");
        line(&mut out, "Status", &ipam_status(ipam));
        line(&mut out, "Range", &ipam.range);
        line(&mut out, "DefaultSubnet", &ipam.default_subnet);
        if let Some(networks) = counts(weave_api_types::network::count_by_state(&report.networks)) {
            line(&mut out, "Networks", &networks);
        }
        if let Some(prefix) = &ipam.ipv6_prefix {
            line(&mut out, "IPv6Prefix", prefix);
        }
    }

    if let Some(dns) = &report.dns {
        let live = dns.entries.iter().filter(|e| e.tombstone == 0).count();
        service(&mut out, "dns");
        line(&mut out, "Domain", &dns.domain);
        line(&mut out, "Upstream", &list(&dns.upstream));
        line(&mut out, "TTL", &dns.ttl.to_string());
        line(&mut out, "Entries", &live.to_string());
    }

    if let Some(proxy) = &report.proxy {
        service(&mut out, "proxy");
        line(&mut out, "Address", &list(&proxy.addresses));
    }
    if let Some(plugin) = &report.plugin {
        if plugin.config.enable_v2 {
            service(&mut out, "plugin (v2)");
        } else {
            service(&mut out, "plugin (legacy)");
            line(&mut out, "DriverName", &plugin.driver_name);
        }
    }

    if let Some(policy) = &report.policy {
        policy_service(&mut out, policy);
    }
    if let Some(fastdp) = &report.fast_datapath {
        fast_datapath(&mut out, fastdp);
    }
    if let Some(sleeve) = &report.sleeve {
        sleeve_service(&mut out, sleeve, &report.router.connections);
    }

    services::host_addresses(&mut out, &report.host_addresses);
    services::summary(&mut out, &report.services);
    if let Some(repairs) = &report.repairs {
        repairs_service(&mut out, repairs);
    }

    let problems = weave_doctor::problems(report);
    if !problems.is_empty() {
        service(&mut out, "doctor");
        for text in &problems {
            line(&mut out, "Problem", text);
        }
        line(&mut out, "Next", "'weave doctor' says what to do");
    }

    out
}

fn router(out: &mut String, report: &Report) {
    let router = &report.router;
    let peer_discovery = if router.peer_discovery {
        "enabled"
    } else {
        "disabled"
    };
    let min = router.protocol_min_version;
    let max = router.protocol_max_version;
    let mut versions = format!("{} {min}", router.protocol);
    versions.extend((min != max).then(|| format!("..{max}")));

    let by_state = counts(State::ALL.map(|state| {
        let count = router
            .connections
            .iter()
            .filter(|c| c.state == state)
            .count();
        (count, state.as_str())
    }));
    let links = router.peers.iter().flat_map(|p| &p.connections);
    let (established, pending): (Vec<_>, Vec<_>) = links.partition(|c| c.established);
    let peer_connections = counts([
        (established.len(), "established"),
        (pending.len(), "pending"),
    ]);

    service(out, "router");
    line(out, "Protocol", &versions);
    line(
        out,
        "Name",
        &format!("{}({})", router.name, router.nick_name),
    );

    if let Some(renamed) = &router.renamed {
        let why = renamed.strip_prefix("renamed ").unwrap_or(renamed);
        line(out, "Renamed", why);
    }
    if let Some(process) = report
        .process
        .as_ref()
        .filter(|process| process.restarts > 0)
    {
        line(out, "Restarts", &process.restarted());
    }

    line(
        out,
        "Encryption",
        encryption(router.encryption, &router.trusted_subnets),
    );
    for step in router
        .password_change
        .iter()
        .flat_map(PasswordChange::steps)
    {
        line(out, "Password", &format!("being changed. {step}"));
    }

    line(out, "PeerDiscovery", peer_discovery);
    line(out, "Targets", &router.targets.len().to_string());
    let connections = with_reason(router.connections.len(), &by_state.unwrap_or_default());
    line(out, "Connections", &connections);
    let peer_connections =
        peer_connections.map_or(String::new(), |c| format!(" (with {c} connections)"));
    line(
        out,
        "Peers",
        &format!("{}{peer_connections}", router.peers.len()),
    );
    line(out, "TrustedSubnets", &list(&router.trusted_subnets));

    if !router.peers_behind.is_empty() {
        line(out, "PeersBehind", &list(&router.peers_behind));
    }
}

/// Returns the value of the `Encryption` line. If all addresses are trusted, which is the default
/// on Kubernetes, a password only encrypts the control plane.
fn encryption(is_on: bool, trusted_subnets: &[String]) -> &'static str {
    let trusts_all = ["0.0.0.0/0", "::/0"]
        .into_iter()
        .all(|all| trusted_subnets.iter().any(|subnet| subnet == all));

    if !is_on {
        "disabled"
    } else if trusts_all {
        "control plane only (the traffic of containers is not encrypted)"
    } else {
        "enabled"
    }
}

fn with_reason(value: impl std::fmt::Display, reason: &str) -> String {
    if reason.is_empty() {
        value.to_string()
    } else {
        format!("{value} ({reason})")
    }
}

/// Adds a line with the sum of `counts`, followed by the individual counts in parentheses.
fn total_line<'a>(out: &mut String, label: &str, counts: impl Iterator<Item = (&'a str, u64)>) {
    let (kinds, numbers): (Vec<_>, Vec<_>) =
        counts.map(|(kind, n)| (format!("{kind} {n}"), n)).unzip();
    let total: u64 = numbers.iter().sum();
    line(out, label, &with_reason(total, &kinds.join(", ")));
}

fn policy_service(out: &mut String, policy: &weave_api_types::policy::Policy) {
    service(out, "policy");

    let failure = policy
        .failure
        .as_ref()
        .map(|why| format!("NOT ENFORCED: {why}"));
    line(out, "Status", failure.as_deref().unwrap_or("ready"));
    let documents = format!("{} ({} audit only)", policy.documents, policy.audited);
    line(out, "Documents", &documents);
    let restricted = format!("{} of this host's containers", policy.usage.restricted);
    line(out, "Restricted", &restricted);
}

fn sleeve_service(out: &mut String, sleeve: &Sleeve, connections: &[Connection]) {
    service(out, "sleeve");
    line(out, "Status", sleeve.problem.as_deref().unwrap_or("ready"));
    let carried = connections.iter().filter(|c| c.is_on_sleeve());
    let carries = format!("{} of {} connections", carried.count(), connections.len());
    line(out, "Carries", &carries);
    total_line(out, "Drops", drops(&sleeve.counters));
}

/// Adds the section about host settings that other programs have changed and the daemon has
/// restored.
fn repairs_service(out: &mut String, repairs: &Repairs) {
    let is_ready = repairs.problems.is_empty();
    let status = if is_ready { "ready" } else { "failing" };

    service(out, "upkeep");
    line(
        out,
        "Status",
        &with_reason(status, &repairs.problems.join("; ")),
    );

    let counts = repairs.counts.iter().map(|(kind, n)| (kind.as_str(), *n));
    total_line(out, "Repairs", counts);
    if !repairs.latest.is_empty() {
        let ago = format!("{} ago", units::duration(repairs.seconds_ago));
        line(out, "Latest", &with_reason(&repairs.latest, &ago));
    }
}

fn fast_datapath(out: &mut String, fastdp: &FastDatapath) {
    let underlay: Vec<_> = fastdp
        .underlay
        .iter()
        .map(|u| format!("{} (mtu {})", u.name, u.mtu))
        .collect();
    let is_loaded = fastdp.program.loaded;
    let program = if is_loaded { "loaded" } else { "not loaded" };

    service(out, "fastdp");
    if let Some(ovs) = &fastdp.open_vswitch {
        line(out, "Datapath", &with_reason("Open vSwitch", &ovs.datapath));
        let hit = ovs.hit;
        let missed = ovs.missed;
        let lost = ovs.lost;
        let packets = format!("packets: {hit} hit, {missed} missed, {lost} lost");
        let remark = ovs.problem.as_ref().unwrap_or(&packets);
        line(out, "Flows", &with_reason(ovs.flows, remark));
    }

    line(
        out,
        "Program",
        &with_reason(program, &fastdp.program.version),
    );
    if is_loaded && fastdp.open_vswitch.is_none() {
        line(out, "Attach", &fastdp.attach);
        line(
            out,
            "XDP",
            &with_reason(&fastdp.xdp.mode, &fastdp.xdp.reason),
        );
    }

    if !fastdp.interfaces.is_empty() {
        line(out, "Interfaces", &fastdp.interfaces);
    }
    line(
        out,
        "MTU",
        &with_reason(fastdp.mtu.bytes, &fastdp.mtu.reason),
    );

    if !fastdp.is_available() {
        return;
    }

    line(out, "Underlay", &list(&underlay));
    line(out, "NextHops", &fastdp.next_hops.len().to_string());
    total_line(out, "Drops", fastdp.drops());
    if let Some(repairs) = repairs(fastdp) {
        line(out, "Repairs", &repairs);
    }
}

/// Summarizes how many entries of each BPF map the daemon has had to restore; `None` if there were
/// none.
fn repairs(fastdp: &FastDatapath) -> Option<String> {
    let repaired: Vec<_> = fastdp
        .repairs
        .iter()
        .filter(|map| map.entries > 0)
        .collect();
    let last = repaired.iter().filter_map(|map| map.seconds_ago).min()?;
    let total: u64 = repaired.iter().map(|map| map.entries).sum();
    let maps: Vec<_> = repaired
        .iter()
        .map(|map| format!("{} {}", map.name, map.entries))
        .collect();

    let maps = maps.join(", ");
    let ago = units::duration(last);
    Some(format!(
        "{total} entries of BPF maps ({maps}; last {ago} ago)"
    ))
}

fn version_check(check: &VersionCheck) -> String {
    // 2006-01-02T15:04:05Z -> 2006/01/02 15:04:05
    let next = format!("{:.19}", check.next_check_at);
    let next = next.replace('-', "/").replace('T', " ");

    if !check.enabled {
        "version check update disabled".to_owned()
    } else if !check.success {
        format!("failed to check latest version - see logs; next check at {next}")
    } else if check.new_version.is_empty() {
        format!("up to date; next check at {next}")
    } else {
        format!("version {} available - please upgrade!", check.new_version)
    }
}

/// Returns the status of address allocation (control.md 1.16).
pub(super) fn ipam_status(ipam: &Ipam) -> String {
    if ipam.is_on_hold {
        return "on hold after a restore - see 'weave doctor'".to_owned();
    }

    if !ipam.entries.is_empty() {
        return if ipam.entries.iter().all(|e| !e.is_known_peer) {
            "all IP ranges owned by unreachable peers - use 'rmpeer' if they are dead"
        } else if ipam.withheld {
            "waiting for a lease from the admin that has invited this ephemeral host"
        } else if !ipam.pending_allocates.is_empty() {
            "waiting for IP(s) to become available"
        } else {
            "ready"
        }
        .to_owned();
    }

    match &ipam.paxos {
        Some(p) if p.elector => format!(
            "awaiting consensus (quorum: {}, known: {})",
            p.quorum, p.known_nodes
        ),
        Some(_) => "priming".to_owned(),
        None => "idle".to_owned(),
    }
}

fn arrow(outbound: bool) -> &'static str {
    if outbound { "->" } else { "<-" }
}

/// Returns the width of a column. The fixed layout uses Weave Net's `min_width`, and the aligned
/// layout widens the column to fit all `texts`.
fn width<'a>(min_width: usize, layout: PageLayout, texts: impl Iterator<Item = &'a str>) -> usize {
    if layout == PageLayout::Fixed {
        return min_width;
    }
    let widest = texts.map(|text| text.chars().count()).max();
    widest.unwrap_or(0).max(min_width)
}

fn peers(report: &Report, layout: PageLayout) -> String {
    let mut out = String::new();

    let links: Vec<_> = report
        .router
        .peers
        .iter()
        .flat_map(|peer| &peer.connections)
        .collect();
    let names: Vec<String> = links
        .iter()
        .map(|c| format!("{}({})", c.name, c.nick_name))
        .collect();
    let widest = width(37, layout, names.iter().map(String::as_str));
    let addresses = width(21, layout, links.iter().map(|c| c.address.as_str()));

    for peer in &report.router.peers {
        writeln!(out, "{}({})", peer.name, peer.nick_name);
        for c in &peer.connections {
            let other = format!("{}({})", c.name, c.nick_name);
            let state = if c.established {
                "established"
            } else {
                "pending"
            };
            let arrow = arrow(c.outbound);
            let address = &c.address;
            writeln!(
                out,
                "   {arrow} {address:<addresses$} {other:<widest$} {state}"
            );
        }
    }

    out
}

fn dns(dns: &Dns, router: &Router, layout: PageLayout) -> String {
    let suffix = format!(".{}", dns.domain);
    let live = dns.entries.iter().filter(|e| e.tombstone == 0);

    if layout == PageLayout::Aligned {
        return weave_types::table::render(
            ["NAME", "ADDRESS", "CONTAINER", "HOST"],
            live.map(|entry| dns_row(entry, &suffix, router)),
        );
    }

    let mut out = String::new();
    for entry in live {
        let name = bare_name(entry, &suffix);
        let id: String = entry.container_id.chars().take(12).collect();
        writeln!(
            out,
            "{name:<12} {:<15} {id:>12} {}",
            entry.address, entry.origin
        );
    }

    out
}

/// Returns the hostname of an entry without the domain `suffix`.
fn bare_name(entry: &DnsEntry, suffix: &str) -> String {
    // Compare case-insensitively, because a name keeps the case in which it was registered, even in
    // its domain.
    let at = entry.hostname.len().checked_sub(suffix.len());
    let split = at.and_then(|at| entry.hostname.split_at_checked(at));
    let bare = split.filter(|(_, end)| end.eq_ignore_ascii_case(suffix));

    bare.map_or(entry.hostname.as_str(), |(bare, _)| bare)
        .to_owned()
}

/// Returns the name, address, container and host of an entry, for the aligned layout.
fn dns_row(entry: &DnsEntry, suffix: &str, router: &Router) -> [String; 4] {
    let container = match (entry.container_id.as_str(), &entry.container_name) {
        ("weave:expose", _) => "(the host)".to_owned(),
        ("weave:extern", _) => "(none)".to_owned(),
        (_, Some(name)) if !name.is_empty() => name.clone(),
        (id, _) if id.len() == 64 => id.chars().take(12).collect(),
        (id, _) => id.to_owned(),
    };
    let host = router
        .peers
        .iter()
        .find(|peer| peer.name == entry.origin)
        .map_or(&entry.origin, |peer| &peer.nick_name);

    [
        bare_name(entry, suffix),
        entry.address.clone(),
        container,
        host.clone(),
    ]
}

/// Part of the address ring that one peer owns.
pub struct RingShare<'a> {
    pub peer: &'a str,
    pub nickname: &'a str,
    pub known: bool,
    pub addresses: u64,
}

impl RingShare<'_> {
    /// Returns the percentage of the whole range.
    pub(crate) fn percent(&self, ipam: &Ipam) -> f64 {
        #[allow(clippy::cast_precision_loss)] // a percentage with one decimal
        let percent = self.addresses as f64 * 100.0 / ipam.range_num_ips.max(1) as f64;
        percent
    }
}

/// Returns the number of addresses per owner, this peer first.
pub fn shares<'a>(ipam: &'a Ipam, ours: &str) -> Vec<RingShare<'a>> {
    let mut shares: Vec<RingShare<'_>> = Vec::new();
    for entry in &ipam.entries {
        match shares.iter_mut().find(|s| s.peer == entry.peer) {
            Some(share) => share.addresses += entry.size,
            None => shares.push(RingShare {
                peer: &entry.peer,
                nickname: &entry.nickname,
                known: entry.is_known_peer,
                addresses: entry.size,
            }),
        }
    }

    shares.sort_by_key(|s| (s.peer != ours, s.peer));
    shares
}

fn owner_label(peer: &str, nickname: &str) -> String {
    format!("{peer}({nickname})")
}

fn ipam(ipam: &Ipam, ours: &str, layout: PageLayout) -> String {
    let shares = shares(ipam, ours);
    let owners: Vec<String> = shares
        .iter()
        .map(|s| owner_label(s.peer, s.nickname))
        .collect();
    let widest = width(37, layout, owners.iter().map(String::as_str));

    let mut out = String::new();
    for (share, owner) in shares.iter().zip(&owners) {
        let percent = share.percent(ipam);
        let note = if share.peer == ours {
            format!("({} active)", ipam.active_ips)
        } else if share.known {
            String::new()
        } else {
            "- unreachable!".to_owned()
        };
        let count = share.addresses;
        out += &format!("{owner:<widest$} {count:>8} IPs ({percent:04.1}% of total) {note}\n");
    }

    for conflict in &ipam.conflicts {
        let owner = owner_label(&conflict.peer, &conflict.nickname);
        let text = &conflict.text;
        let remedy = &conflict.remedy;
        writeln!(out, "{owner:<widest$} conflict: {text} - {remedy}");
    }

    for lost in &ipam.lost {
        let owner = owner_label(&lost.peer, &lost.nickname);
        let address = &lost.address;
        let ident = &lost.ident;
        let consequence = if lost.is_disconnected {
            "so its holder here is disconnected - see 'weave doctor'".to_owned()
        } else {
            format!("which {ident} here uses as well - detach and attach {ident}")
        };
        writeln!(out, "{owner:<widest$} has {address}, {consequence}");
    }

    out
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
