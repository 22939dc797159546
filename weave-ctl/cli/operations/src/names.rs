//! Names in WeaveDNS that commands add and remove.

use std::net::IpAddr;

use weave_client::client::{DISABLED, DaemonClient, segment};
use weave_types::hostname::{Hostname, InvalidHostname, strip_domain};

use super::{Env, Failure, Outcome, note};

/// Exit status of a request that could not connect to a daemon (cli.md 1.2).
const NO_DAEMON: u8 = 7;

/// Names of one owner: a container, `weave:extern` (names that belong to no container) or
/// `weave:expose` (this host).
pub(super) struct OwnerDnsNames {
    client: DaemonClient,
    path: String,
    in_docker: bool,
}

impl OwnerDnsNames {
    /// Names of the owner with this ID. The daemon does not ask Docker whether that owner is alive.
    pub fn for_owner(env: &Env, id: &str) -> Self {
        Self {
            client: env.client(),
            path: format!("/name/{}", segment(id)),
            in_docker: false,
        }
    }

    /// Names of a Docker container. The daemon refuses new names once Docker says that it has
    /// ended.
    pub fn for_docker(env: &Env, id: &str) -> Self {
        Self {
            in_docker: true,
            ..Self::for_owner(env, id)
        }
    }

    /// Adds a name. Does nothing if WeaveDNS is off (cli.md 4.8, 4.11).
    pub async fn add(&self, address: IpAddr, fqdn: &str) -> Outcome {
        let mut form = vec![("fqdn", fqdn)];
        form.extend(self.in_docker.then_some(("check-alive", "true")));
        self.call("PUT", &format!("/{address}"), &form).await
    }

    /// Removes the names that match; `None` matches all. Does nothing if WeaveDNS is off.
    pub async fn remove(&self, address: Option<IpAddr>, fqdn: Option<&str>) -> Outcome {
        let address = address.map_or_else(String::new, |address| format!("/{address}"));
        let query = fqdn.map_or_else(String::new, |fqdn| format!("?fqdn={}", segment(fqdn)));
        self.call("DELETE", &format!("{address}{query}"), &[]).await
    }

    async fn call(&self, method: &str, rest: &str, form: &[(&str, &str)]) -> Outcome {
        let path = format!("{}{rest}", self.path);
        match self.client.call(method, &path, form).await {
            Err(failure) if failure.code != DISABLED => Err(failure),
            _ => Ok(()),
        }
    }
}

/// Returns the fully qualified form of a name for registering it; `None` if WeaveDNS is off.
///
/// # Errors
/// If the name is invalid, or outside the domain, where WeaveDNS would never answer for it.
pub(super) async fn qualify(name: &str, env: &Env) -> Result<Option<String>, Failure> {
    name.parse::<Hostname>().map_err(invalid_name)?;
    let Some(domain) = env.client().call_optional("GET", "/domain").await? else {
        return Ok(None);
    };

    let name = name.trim_end_matches('.');
    let domain = domain.trim().trim_matches('.');
    let full = if strip_domain(name, domain).is_some() || name.eq_ignore_ascii_case(domain) {
        format!("{name}.")
    } else if name.contains('.') {
        bail!("{name} is outside the domain of WeaveDNS: give a name like {name}.{domain}");
    } else {
        format!("{name}.{domain}.")
    };

    full.parse::<Hostname>().map_err(invalid_name)?;
    Ok(Some(full))
}

fn invalid_name(error: InvalidHostname) -> Failure {
    Failure::error(error.to_string())
}

/// Prints a failure to change a name as a mere warning, for commands whose main work has already
/// succeeded. Stays silent if no daemon is running.
pub(super) fn warn(changed: Outcome) {
    if let Err(failure) = changed
        && failure.code != NO_DAEMON
    {
        note(failure.text.trim_end());
    }
}
