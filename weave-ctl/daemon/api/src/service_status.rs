//! Addresses of the bridge, and services of `weave service`, on the status pages.

use std::fmt::Write as _;

use weave_api_types::service::{HostAddress, ServiceStatus, TargetStatus};

use crate::status::{line, service};

/// Adds the section of the summary that says who is let in, if the bridge has addresses.
pub(crate) fn host_addresses(out: &mut String, addresses: &[HostAddress]) {
    if !addresses.is_empty() {
        service(out, "host");
    }
    for one in addresses {
        let uses = one.uses.join(", ");
        line(out, "Address", &format!("{} ({uses})", one.address));
        line(out, "Admits", &one.admits);
    }
}

/// Adds the section of the summary, if there are services.
pub(crate) fn summary(out: &mut String, services: &[ServiceStatus]) {
    if services.is_empty() {
        return;
    }
    service(out, "services");
    for service in services {
        let mut names = Vec::from_iter(service.targets.iter().map(|target| target.name.as_str()));
        names.dedup();
        let text = format!("{} {} -> {}", service.kind, service.listen, names.join(", "));
        line(out, "Port", &text);
    }
}

/// Renders `/status/services`: one line for each address of a target, followed by the service's errors and notes.
pub(crate) fn page(services: &[ServiceStatus]) -> String {
    let listen_widths = services.iter().map(|service| service.listen.len());
    let listen_width = listen_widths.max().unwrap_or(0);
    let targets = services.iter().flat_map(|service| &service.targets);
    let target_width = targets.map(|target| target.title().len()).max().unwrap_or(0);
    let mut out = String::new();
    for service in services {
        let start = format!("{:6} {:listen_width$}", service.kind, service.listen);
        for target in &service.targets {
            let (title, state) = (target.title(), state(target));
            let _ = writeln!(out, "{start} -> {title:target_width$}  {state}");
        }
        for (label, texts) in [("error", &service.errors), ("note", &service.notes)] {
            out.extend(texts.iter().map(|text| format!("{start} {label}: {text}\n")));
        }
    }
    out
}

fn state(target: &TargetStatus) -> String {
    let state = if target.checked { "up" } else { "unchecked" };
    let protocols: Vec<&str> = target.sees_client.iter().map(String::as_str).collect();
    match &target.down {
        Some(why) => format!("down: {why}"),
        None if protocols.is_empty() => format!("{state}, sees this host's address"),
        None => format!("{state}, sees the client's address ({})", protocols.join(", ")),
    }
}
