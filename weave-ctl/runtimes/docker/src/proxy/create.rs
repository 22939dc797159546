//! Rewrites container creation requests so that weave can attach the container (control.md 4.3,
//! "create").
//!
//! `rewrite` puts the wait helper in front of the entrypoint, mounts the helper's directory, and
//! sets the host name and DNS server. The other functions decide whether a request is rewritten,
//! and handle sandboxes (containers with the label `weave.egress`). This module does no I/O.

use serde::Deserialize;
use weave_policy::sandbox;

use super::hostname::{add_nameserver, set_hostname};
use super::object::RawJsonObject;
use super::{ProxyFailure, RewriteSettings};
use crate::inspect::{WAIT_MOUNT, WAIT_PROGRAM};
use crate::network;
use crate::weave_cidr::{NotAttached, VARIABLE, is_attachable, requested_addresses, wants_dns};

/// Fields of the request that describe the container itself rather than its host configuration.
const CONTAINER_FIELDS: [&str; 26] = [
    "Hostname",
    "Domainname",
    "User",
    "AttachStdin",
    "AttachStdout",
    "AttachStderr",
    "ExposedPorts",
    "Tty",
    "OpenStdin",
    "StdinOnce",
    "Env",
    "Cmd",
    "Healthcheck",
    "ArgsEscaped",
    "Image",
    "Volumes",
    "WorkingDir",
    "Entrypoint",
    "NetworkDisabled",
    "MacAddress",
    "OnBuild",
    "Labels",
    "StopSignal",
    "StopTimeout",
    "HostConfig",
    "NetworkingConfig",
];

/// Relevant part of an image's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ImageDefaults {
    /// Entrypoint of the image's containers.
    pub(crate) entrypoint: Option<Vec<String>>,
    /// Arguments of the entrypoint, or the whole command if there is no entrypoint.
    pub(crate) cmd: Option<Vec<String>>,
    /// Environment variables, as `NAME=VALUE`.
    pub(crate) env: Option<Vec<String>>,
}

/// Returns whether the request is for a sandbox (a container with the label `weave.egress`) on
/// Docker's default bridge. Its interface there would be unfiltered until weave attaches it, and an
/// image can run code before the wait helper through a health check, a volume or a symbolic link.
pub(crate) fn is_sandbox_on_bridge(request: &RawJsonObject) -> Result<bool, ProxyFailure> {
    let mode = network_mode(request)?;
    Ok(is_attachable(&mode)
        && mode != "none"
        && request.labels("Labels")?.contains_key(sandbox::LABEL))
}

/// Returns the network of a sandbox that asks for anything other than Docker's default bridge or
/// `none`. The caller must refuse the request unless that network is one of weave's, because Docker
/// would start the container without waiting for its egress rules.
pub(crate) fn other_network_of_sandbox(
    request: &RawJsonObject,
) -> Result<Option<String>, ProxyFailure> {
    let mode = network_mode(request)?;
    let is_sandbox = request.labels("Labels")?.contains_key(sandbox::LABEL);

    Ok((is_sandbox && !is_attachable(&mode)).then_some(mode))
}

/// Moves a container from Docker's default bridge to the network `weave`, where its rules are in
/// force before its first process starts.
pub(crate) fn move_to_weave(mut request: RawJsonObject) -> Result<RawJsonObject, ProxyFailure> {
    let env = request.texts("Env")?;
    let addresses = env.iter().find_map(|entry| entry.strip_prefix(VARIABLE));
    if !matches!(addresses, None | Some("" | "net:default")) {
        return Err(ProxyFailure::Unconfined("it has WEAVE_CIDR"));
    }

    let mut host_config = host_config(&request)?;
    host_config.set("NetworkMode", &network::NAME)?;
    request.set("HostConfig", &host_config)?;

    let mut networking = request.object("NetworkingConfig")?.unwrap_or_default();
    if let Some(endpoints) = networking.object("EndpointsConfig")? {
        let mut moved = endpoints.without(&["default", "bridge"]);
        if let Some(settings) = endpoints.object("default")?.or(endpoints.object("bridge")?) {
            moved.set(network::NAME, &settings)?;
        }
        networking.set("EndpointsConfig", &moved)?;
        request.set("NetworkingConfig", &networking)?;
    }

    Ok(request)
}

/// Returns the reason for forwarding the request unchanged, if that is clear without inspecting the
/// image.
pub(crate) fn skip_reason(
    request: &RawJsonObject,
    default_ipalloc: bool,
) -> Result<Option<NotAttached>, ProxyFailure> {
    let refused = requested_addresses(
        &network_mode(request)?,
        &request.texts("Env")?,
        default_ipalloc,
    )
    .err();

    // The image's environment may still request an address.
    Ok(refused.filter(|why| *why != NotAttached::NotRequested))
}

