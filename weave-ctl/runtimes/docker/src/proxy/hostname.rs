//! Host name and DNS settings of a new container (control.md 4.3, "create", steps 3 and 4).

use std::collections::BTreeMap;
use std::net::IpAddr;

use regex::Regex;

use super::ProxyFailure;
use super::object::RawJsonObject;

/// Maximum length of a host name with its domain, in bytes; the kernel's limit.
const MAX_LENGTH: usize = 64;

/// DNS settings for containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSettings {
    /// Address at which containers reach WeaveDNS, or `None` if there is none at present.
    pub address: Option<IpAddr>,
    /// Local domain, with its final dot.
    pub domain: String,
}

/// Rules that derive the host name from the container name.
#[derive(Debug, Clone)]
pub struct HostnameRules {
    /// Label whose value replaces the container name; empty for none.
    pub label: String,
    /// Pattern to be replaced, at each match.
    pub pattern: Regex,
    /// Replacement; `$1` and `${name}` refer to groups of the pattern.
    pub replacement: String,
}

impl HostnameRules {
    fn derive(&self, name: &str, labels: &BTreeMap<String, String>) -> String {
        let label = labels.get(&self.label).filter(|value| !value.is_empty());
        let name = label.map_or(name, String::as_str);
        self.pattern
            .replace_all(name, &self.replacement)
            .into_owned()
    }
}

/// Sets the host name of a container that has none. `name` is the name in the request. Returns the
/// search domain for the container.
pub(super) fn set_hostname(
    container: &mut RawJsonObject,
    name: &str,
    rules: &HostnameRules,
    dns: &DnsSettings,
) -> Result<String, ProxyFailure> {
    let labels = match rules.label.as_str() {
        "" => BTreeMap::new(),
        _ => container.labels("Labels")?,
    };
    let derived = rules.derive(name.trim_start_matches('/'), &labels);

    let given = container.text("Hostname")?;
    if !given.is_empty() {
        let full = format!("{given}.{}", container.text("Domainname")?);
        return Ok(search_domain(&full, &derived, dns));
    }

    let domain = dns.domain.trim_end_matches('.');
    if derived.is_empty() {
        return Ok(dns.domain.clone());
    }
    if derived.len() + 1 + domain.len() > MAX_LENGTH {
        tracing::warn!(name = %derived, "Container name too long to be used as hostname");
        return Ok(dns.domain.clone());
    }

    container.set("Hostname", &derived)?;
    container.set("Domainname", &domain)?;
    Ok(search_domain("", &derived, dns))
}

/// Returns the search domain for a container, which is the domain of its host name. glibc derives
/// that itself, but other C libraries need the explicit setting.
///
/// If the host name has no domain, a container with a `name` gets "." (no search domain), since
/// WeaveDNS also answers unqualified names. An unnamed container gets the local domain.
pub(super) fn search_domain(hostname: &str, name: &str, dns: &DnsSettings) -> String {
    let hostname = hostname.trim_end_matches('.');
    match hostname.split_once('.') {
        Some((_, domain)) => domain.to_owned(),
        None if !name.is_empty() => ".".to_owned(),
        None => dns.domain.clone(),
    }
}

/// Appends WeaveDNS to the container's nameservers, and sets the search domain unless the container
/// has one. Does nothing while WeaveDNS has no address.
pub(super) fn add_nameserver(
    host_config: &mut RawJsonObject,
    dns: &DnsSettings,
    search: &str,
) -> Result<(), ProxyFailure> {
    let Some(address) = dns.address else {
        return Ok(());
    };

    let mut servers = host_config.texts("Dns")?;
    servers.push(address.to_string());
    host_config.set("Dns", &servers)?;

    if host_config.texts("DnsSearch")?.is_empty() {
        host_config.set("DnsSearch", &[search])?;
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rules(label: &str, pattern: &str, replacement: &str) -> HostnameRules {
        HostnameRules {
            label: label.to_owned(),
            pattern: Regex::new(pattern).unwrap(),
            replacement: replacement.to_owned(),
        }
    }

    #[test]
    fn hostname_is_derived_by_label_and_pattern() {
        let labels = BTreeMap::from([
            ("l".to_owned(), "from-label".to_owned()),
            ("empty".to_owned(), String::new()),
        ]);

        for (label, pattern, replacement, name, expected) in [
            ("", "(.*)", "$1", "foo", "foo"),
            ("", "(.*)", "$1", "", ""),
            (
                "",
                "^aws-[0-9]+-(.*)$",
                "my-app-$1",
                "aws-12798186823-foo",
                "my-app-foo",
            ),
            ("", "(?P<x>o+)", "<${x}>", "foobaroo", "f<oo>bar<oo>"),
            ("", "o", "", "foo", "f"),
            ("", "x", "y", "foo", "foo"),
            ("l", "(.*)", "$1", "foo", "from-label"),
            ("l", "^from-(.*)$", "my-$1", "foo", "my-label"),
            ("empty", "(.*)", "$1", "foo", "foo"),
            ("other", "(.*)", "$1", "foo", "foo"),
        ] {
            let rules = rules(label, pattern, replacement);
            assert_eq!(
                rules.derive(name, &labels),
                expected,
                "{label} {pattern} {name}"
            );
        }
    }

    #[test]
    fn hostname_longer_than_the_kernel_allows_is_not_set() {
        let dns = DnsSettings {
            address: None,
            domain: "weave.local.".to_owned(),
        };
        let rules = rules("", "(.*)", "$1");

        for (length, fits) in [(52, true), (53, false)] {
            let mut container = RawJsonObject::default();
            let search = set_hostname(&mut container, &"n".repeat(length), &rules, &dns).unwrap();
            assert_eq!(
                (search == ".", container.is_empty()),
                (fits, !fits),
                "{length}"
            );
        }
    }

    #[test]
    fn search_domain_follows_the_hostname() {
        let dns = DnsSettings {
            address: None,
            domain: "weave.local.".to_owned(),
        };

        for (name, hostname, domain, expected) in [
            ("c1", "", "", "."),
            ("", "", "", "weave.local."),
            ("c1", "web.sub.weave.local", "", "sub.weave.local"),
            ("", "web.sub.weave.local.", "", "sub.weave.local"),
            ("c1", "web", "sub.weave.local", "sub.weave.local"),
            ("c1", "web.corp.example", "", "corp.example"),
            ("c1", "web", "", "."),
            ("", "web", "", "weave.local."),
        ] {
            let mut container = RawJsonObject::default();
            container.set("Hostname", &hostname).unwrap();
            container.set("Domainname", &domain).unwrap();

            let search =
                set_hostname(&mut container, name, &rules("", "(.*)", "$1"), &dns).unwrap();
            assert_eq!(search, expected, "--name {name} -h {hostname} {domain}");
        }
    }
}
