//! Settings from environment variables (cli.md 2).
//!
//! `Env` is read once at startup and passed to every command. It says where the daemon and its
//! files are, and creates the client for it. `DockerEnv` is the part that describes how Docker's
//! client reaches its engine.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use weave_config::{Layer, VARIABLES};
use weave_docker_client::tls;
use weave_mesh::crypto::Password;
use weave_types::paths::{Paths, absolute};

use super::Failure;
use super::client::DaemonClient;
use weave_api::launched::LaunchedOptions;

/// Default address of the control interface.
const HTTP_ADDR: &str = "127.0.0.1:6784";
/// Default name of the bridge.
const BRIDGE: &str = "weave";
/// Environment variable with the cluster's password.
pub const PASSWORD: &str = "WEAVE_PASSWORD";

/// Environment variables of Weave Net that weave ignores, each with the explanation that is printed
/// if it is set.
const WITHOUT_EFFECT: [(&str, &str); 2] = [
    (
        "WEAVE_DOCKER_ARGS",
        "weave does not run in a Docker container. Set limits and variables in its systemd unit: systemctl edit weave",
    ),
    ("AWSVPC", "there is no AWSVPC mode"),
];

/// Settings that every command needs: those from environment variables, with their defaults
/// applied, and `--local`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Env {
    /// `WEAVE_HTTP_ADDR`: control API.
    pub http_addr: String,
    /// Whether `WEAVE_HTTP_ADDR` differs from the default address.
    http_addr_is_custom: bool,
    /// `WEAVE_CONFIG`: path of the configuration file.
    pub config_file: PathBuf,
    /// Values of the environment variables in [`VARIABLES`] that are set.
    variables: BTreeMap<&'static str, String>,
    /// `WEAVE_PASSWORD`; empty for no password.
    pub password: Password,
    /// Whether `WEAVE_NO_FASTDP` is set.
    pub no_fastdp: bool,
    /// `DOCKER_HOST`.
    pub docker_host: Option<String>,
    pub docker: DockerEnv,
    /// `DNS_ADDRESS`: overrides the address of WeaveDNS that the daemon reports.
    pub dns_address: Option<String>,
    /// `DNS_DOMAIN`: overrides the domain of WeaveDNS that the daemon reports.
    pub dns_domain: Option<String>,
    /// `DOCKER_BRIDGE`: Docker's bridge.
    pub docker_bridge: String,
    /// `WEAVE_FOREGROUND` is set: `launch` runs the daemon in the foreground, as in the container
    /// image.
    pub foreground: bool,
    /// `WEAVE_PLUGIN_DIR`: directory in which Docker looks for plugins.
    pub plugin_dir: PathBuf,
    /// `WEAVE_BRIDGE`: name of the weave bridge.
    pub bridge: String,
    /// Directories for data, sockets and BPF pins.
    pub paths: Paths,
    /// Warnings about variables that have no effect.
    pub notes: Vec<String>,
    /// Whether `--local` was given: the command runs even if Docker's client is set up for another
    /// machine, and `version` omits its first line.
    pub local: bool,
}

/// Settings of the Docker client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerEnv {
    /// `-H` in `DOCKER_CLIENT_ARGS`.
    pub host_from_args: Option<String>,
    /// `--context` in `DOCKER_CLIENT_ARGS`.
    pub context_from_args: Option<String>,
    /// `DOCKER_CONTEXT`.
    pub context: Option<String>,
    /// `DOCKER_CONFIG`, or `~/.docker`.
    pub config_dir: PathBuf,
    /// Address at which Docker's client reaches the engine: `-H` in `DOCKER_CLIENT_ARGS`,
    /// `DOCKER_CLIENT_HOST` or `DOCKER_HOST`.
    pub client: Option<String>,
    /// `PROXY_HOST`: host name to use when printing the Docker proxy's addresses.
    pub given_proxy_host: Option<String>,
    /// `ORIG_DOCKER_HOST`: value of `DOCKER_HOST` before `weave env`; may be empty.
    pub original: Option<String>,
    /// `DOCKER_CERT_PATH`, or `~/.docker`.
    pub cert_dir: PathBuf,
}

