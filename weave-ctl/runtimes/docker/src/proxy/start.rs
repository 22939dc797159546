//! Rewrites the host configuration that old clients send when they start a container (control.md
//! 4.3, "start"). No I/O.

use super::create::mount_wait_directory;
use super::hostname::{add_nameserver, search_domain};
use super::object::RawJsonObject;
use super::{ProxyFailure, RewriteSettings};
use crate::weave_cidr::is_attachable;

const HOST_CONFIG: &str = "HostConfig";

/// Returns the rewritten body, or `None` to forward it unchanged. `hostname` is the container's
/// host name.
pub(crate) fn rewrite(
    mut body: RawJsonObject,
    hostname: &str,
    settings: &RewriteSettings,
) -> Result<Option<RawJsonObject>, ProxyFailure> {
    // The host configuration is either a field of the body or the body itself.
    let inside = body.object(HOST_CONFIG)?;
    let is_whole_body = inside.is_none();
    let mut host_config = match inside {
        Some(inside) => inside,
        None if body.is_empty() || body.has(HOST_CONFIG) => return Ok(None),
        None => body.clone(),
    };

    let mode = host_config.text("NetworkMode")?;
    if !is_attachable(&mode) {
        // Containers on other networks are not attached, so they get the variant of the wait helper
        // that does not wait.
        mount_wait_directory(&mut host_config, &settings.directories.noop)?;
    } else {
        mount_wait_directory(&mut host_config, settings.directory())?;
        if let Some(dns) = &settings.dns {
            let search = search_domain(hostname, hostname, dns);
            add_nameserver(&mut host_config, dns, &search)?;
        }
    }

    if is_whole_body {
        return Ok(Some(host_config));
    }
    body.set(HOST_CONFIG, &host_config)?;
    Ok(Some(body))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::settings;
    use super::*;

    #[test]
    fn host_configuration_is_rewritten() {
        for (sent, hostname, expected) in [
            (r"{}", "h", None),
            (r#"{"HostConfig":null}"#, "h", None),
            (
                r#"{"HostConfig":{}}"#,
                "h",
                Some(
                    r#"{"HostConfig":{"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["."]}}"#,
                ),
            ),
            (
                r#"{"HostConfig":{"Binds":["/a:/w"],"DnsSearch":["x"]},"Other":1}"#,
                "",
                Some(
                    r#"{"HostConfig":{"Binds":["/vols/w:/w:ro"],"DnsSearch":["x"],"Dns":["172.17.0.1"]},"Other":1}"#,
                ),
            ),
            (
                r#"{"Privileged":true}"#,
                "",
                Some(
                    r#"{"Privileged":true,"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["weave.local."]}"#,
                ),
            ),
            (
                r#"{"HostConfig":{"NetworkMode":"host"}}"#,
                "h",
                Some(r#"{"HostConfig":{"NetworkMode":"host","Binds":["/vols/w-noop:/w:ro"]}}"#),
            ),
            (
                r#"{"NetworkMode":"container:x","Binds":["/y:/z"]}"#,
                "h",
                Some(r#"{"NetworkMode":"container:x","Binds":["/y:/z","/vols/w-noop:/w:ro"]}"#),
            ),
        ] {
            let body = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
            let got = rewrite(body, hostname, &settings()).unwrap();
            let got = got.map(|body| serde_json::to_string(&body).unwrap());
            assert_eq!(got.as_deref(), expected, "{sent}");
        }

        let body = RawJsonObject::parse(br#"{"HostConfig":7}"#)
            .unwrap()
            .unwrap();
        assert!(rewrite(body, "", &settings()).is_err());
    }
}