/// Returns the Docker network of a container that the proxy won't attach, although its user
/// probably expects it to. That applies to containers with `WEAVE_CIDR`, and to Compose containers,
/// which get a network per project. Attaching them would expose a service that is meant to be
/// private.
pub(crate) fn passed_over(request: &RawJsonObject, default_ipalloc: bool) -> Option<String> {
    let mode = network_mode(request).ok()?;
    let env = request.texts("Env").ok()?;
    let labels = request.labels("Labels").ok()?;

    let is_compose = labels.contains_key("com.docker.compose.project");
    let is_expected = requested_addresses("", &env, default_ipalloc && is_compose).is_ok();
    let is_network = !is_attachable(&mode) && mode != "host" && !mode.starts_with("container:");
    (is_expected && is_network).then_some(mode)
}

/// Returns the rewritten request, or `None` to forward it unchanged. `name` is the container name
/// in the query.
pub(crate) fn rewrite(
    mut request: RawJsonObject,
    name: &str,
    image: &ImageDefaults,
    settings: &RewriteSettings,
) -> Result<Option<RawJsonObject>, ProxyFailure> {
    let mut env = request.texts("Env")?;
    env.extend(image.env.iter().flatten().cloned());
    if requested_addresses(&network_mode(&request)?, &env, settings.default_ipalloc).is_err() {
        return Ok(None);
    }

    prepend_wait_helper(&mut request, image)?;
    let mut host_config = host_config(&request)?;
    mount_wait_directory(&mut host_config, settings.directory())?;

    if let Some(dns) = &settings.dns
        && wants_dns(&env)
    {
        let search = set_hostname(&mut request, name, &settings.hostname, dns)?;
        add_nameserver(&mut host_config, dns, &search)?;
    }

    request.set("HostConfig", &host_config)?;
    Ok(Some(request))
}

fn network_mode(request: &RawJsonObject) -> Result<String, ProxyFailure> {
    Ok(host_config(request)?.text("NetworkMode")?)
}

/// Returns the host configuration. Without a `HostConfig`, Docker reads it from the remaining
/// fields of the request.
fn host_config(request: &RawJsonObject) -> Result<RawJsonObject, ProxyFailure> {
    let inside = request.object("HostConfig")?;
    Ok(inside.unwrap_or_else(|| request.without(&CONTAINER_FIELDS)))
}

/// Makes the wait helper the first word of the entrypoint. Copies the image's entrypoint and
/// command into the request where Docker would have used them, because Docker ignores both once the
/// request has an entrypoint.
fn prepend_wait_helper(
    request: &mut RawJsonObject,
    image: &ImageDefaults,
) -> Result<(), ProxyFailure> {
    let mut entrypoint = request.one_or_more("Entrypoint")?;
    let mut cmd = request.one_or_more("Cmd")?;

    if entrypoint.is_empty() {
        if cmd.is_empty() {
            cmd = image.cmd.clone().unwrap_or_default();
            request.set("Cmd", &cmd)?;
        }
        // Inherit the image's entrypoint only if the field is absent. An empty list clears it.
        if request.raw("Entrypoint").is_none() {
            entrypoint = image.entrypoint.clone().unwrap_or_default();
        }
    }

    if entrypoint.is_empty() && cmd.is_empty() {
        return Err(ProxyFailure::NoCommand);
    }

    if entrypoint.first().is_none_or(|first| first != WAIT_PROGRAM) {
        entrypoint.insert(0, WAIT_PROGRAM.to_owned());
    }
    request.set("Entrypoint", &entrypoint)?;
    Ok(())
}