impl DockerEnv {
    fn from_lookup(lookup: &impl Fn(&str) -> Option<String>) -> Self {
        let variables = Variables(lookup);
        let words = variables.or("DOCKER_CLIENT_ARGS", "");
        let host_from_args = option(&words, "-H", "--host");
        let client = host_from_args
            .clone()
            .or_else(|| variables.get("DOCKER_CLIENT_HOST"))
            .or_else(|| variables.get("DOCKER_HOST"));

        Self {
            host_from_args,
            context_from_args: option(&words, "-c", "--context"),
            context: variables.get("DOCKER_CONTEXT"),
            config_dir: match variables.get("DOCKER_CONFIG") {
                Some(directory) => PathBuf::from(directory),
                None => PathBuf::from(variables.or("HOME", "/")).join(".docker"),
            },
            client,
            given_proxy_host: variables.get("PROXY_HOST"),
            original: lookup("ORIG_DOCKER_HOST"),
            cert_dir: tls::client_directory(lookup),
        }
    }

    /// Returns whether the client reaches Docker over a Unix socket.
    fn client_is_local(&self) -> bool {
        let client = self.client.as_deref().unwrap_or_default();
        client.is_empty() || client.starts_with("unix://") || client.starts_with('/')
    }

    /// Returns the host name that clients should use for a proxy that listens on the wildcard
    /// address.
    #[must_use]
    pub fn proxy_host(&self) -> String {
        self.given_proxy_host
            .clone()
            .or_else(|| self.remote_docker_host())
            .unwrap_or_else(|| "127.0.0.1".to_owned())
    }

    /// Returns the host at which the client reaches Docker, unless it uses a Unix socket.
    fn remote_docker_host(&self) -> Option<String> {
        if self.client_is_local() {
            return None;
        }

        let client = self.client.as_deref()?;
        let address = client
            .split_once("://")
            .map_or(client, |(_, address)| address);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Some(host.to_owned()).filter(|host| !host.is_empty())
    }
}

/// Reads variables through a lookup function, and treats empty ones as unset.
struct Variables<'a>(&'a dyn Fn(&str) -> Option<String>);

impl Variables<'_> {
    fn get(&self, name: &str) -> Option<String> {
        (self.0)(name).filter(|value| !value.is_empty())
    }

    fn or(&self, name: &str, default: &str) -> String {
        self.get(name).unwrap_or_else(|| default.to_owned())
    }

    /// Returns the variable, or else the default, as an absolute path.
    fn path(&self, name: &str, default: &str) -> PathBuf {
        absolute(Path::new(&self.or(name, default)))
    }
}

/// Returns an environment variable of this process, or `None` if it is unset or empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Value of an option in the arguments for a Docker client: `-H X`, `-H=X`, `-HX`, `--host X` or
/// `--host=X`.
fn option(words: &str, short: &str, long: &str) -> Option<String> {
    let mut words = words.split_whitespace();
    while let Some(word) = words.next() {
        if word == short || word == long {
            return words.next().map(str::to_owned);
        }

        let after_long = word
            .strip_prefix(long)
            .and_then(|rest| rest.strip_prefix('='));
        if let Some(value) = after_long.or_else(|| word.strip_prefix(short)) {
            return Some(value.strip_prefix('=').unwrap_or(value).to_owned());
        }
    }
    None
}

impl Env {
    /// Reads the environment of this process.
    #[must_use]
    pub fn from_process() -> Self {
        // Read the password separately, because it need not be valid UTF-8.
        let password = std::env::var_os(PASSWORD).unwrap_or_default().into_vec();
        Self {
            password: Password::new(password),
            ..Self::from_lookup(|name| std::env::var(name).ok())
        }
    }

