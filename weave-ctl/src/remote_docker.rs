//! Detection of a Docker client that is set up for another machine, by `DOCKER_HOST`, `-H` in
//! `DOCKER_CLIENT_ARGS`, or a Docker context.
//!
//! Weave Net ran its commands on that other machine (cli.md 1.1). weave always works on the local
//! host, so it refuses to run instead of changing the wrong machine.

use std::net::{ToSocketAddrs as _, UdpSocket};
use std::path::Path;
use std::{fs, io};

use serde_json::Value;
use weave_client::env::DockerEnv;
use weave_os::file::{IfFound as _, read_json_if_present};

use super::{Env, Outcome};

/// Refuses a command that is meant for another machine. `--local` selects this one.
pub(super) fn check(env: &Env, command: &str) -> Outcome {
    if env.local {
        return Ok(());
    }
    let Some(ConfiguredEndpoint { endpoint, setting }) = endpoint(env).map_err(|error| failure!("Cannot tell which machine Docker's context means: {error}\nFor this one: weave --local {command} ..."))? else {
        return Ok(());
    };

    match host(&endpoint).filter(|host| is_other_machine(host)) {
        None => Ok(()),
        Some(host) => Err(failure!(
            "{setting}{endpoint} is another machine, but weave commands work only on the local host.\n\
                 For that machine: ssh {host} weave {command} ...\nFor this one:      weave --local {command} ..."
        )),
    }
}

/// Docker endpoint that the user's settings select.
struct ConfiguredEndpoint {
    endpoint: String,
    /// Name of the setting that selects it, as a prefix for messages.
    setting: String,
}

/// Returns the endpoint that the `docker` command would use, unless that is the default.
fn endpoint(env: &Env) -> io::Result<Option<ConfiguredEndpoint>> {
    let docker = &env.docker;

    if let Some(name) = &docker.context_from_args {
        return from_context(docker, name);
    }
    if let Some(host) = &docker.host_from_args {
        return Ok(Some(ConfiguredEndpoint {
            endpoint: host.clone(),
            setting: "DOCKER_CLIENT_ARGS=-H ".to_owned(),
        }));
    }
    if let Some(host) = &env.docker_host {
        return Ok(Some(ConfiguredEndpoint {
            endpoint: host.clone(),
            setting: "DOCKER_HOST=".to_owned(),
        }));
    }

    match docker.context.clone().or_else(|| current_context(docker)) {
        Some(name) => from_context(docker, &name),
        None => Ok(None),
    }
}

/// Returns the endpoint of the Docker context with this name.
fn from_context(docker: &DockerEnv, name: &str) -> io::Result<Option<ConfiguredEndpoint>> {
    let endpoint = context_endpoint(&docker.config_dir, name)?;
    Ok(endpoint.map(|endpoint| ConfiguredEndpoint {
        endpoint,
        setting: format!("Docker's context {name}: "),
    }))
}

/// Context selected by `docker context use`. Like `docker`, this ignores an unreadable file.
fn current_context(docker: &DockerEnv) -> Option<String> {
    let config: Value = read_json_if_present(&docker.config_dir.join("config.json")).ok()??;
    config.get("currentContext")?.as_str().map(str::to_owned)
}

