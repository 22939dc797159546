//! Addresses of the bridge, and services of `weave service`, on the status pages.

use weave_api_types::service::{HostAddress, ServiceStatus};

use crate::status::{line, service};

/// Adds the summary's section about the bridge's addresses and the traffic that each accepts, if
/// there are any.
pub(crate) fn host_addresses(out: &mut String, addresses: &[HostAddress]) {
    if !addresses.is_empty() {
        service(out, "host");
    }

    for address in addresses {
        let uses = address.uses.join(", ");
        line(out, "Address", &format!("{} ({uses})", address.address));
        line(out, "Admits", &address.admits);
    }
}

/// Adds the section of the summary, if there are services.
pub(crate) fn summary(out: &mut String, services: &[ServiceStatus]) {
    if services.is_empty() {
        return;
    }

    service(out, "services");
    for service in services {
        let mut names: Vec<_> = service
            .targets
            .iter()
            .map(|target| target.name.as_str())
            .collect();
        names.dedup();
        let text = format!(
            "{} {} -> {}",
            service.kind,
            service.listen,
            names.join(", ")
        );
        line(out, "Port", &text);
    }
}