    /// Reads variables through `lookup`. An empty variable counts as not set, except for
    /// `WEAVE_STATUS_ADDR` and `ORIG_DOCKER_HOST`.
    #[must_use]
    pub fn from_lookup(lookup: impl Fn(&str) -> Option<String>) -> Self {
        let variables = Variables(&lookup);
        let http_addr = variables.or("WEAVE_HTTP_ADDR", HTTP_ADDR);

        Self {
            http_addr_is_custom: http_addr != HTTP_ADDR,
            http_addr,
            config_file: variables.path("WEAVE_CONFIG", weave_config::file::DEFAULT_PATH),
            variables: VARIABLES
                .into_iter()
                .filter_map(|(name, _)| Some((name, lookup(name)?)))
                .collect(),
            password: Password::new(variables.or(PASSWORD, "").into_bytes()),
            no_fastdp: variables.get("WEAVE_NO_FASTDP").is_some(),
            docker_host: variables.get("DOCKER_HOST"),
            docker: DockerEnv::from_lookup(&lookup),
            dns_address: variables.get("DNS_ADDRESS"),
            dns_domain: variables.get("DNS_DOMAIN"),
            docker_bridge: variables.or("DOCKER_BRIDGE", "docker0"),
            foreground: variables.get("WEAVE_FOREGROUND").is_some(),
            plugin_dir: variables.path("WEAVE_PLUGIN_DIR", "/run/docker/plugins"),
            bridge: variables.or("WEAVE_BRIDGE", BRIDGE),
            paths: Paths {
                data_dir: variables.path("WEAVE_DATA_DIR", "/var/lib/weave"),
                run_dir: variables.path("WEAVE_RUN_DIR", "/run/weave"),
                bpf_dir: variables.path("WEAVE_BPF_DIR", "/sys/fs/bpf/weave"),
            },
            notes: WITHOUT_EFFECT
                .iter()
                .filter(|(name, _)| variables.get(name).is_some())
                .map(|(name, why)| format!("WARNING: {name} has no effect: {why}."))
                .collect(),
            local: false,
        }
    }

    /// Switches to the control address and bridge that the running daemon was launched with, unless
    /// the user has overridden them with environment variables.
    pub fn follow_daemon(&mut self) {
        let launched = match LaunchedOptions::read(&self.paths.run_dir) {
            Ok(Some(launched)) => launched,
            Ok(None) => return,
            Err(error) => {
                let effect = "assuming the default bridge and control address";
                return crate::output::note(&format!("WARNING: {error}; {effect}"));
            }
        };

        if self.bridge == BRIDGE {
            self.bridge = launched.bridge;
        }

        let http_addr = launched.http_addr.filter(|address| !address.is_empty());
        if !self.http_addr_is_custom
            && let Some(http_addr) = http_addr
        {
            self.http_addr = http_addr;
        }
    }

    /// Returns the configuration layer that the environment variables define.
    ///
    /// # Errors
    /// If a value is invalid.
    pub fn layer(&self) -> Result<Layer, weave_config::Error> {
        Layer::from_variables(|name| self.variables.get(name).cloned())
    }

    /// Returns the value of `WEAVE_MTU`.
    pub fn mtu(&self) -> Option<&str> {
        self.variables
            .get("WEAVE_MTU")
            .map(String::as_str)
            .filter(|text| !text.is_empty())
    }

    /// Creates a client for the daemon.
    pub fn client(&self) -> DaemonClient {
        let mut client = DaemonClient::new(&self.http_addr, &self.paths.run_dir);
        client.follows_daemon = !self.http_addr_is_custom;
        client
    }
}

/// All addresses of the proxy as clients can use them; `None` if the proxy is not running.
///
/// # Errors
/// If the daemon doesn't answer.
pub async fn proxy_addresses(env: &Env) -> Result<Option<Vec<String>>, Failure> {
    let docker = &env.docker;
    let text = env.client().call_optional("GET", "/proxyaddrs").await?;
    Ok(text.map(|text| text.lines().map(|line| reachable(line, docker)).collect()))
}

/// Replaces the wildcard address by `PROXY_HOST`, or else by the host at which clients reach
/// Docker.
fn reachable(address: &str, docker: &DockerEnv) -> String {
    address.replace("0.0.0.0", &docker.proxy_host())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_addresses_become_reachable_ones() {
        for (client, given, expected) in [
            (None, None, "tcp://127.0.0.1:12375"),
            (Some("unix:///x"), None, "tcp://127.0.0.1:12375"),
            (Some("tcp://192.0.2.1:2375"), None, "tcp://192.0.2.1:12375"),
            (Some("192.0.2.1:2375"), None, "tcp://192.0.2.1:12375"),
            (
                Some("tcp://192.0.2.1:2375"),
                Some("host"),
                "tcp://host:12375",
            ),
        ] {
            let docker = DockerEnv {
                client: client.map(str::to_owned),
                given_proxy_host: given.map(str::to_owned),
                ..DockerEnv::default()
            };

            assert_eq!(
                reachable("tcp://0.0.0.0:12375", &docker),
                expected,
                "{client:?} {given:?}"
            );
            assert_eq!(reachable("unix:///x", &docker), "unix:///x");
        }
    }
}