/// Mounts a directory of the wait helper, in place of any other mount at the same path.
pub(super) fn mount_wait_directory(
    host_config: &mut RawJsonObject,
    directory: &std::path::Path,
) -> Result<(), ProxyFailure> {
    let mut binds = host_config.texts("Binds")?;
    binds.retain(|bind| bind.split(':').nth(1) != Some(WAIT_MOUNT));
    binds.push(format!("{}:{WAIT_MOUNT}:ro", directory.display()));
    host_config.set("Binds", &binds)?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::settings;
    use super::*;

    fn image() -> ImageDefaults {
        ImageDefaults {
            entrypoint: Some(vec!["imgentry".to_owned()]),
            cmd: Some(vec!["imgcmd".to_owned()]),
            env: None,
        }
    }

    fn forwarded(
        name: &str,
        sent: &str,
        image: &ImageDefaults,
        settings: &RewriteSettings,
    ) -> Option<String> {
        let request = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
        if skip_reason(&request, settings.default_ipalloc)
            .unwrap()
            .is_some()
        {
            return None;
        }

        let request = rewrite(request, name, image, settings).unwrap();
        request.map(|request| serde_json::to_string(&request).unwrap())
    }

    #[test]
    fn examples_of_the_specification_are_rewritten() {
        for (name, sent, expected) in [
            (
                "foo",
                r#"{"Cmd":["ls"],"HostConfig":{"Binds":["/x:/w:rw","/y:/z"]}}"#,
                r#"{"Cmd":["ls"],"HostConfig":{"Binds":["/y:/z","/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["."]},"Entrypoint":["/w/w","imgentry"],"Hostname":"foo","Domainname":"weave.local"}"#,
            ),
            (
                "",
                r#"{"Entrypoint":[],"Cmd":["x"]}"#,
                r#"{"Entrypoint":["/w/w"],"Cmd":["x"],"HostConfig":{"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["weave.local."]}}"#,
            ),
            (
                "h",
                r#"{"Hostname":"hh","Domainname":"dd","HostConfig":{"Dns":["1.1.1.1"],"DnsSearch":["foo.com"]}}"#,
                r#"{"Hostname":"hh","Domainname":"dd","HostConfig":{"Dns":["1.1.1.1","172.17.0.1"],"DnsSearch":["foo.com"],"Binds":["/vols/w:/w:ro"]},"Cmd":["imgcmd"],"Entrypoint":["/w/w","imgentry"]}"#,
            ),
            (
                "",
                r#"{"Entrypoint":"/bin/sh","Cmd":"-c"}"#,
                r#"{"Entrypoint":["/w/w","/bin/sh"],"Cmd":"-c","HostConfig":{"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["weave.local."]}}"#,
            ),
        ] {
            let got = forwarded(name, sent, &image(), &settings());
            assert_eq!(got.as_deref(), Some(expected), "{sent}");
        }

        for sent in [
            r#"{"Env":["WEAVE_CIDR=none"],"Cmd":["x"]}"#,
            r#"{"Cmd":["x"],"HostConfig":{"NetworkMode":"host"}}"#,
            r#"{"Cmd":["x"],"HostConfig":{"NetworkMode":"container:a"}}"#,
        ] {
            assert_eq!(forwarded("n", sent, &image(), &settings()), None, "{sent}");
        }
    }

    #[test]
    fn entrypoint_and_command_follow_docker_rules() {
        fn only(entrypoint: Option<&str>, cmd: Option<&str>) -> ImageDefaults {
            ImageDefaults {
                entrypoint: entrypoint.map(|word| vec![word.to_owned()]),
                cmd: cmd.map(|word| vec![word.to_owned()]),
                env: None,
            }
        }

        for (sent, image, expected) in [
            (
                r"{}",
                only(Some("E"), Some("C")),
                Ok((r#"["/w/w","E"]"#, r#"["C"]"#)),
            ),
            (
                r"{}",
                only(None, Some("C")),
                Ok((r#"["/w/w"]"#, r#"["C"]"#)),
            ),
            (r"{}", only(Some("E"), None), Ok((r#"["/w/w","E"]"#, "[]"))),
            (r"{}", only(None, None), Err(())),
            // Image committed from an attached container.
            (
                r"{}",
                only(Some("/w/w"), Some("C")),
                Ok((r#"["/w/w"]"#, r#"["C"]"#)),
            ),
            (
                r#"{"Entrypoint":null,"Cmd":null}"#,
                only(Some("E"), Some("C")),
                Ok((r#"["/w/w","E"]"#, r#"["C"]"#)),
            ),
            (
                r#"{"Entrypoint":[]}"#,
                only(Some("E"), Some("C")),
                Ok((r#"["/w/w"]"#, r#"["C"]"#)),
            ),
            (r#"{"Entrypoint":[]}"#, only(Some("E"), None), Err(())),
            (
                r#"{"Entrypoint":"e","Cmd":["c", "d"]}"#,
                only(Some("E"), Some("C")),
                Ok((r#"["/w/w","e"]"#, r#"["c", "d"]"#)),
            ),
            (
                r#"{"Cmd":"c"}"#,
                only(Some("E"), Some("C")),
                Ok((r#"["/w/w","E"]"#, r#""c""#)),
            ),
        ] {
            let mut request = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
            let result = prepend_wait_helper(&mut request, &image)
                .map_err(|_| ())
                .map(|()| {
                    let raw = |key| request.raw(key).map_or("", |value| value.get());
                    (raw("Entrypoint").to_owned(), raw("Cmd").to_owned())
                });
            let expected = expected.map(|(e, c): (&str, &str)| (e.to_owned(), c.to_owned()));
            assert_eq!(result, expected, "{sent} {image:?}");
        }

        assert_eq!(ProxyFailure::NoCommand.to_string(), "No command specified");
    }

    fn with_env(env: &str) -> ImageDefaults {
        ImageDefaults {
            env: Some(vec![env.to_owned()]),
            ..image()
        }
    }

    #[test]
    fn weave_cidr_in_request_or_image_decides() {
        let on_request_only = RewriteSettings {
            default_ipalloc: false,
            ..settings()
        };

        assert_eq!(
            forwarded("", r#"{"Cmd":["x"]}"#, &image(), &on_request_only),
            None
        );

        let sent = r#"{"Cmd":["x"],"Env":["WEAVE_CIDR="]}"#;
        assert!(forwarded("", sent, &image(), &on_request_only).is_some());

        // Docker merges both environments; the request's variables come first.
        assert!(
            forwarded(
                "",
                r"{}",
                &with_env("WEAVE_CIDR=10.2.0.1/24"),
                &on_request_only
            )
            .is_some()
        );
        assert_eq!(
            forwarded("", r"{}", &with_env("WEAVE_CIDR=none"), &settings()),
            None
        );
        assert!(forwarded("", sent, &with_env("WEAVE_CIDR=none"), &settings()).is_some());
    }

    #[test]
    fn a_sandbox_never_starts_on_the_default_bridge() {
        fn request(fields: &str) -> RawJsonObject {
            let text = format!(r#"{{"Labels":{{"weave.egress":""}},{fields}}}"#);
            RawJsonObject::parse(text.as_bytes()).unwrap().unwrap()
        }

        for (mode, is_moved) in [
            ("", true),
            ("default", true),
            ("bridge", true),
            ("none", false),
            ("back", false),
        ] {
            let sent = request(&format!(r#""HostConfig":{{"NetworkMode":"{mode}"}}"#));
            assert_eq!(is_sandbox_on_bridge(&sent).unwrap(), is_moved, "{mode}");
        }

        let sent = request(
            r#""HostConfig":{},"NetworkingConfig":{"EndpointsConfig":{"default":{"A":1}}}"#,
        );
        let moved = serde_json::to_value(move_to_weave(sent).unwrap()).unwrap();
        assert_eq!(moved["HostConfig"]["NetworkMode"], "weave");
        assert_eq!(
            moved["NetworkingConfig"]["EndpointsConfig"].to_string(),
            r#"{"weave":{"A":1}}"#
        );

        for addresses in ["none", "10.2.0.1/24"] {
            let refused = move_to_weave(request(&format!(r#""Env":["WEAVE_CIDR={addresses}"]"#)));
            assert!(
                matches!(refused, Err(ProxyFailure::Unconfined(_))),
                "{addresses}"
            );
        }
    }

    #[test]
    fn only_the_mount_is_added_without_dns() {
        let plain = RewriteSettings {
            dns: None,
            multicast: false,
            ..settings()
        };

        for (name, sent, expected) in [
            (
                "foo",
                r#"{"Cmd":["x"],"HostConfig":{"Big":123456789012345678901}}"#,
                r#"{"Cmd":["x"],"HostConfig":{"Big":123456789012345678901,"Binds":["/vols/w-nomcast:/w:ro"]},"Entrypoint":["/w/w","imgentry"]}"#,
            ),
            // Without a host configuration, Docker reads it from the other fields.
            (
                "",
                r#"{"Cmd":["x"],"HostConfig":null,"Runtime":"r","User":"u"}"#,
                r#"{"Cmd":["x"],"HostConfig":{"Runtime":"r","Binds":["/vols/w-nomcast:/w:ro"]},"Runtime":"r","User":"u","Entrypoint":["/w/w","imgentry"]}"#,
            ),
        ] {
            let got = forwarded(name, sent, &image(), &plain);
            assert_eq!(got.as_deref(), Some(expected));
        }

        assert_eq!(
            forwarded(
                "",
                r#"{"Cmd":["x"],"NetworkMode":"host"}"#,
                &image(),
                &plain
            ),
            None
        );
    }

    #[test]
    fn wrong_types_are_named() {
        for (sent, text) in [
            (
                r#"{"HostConfig":[]}"#,
                "Wrong type for HostConfig field, expected object, but got array",
            ),
            (
                r#"{"Env":"A=1"}"#,
                "Wrong type for Env field, expected array of strings, but got string",
            ),
            (
                r#"{"HostConfig":{"NetworkMode":7}}"#,
                "Wrong type for NetworkMode field, expected string, but got number",
            ),
        ] {
            let request = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
            assert_eq!(skip_reason(&request, true).unwrap_err().to_string(), text);
        }
    }
}