/// Endpoint of a Docker context, from the configuration of the `docker` command; `None` for the
/// default endpoint.
fn context_endpoint(config_dir: &Path, name: &str) -> io::Result<Option<String>> {
    if name == "default" {
        return Ok(None);
    }

    // A context that cannot be read matters only if no other one has the name.
    let mut result = Ok(None);
    for directory in fs::read_dir(config_dir.join("contexts/meta"))
        .if_found()?
        .into_iter()
        .flatten()
    {
        match read_json_if_present::<Value>(&directory?.path().join("meta.json")) {
            Ok(Some(context)) if context["Name"] == name => {
                return Ok(context["Endpoints"]["docker"]["Host"]
                    .as_str()
                    .map(str::to_owned));
            }
            Ok(_) => {}
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Host of an endpoint that is reached over the network.
fn host(endpoint: &str) -> Option<&str> {
    let address = match endpoint.split_once("://") {
        Some(("tcp" | "ssh" | "http" | "https", address)) => address,
        None if !endpoint.starts_with('/') => endpoint,
        _ => return None,
    };

    let address = address.split('/').next()?;
    let address = address.rsplit_once('@').map_or(address, |(_, host)| host);
    let host = match address.strip_prefix('[') {
        Some(v6) => v6.split(']').next()?,
        None => address.split(':').next()?,
    };

    Some(host).filter(|host| !host.is_empty())
}

/// Returns whether the host is another machine. A name that cannot be resolved counts as another
/// machine, so that a command for that name never changes the local host.
fn is_other_machine(host: &str) -> bool {
    let mut found = (host, 0).to_socket_addrs().into_iter().flatten();
    !found.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::env;
    use super::*;

    fn refused(docker: &str, local: bool) -> bool {
        let mut env = env(&[("DOCKER_HOST", docker)]);
        env.local = local;

        check(&env, "status").is_err()
    }

    #[test]
    fn commands_for_other_machines_are_refused() {
        for here in [
            "",
            "unix:///var/run/docker.sock",
            "/var/run/docker.sock",
            "tcp://127.0.0.1:2375",
            "127.0.0.1:2375",
            "tcp://[::1]:2375",
            "tcp://:2375",
        ] {
            assert!(!refused(here, false), "{here}");
        }

        for there in [
            "ssh://no-such-name.invalid",
            "tcp://192.0.2.7:2375",
            "192.0.2.7:2375",
            "ssh://root@192.0.2.7",
            "tcp://[2001:db8::7]:2375/",
        ] {
            assert!(refused(there, false) && !refused(there, true), "{there}");
        }
    }

    fn failure(args: &str) -> Option<crate::Failure> {
        let env = env(&[
            ("DOCKER_HOST", "tcp://127.0.0.1:2375"),
            ("DOCKER_CLIENT_ARGS", args),
        ]);

        check(&env, "status").err()
    }

    #[test]
    fn options_of_the_docker_command_are_respected() {
        for option in ["-H ", "-H=", "-H", "--host=", "--host "] {
            let text = failure(&format!("--debug {option}tcp://192.0.2.7:2375"))
                .unwrap()
                .text;
            assert!(
                text.contains("ssh 192.0.2.7 weave status"),
                "{option}: {text}"
            );
            assert_eq!(
                failure(&format!("{option}tcp://127.0.0.1:2376")),
                None,
                "{option}"
            );
        }
        assert_eq!(failure("--debug"), None);

        // `-H` takes precedence over DOCKER_HOST.
        let env = env(&[
            ("DOCKER_HOST", "tcp://192.0.2.7:2375"),
            ("DOCKER_CLIENT_ARGS", "-H unix:///var/run/docker.sock"),
        ]);
        assert_eq!(check(&env, "status"), Ok(()));
    }

    #[test]
    fn docker_contexts_are_respected() {
        let directory = tempfile::tempdir().unwrap();
        for (name, host) in [
            ("far", "ssh://root@192.0.2.7"),
            ("near", "unix:///run/user/1/docker.sock"),
        ] {
            let context = directory
                .path()
                .join("contexts/meta")
                .join(format!("digest-of-{name}"));
            fs::create_dir_all(&context).unwrap();
            let text =
                serde_json::json!({ "Name": name, "Endpoints": { "docker": { "Host": host } } });
            fs::write(context.join("meta.json"), text.to_string()).unwrap();
        }

        let refused = |vars: &[(&str, &str)]| {
            let directory = [("DOCKER_CONFIG", directory.path().to_str().unwrap())];
            let env = env(&[&directory[..], vars].concat());
            check(&env, "status").is_err()
        };

        assert!(!refused(&[]) && !refused(&[("DOCKER_CONTEXT", "default")]));
        assert!(refused(&[("DOCKER_CONTEXT", "far")]) && !refused(&[("DOCKER_CONTEXT", "near")]));

        fs::write(
            directory.path().join("config.json"),
            r#"{"currentContext": "far"}"#,
        )
        .unwrap();
        assert!(refused(&[]) && !refused(&[("DOCKER_CONTEXT", "near")]));
        assert!(!refused(&[("DOCKER_HOST", "unix:///var/run/docker.sock")]));
        assert!(!refused(&[("DOCKER_CLIENT_ARGS", "--context=near")]));
    }
}
