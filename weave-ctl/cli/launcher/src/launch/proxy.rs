//! Options of the Docker API proxy, and how it attaches containers (cli.md 4.3, step 9; cli.md 5).
//!
//! `checked` turns the configuration into `ProxyOptions`. The proxy listens on TCP only where an
//! option says so, and then copies the TLS settings of the local Docker daemon.

use std::io;
use std::path::{Path, PathBuf};

use regex::Regex;
use weave_client::env::DockerEnv;
use weave_config::{Config, ProxyTls, boolean};
use weave_daemon::options::{ActivationMode, ProxyOptions};
use weave_docker::proxy::ListenAddress;
use weave_docker_client::tls::{self, TlsOptions};
use weave_docker_client::{EngineAddress, EngineUrl};
use weave_os::file::IfFound as _;
use weave_types::paths::absolute;

use super::options::{InvalidLaunchConfig, fatal, invalid};
use crate::{Env, Failure};

/// Name of the proxy's socket in the run directory.
const SOCKET: &str = "weave.sock";
/// Default configuration file of a Docker daemon.
const CONFIGURATION: &str = "/etc/docker/daemon.json";

/// Checks the flags. `docker_api` is `None` without Docker; `daemons` returns the command lines of
/// the local Docker daemons.
pub(super) fn checked(
    args: &Config,
    docker_api: Option<&EngineUrl>,
    env: &DockerEnv,
    run_dir: &Path,
    daemons: impl FnOnce() -> io::Result<Vec<Vec<String>>>,
) -> Result<ProxyOptions, InvalidLaunchConfig> {
    let run = match (args.proxy, docker_api) {
        (Some(false), _) | (None, None) => ActivationMode::Off,
        (Some(true), None) => {
            return Err(invalid(
                &["proxy", "docker-api"],
                "Could not start proxy: there is no Docker, as --docker-api is empty",
            ));
        }
        (Some(true), _) => ActivationMode::Asked,
        (None, _) if args.proxy_listen.is_empty() => ActivationMode::IfPossible,
        (None, _) => ActivationMode::Asked,
    };

    let texts = args.proxy_listen.iter().cloned();
    let mut places: Vec<_> = texts.map(parse_listen_address).collect::<Result<_, _>>()?;
    if places
        .iter()
        .all(|(_, place)| matches!(place, ListenAddress::Tcp(_)))
    {
        let socket = format!("unix://{}", run_dir.join(SOCKET).display());
        places.push(parse_listen_address(socket)?);
    }

    let hostname_match = args.hostname_match.clone();
    if let Err(error) = Regex::new(&hostname_match) {
        return Err(invalid(
            &["hostname-match"],
            format!("Could not start proxy: Incorrect hostname match '{hostname_match}': {error}"),
        ));
    }

    // Treat an inherited socket as TCP, because the service manager may pass either kind.
    let has_tcp = places
        .iter()
        .any(|(_, place)| matches!(place, ListenAddress::Tcp(_) | ListenAddress::Inherited(_)));
    let (tls, mut notes) = if run != ActivationMode::Off && has_tcp {
        tls(&args.proxy_tls, env, daemons).map_err(|error| invalid(&["no-detect-tls"], format!(
"Could not start proxy: cannot tell whether Docker requires TLS: {error}. Supply TLS options, or --no-detect-tls")))?
    } else {
        (tls_from_flags(&args.proxy_tls, env), Vec::new())
    };

    if run != ActivationMode::Off && !tls.as_ref().is_some_and(|tls| tls.verify) {
        let open = places
            .iter()
            .filter(|(_, place)| matches!(place, ListenAddress::Tcp(_)));
        notes.extend(open.map(|(text, _)| format!(
            "WARNING: every user and program that reaches {text} has root access to this host. Use --tlsverify, or only the Unix socket."
        )));
    }

    Ok(ProxyOptions {
        run,
        places,
        tls,
        hostname_label: args.hostname_from_label.clone(),
        hostname_match,
        hostname_replacement: args.hostname_replacement.clone(),
        rewrite_inspect: args.rewrite_inspect,
        default_ipalloc: !args.no_default_ipalloc,
        rewrite_hosts: !args.no_rewrite_hosts,
        multicast_route: !args.no_multicast_route,
        dns: !args.without_dns,
        notes,
    })
}

/// Parses a value of `-H`, and returns it together with its text.
fn parse_listen_address(text: String) -> Result<(String, ListenAddress), InvalidLaunchConfig> {
    match text.parse() {
        Ok(place) => Ok((text, place)),
        Err(error @ weave_docker::proxy::InvalidListenAddress::Relative) => {
            Err(invalid(&["proxy-listen"], error).without_prefix())
        }
        Err(error) => Err(invalid(&["proxy-listen"], error)),
    }
}

/// Checks the certificates for the proxy's clients and for Docker before anything is changed.
pub(crate) fn check_tls(
    options: &ProxyOptions,
    docker_api: Option<&EngineUrl>,
) -> Result<(), Failure> {
    if options.run != ActivationMode::Off
        && let Some(tls) = &options.tls
    {
        tls::acceptor(tls).map_err(|error| {
            fatal(format!(
                "{error}\nGive the proxy's certificate with --tlscert, its key with --tlskey and, for --tlsverify, \
                 the clients' CA certificate with --tlscacert; or give --tls=false."
            ))
        })?;
    }

    let Some(docker_api) = docker_api else {
        return Ok(());
    };
    let Some(EngineAddress::Tcp(address)) = EngineAddress::parse(docker_api.as_str()) else {
        return Ok(());
    };
    tls::check_client(&address).map_err(|error| {
        fatal(format!(
            "Unable to start docker client: {error}\nSet DOCKER_CERT_PATH to the directory with ca.pem, cert.pem and \
             key.pem for {address}, or unset DOCKER_TLS_VERIFY."
        ))
    })
}

/// Returns Docker's address from `DOCKER_HOST`, or `None` for the default address. After `eval
/// "$(weave env)"` the variable points at the proxy itself, so its previous value is returned
/// instead.
pub(super) fn docker_address(args: &Config, env: &Env) -> Option<String> {
    let host = env.docker_host.clone()?;
    if is_proxy_address(args, &host, &env.paths.run_dir) {
        env.docker
            .original
            .clone()
            .filter(|before| !before.is_empty())
    } else {
        Some(host)
    }
}

/// Returns whether an address belongs to the proxy.
fn is_proxy_address(args: &Config, host: &str, run_dir: &Path) -> bool {
    let given: Vec<ListenAddress> = args
        .proxy_listen
        .iter()
        .filter_map(|text| text.parse().ok())
        .collect();

    match host.parse() {
        Ok(ListenAddress::Unix(path)) => {
            let has_socket_name = path.file_name().is_some_and(|name| name == SOCKET);
            let in_run_dir = path
                .parent()
                .is_some_and(|directory| real_path(directory) == real_path(run_dir));
            (has_socket_name && in_run_dir) || given.contains(&ListenAddress::Unix(path))
        }
        Ok(ListenAddress::Tcp(address)) => given.iter().any(
            |place| matches!(place, ListenAddress::Tcp(ours) if port_of(ours) == port_of(&address)),
        ),
        _ => false,
    }
}

fn port_of(address: &str) -> Option<&str> {
    address.rsplit_once(':').map(|(_, port)| port)
}

/// Resolves symbolic links. A path that can't be resolved is returned as it is.
fn real_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns the absolute path of the given file, or else of `name` in Docker's certificate
/// directory.
fn tls_file(given: Option<&Path>, name: &str, env: &DockerEnv) -> PathBuf {
    match given {
        Some(path) => absolute(path),
        None => absolute(&env.cert_dir.join(name)),
    }
}

/// TLS settings from the flags.
fn tls_from_flags(args: &ProxyTls, env: &DockerEnv) -> Option<TlsOptions> {
    let verify = args.tlsverify.unwrap_or(false);

    (verify || args.tls.unwrap_or(false)).then(|| TlsOptions {
        verify,
        ca: tls_file(args.tlscacert.as_deref(), tls::CA, env),
        cert: tls_file(args.tlscert.as_deref(), tls::CERT, env),
        key: tls_file(args.tlskey.as_deref(), tls::KEY, env),
    })
}

/// Returns the TLS settings from the flags, and any warnings. Without TLS flags, the settings of
/// the local Docker daemon are copied, so that the proxy does not give unprotected access to a
/// protected Docker.
fn tls(
    args: &ProxyTls,
    env: &DockerEnv,
    daemons: impl FnOnce() -> io::Result<Vec<Vec<String>>>,
) -> io::Result<(Option<TlsOptions>, Vec<String>)> {
    let files = [&args.tlscacert, &args.tlscert, &args.tlskey];
    let has_files = files.iter().any(|file| file.is_some());
    let has_tls_flag = args.tls.is_some() || args.tlsverify.is_some();
    if has_tls_flag || has_files || args.no_detect_tls {
        let note = "WARNING: certificates were given, but neither --tls nor --tlsverify: the proxy does not use TLS, and every client that reaches it has root access to this host.";
        let notes = (has_files && !has_tls_flag).then(|| note.to_owned());
        return Ok((tls_from_flags(args, env), notes.into_iter().collect()));
    }

    Ok(match daemons()?.into_iter().next() {
        Some(words) => (tls_from_flags(&docker_tls_flags(&words), env), Vec::new()),
        None => {
            let note = "Warning: unable to detect proxy TLS configuration. To enable TLS, launch the proxy with \
                        'weave launch' and supply TLS options. To suppress this warning, supply the '--no-detect-tls' \
                        option.";
            (None, vec![note.to_owned()])
        }
    })
}

/// TLS flags of a Docker daemon.
fn docker_tls_flags(words: &[String]) -> ProxyTls {
    let mut args = ProxyTls::default();
    let mut words = words.iter().map(String::as_str);

    while let Some(word) = words.next() {
        let (name, value) = word.split_once('=').unzip();
        let flag = Some(value.is_none_or(|value| boolean(value).unwrap_or(false)));
        let mut file = || value.or_else(|| words.next()).map(PathBuf::from);
        match name.unwrap_or(word).trim_start_matches('-') {
            "tls" => args.tls = flag,
            "tlsverify" => args.tlsverify = flag,
            "tlscacert" => args.tlscacert = file(),
            "tlscert" => args.tlscert = file(),
            "tlskey" => args.tlskey = file(),
            _ => {}
        }
    }

    args
}

/// Command lines of all local Docker daemons, with the TLS options of their configuration files.
pub(super) fn docker_daemons() -> io::Result<Vec<Vec<String>>> {
    let mut daemons = Vec::new();
    // A process may end at any time.
    for process in procfs::process::all_processes()
        .map_err(io::Error::other)?
        .flatten()
    {
        if let Ok(mut words) = process.cmdline()
            && is_docker_daemon(&words)
        {
            // Other users cannot read the file, but cannot start a proxy either.
            if crate::need_root().is_ok() {
                let root = format!("/proc/{}/root", process.pid);
                words.extend(tls_options_from_config(&words, Path::new(&root))?);
            }
            daemons.push(words);
        }
    }
    Ok(daemons)
}

fn is_docker_daemon(words: &[String]) -> bool {
    match words.first().and_then(|program| program.rsplit('/').next()) {
        Some("dockerd") => true,
        Some("docker") => words.iter().any(|word| word == "daemon" || word == "-d"),
        _ => false,
    }
}

/// Returns the TLS settings in a Docker daemon's configuration file, formatted as command-line
/// options. `root` is the root of that daemon's file system. They cannot conflict with the real
/// command line, because Docker refuses an option that is set in both places.
fn tls_options_from_config(words: &[String], root: &Path) -> io::Result<Vec<String>> {
    let mut after = words
        .iter()
        .skip_while(|word| *word != "--config-file")
        .skip(1);
    let given = words
        .iter()
        .find_map(|word| word.strip_prefix("--config-file="));
    let path = given.or(after.next().map(String::as_str));
    let path = root.join(path.unwrap_or(CONFIGURATION).trim_start_matches('/'));
    let content = std::fs::read(&path)
        .if_found()
        .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;

    // Docker accepts an empty file.
    let file: serde_json::Value = match content.unwrap_or_default().trim_ascii() {
        [] => serde_json::Value::Null,
        json => serde_json::from_slice(json)
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?,
    };

    let options = ["tls", "tlsverify", "tlscacert", "tlscert", "tlskey"]
        .into_iter()
        .filter_map(|name| match file.get(name)? {
            serde_json::Value::String(value) => Some(format!("--{name}={value}")),
            serde_json::Value::Bool(value) => Some(format!("--{name}={value}")),
            _ => None,
        });
    Ok(options.collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Config,
    }

    fn env(client: Option<&str>) -> DockerEnv {
        DockerEnv {
            client: client.map(str::to_owned),
            cert_dir: "/certs".into(),
            ..DockerEnv::default()
        }
    }

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn options(
        line: &str,
        api: &str,
        client: Option<&str>,
        daemon: Option<&str>,
    ) -> Result<ProxyOptions, Failure> {
        let line =
            Line::try_parse_from(words(&format!("weave {line}"))).unwrap_or_else(|e| panic!("{e}"));

        checked(
            &line.args,
            EngineUrl::new(api).as_ref(),
            &env(client),
            Path::new("/run/weave"),
            || Ok(daemon.map(words).into_iter().collect()),
        )
        .map_err(|invalid| invalid.explain(&weave_config::Layer::default()))
    }

    #[test]
    fn the_proxy_runs_if_wanted_or_possible() {
        for (line, api, run) in [
            ("", "unix:///x", ActivationMode::IfPossible),
            ("", "", ActivationMode::Off),
            ("--proxy=false -H /x", "unix:///x", ActivationMode::Off),
            ("--proxy", "unix:///x", ActivationMode::Asked),
            ("--proxy=true", "unix:///x", ActivationMode::Asked),
            ("-H /x", "unix:///x", ActivationMode::Asked),
            ("-H=/x", "", ActivationMode::Off),
        ] {
            assert_eq!(
                options(line, api, None, None).unwrap().run,
                run,
                "{line} {api}"
            );
        }

        let error = options("--proxy", "", None, None).unwrap_err();
        assert!(
            error.text.starts_with("FATA: Could not start proxy: "),
            "{error:?}"
        );
    }

    /// Returns Docker's address for these flags, `DOCKER_HOST` and `ORIG_DOCKER_HOST`.
    fn docker(flags: &str, host: &str, before: Option<&str>) -> Option<String> {
        let line = Line::try_parse_from(words(&format!("weave {flags}")))
            .unwrap_or_else(|e| panic!("{e}"));
        let env = Env::from_lookup(|name| match name {
            "DOCKER_HOST" => Some(host.to_owned()),
            "ORIG_DOCKER_HOST" => before.map(str::to_owned),
            "WEAVE_RUN_DIR" => Some("/none/run".to_owned()),
            _ => None,
        });

        docker_address(&line.args, &env)
    }

    #[test]
    fn docker_host_of_weave_env_is_replaced() {
        for (flags, host, before, expected) in [
            (
                "",
                "unix:///none/run/weave.sock",
                Some("tcp://a:2375"),
                Some("tcp://a:2375"),
            ),
            ("", "unix:///none/run/weave.sock", Some(""), None),
            ("", "unix:///none/run/weave.sock", None, None),
            ("-H /l.sock", "unix:///l.sock", None, None),
            (
                "",
                "unix:///none/docker.sock",
                Some("x"),
                Some("unix:///none/docker.sock"),
            ),
            ("", "tcp://a:2375", Some("x"), Some("tcp://a:2375")),
            ("-H :99", "tcp://a:99", Some("unix:///d"), Some("unix:///d")),
            ("-H :99", "tcp://a:12375", None, Some("tcp://a:12375")),
            ("", "", None, None),
        ] {
            let found = docker(flags, host, before);

            assert_eq!(found.as_deref(), expected, "{flags} {host} {before:?}");
        }
    }

    /// Returns the proxy's listen addresses as text.
    fn texts(line: &str, client: Option<&str>) -> Vec<String> {
        let options = options(line, "x", client, None).unwrap();

        options.places.into_iter().map(|(text, _)| text).collect()
    }

    #[test]
    fn default_addresses_of_the_proxy() {
        for docker in [
            None,
            Some("unix:///y"),
            Some("tcp://1.2.3.4:2375"),
            Some("tcp://0.0.0.0:2375"),
            Some("localhost:2375"),
        ] {
            assert_eq!(texts("", docker), ["unix:///run/weave/weave.sock"]);
        }

        assert_eq!(
            texts("-H tcp://:1 -H /x", Some("tcp://1.2.3.4:2375")),
            ["tcp://:1", "/x"]
        );
        assert_eq!(
            texts("-H tcp://:1", None),
            ["tcp://:1", "unix:///run/weave/weave.sock"]
        );

        for (line, text) in [
            (
                "-H foo://bar",
                "FATA: Invalid protocol format: \"foo://bar\"",
            ),
            (
                "-H unix://x",
                "When launching the proxy, unix sockets must be specified as an absolute path.",
            ),
        ] {
            assert_eq!(
                options(line, "x", None, None).unwrap_err(),
                Failure::error(text)
            );
        }

        let error = options("--hostname-match (", "x", None, None)
            .unwrap_err()
            .text;
        assert!(
            error.starts_with("FATA: Could not start proxy: Incorrect hostname match '(': "),
            "{error}"
        );
    }

    fn write(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    #[test]
    fn tls_options_in_dockers_configuration_file() {
        let root = tempfile::tempdir().unwrap();
        let found = |line: &str| {
            tls_options_from_config(&crate::launch::tests::words(line), root.path()).unwrap()
        };
        assert_eq!(found("dockerd"), [""; 0]);

        write(
            root.path(),
            "etc/docker/daemon.json",
            r#"{"tlsverify": true, "tlscert": "/c", "debug": true, "hosts": ["tcp://:2376"]}"#,
        );
        write(root.path(), "other.json", r#"{"tls": false}"#);
        assert_eq!(found("dockerd -D"), ["--tlsverify=true", "--tlscert=/c"]);

        for line in [
            "dockerd --config-file=/other.json",
            "dockerd --config-file /other.json",
        ] {
            assert_eq!(found(line), ["--tls=false"]);
        }
    }

    #[test]
    fn an_unreadable_configuration_of_docker_may_require_tls() {
        let root = tempfile::tempdir().unwrap();
        let found = || tls_options_from_config(&["dockerd".to_owned()], root.path());

        write(root.path(), "etc/docker/daemon.json", "\n");
        assert_eq!(found().unwrap(), [""; 0]);

        write(
            root.path(),
            "etc/docker/daemon.json",
            r#"{"tlsverify": true,"#,
        );
        assert!(found().is_err());
    }

    fn tls(verify: bool, names: [&str; 3]) -> Option<TlsOptions> {
        let [ca, cert, key] = names.map(PathBuf::from);

        Some(TlsOptions {
            verify,
            ca,
            cert,
            key,
        })
    }

    #[test]
    fn tls_options_of_the_flags_or_of_docker() {
        let usual = ["/certs/ca.pem", "/certs/cert.pem", "/certs/key.pem"];

        for (line, daemon, expected, notes) in [
            ("-H :1 --tls", None, tls(false, usual), 0),
            (
                "-H :1 --tlsverify --tlskey /k",
                None,
                tls(true, [usual[0], usual[1], "/k"]),
                0,
            ),
            ("-H :1 --tls=false", Some("dockerd --tls"), None, 0),
            (
                "-H :1 --tlscert /c --tlskey /k",
                Some("dockerd --tls"),
                None,
                1,
            ),
            (
                "-H :1",
                Some("dockerd --tlsverify --tlscacert=/a --tlscert /b --tlskey=/c -H x"),
                tls(true, ["/a", "/b", "/c"]),
                0,
            ),
            ("-H :1", Some("dockerd --tls=true"), tls(false, usual), 0),
            ("-H :1", Some("dockerd -H unix:///x"), None, 0),
            ("-H :1 --no-detect-tls", Some("dockerd --tls"), None, 0),
            ("-H :1 --no-detect-tls", None, None, 0),
            ("-H :1", None, None, 1),
            // Unix sockets need no TLS, so there is no warning about it.
            ("-H /x", None, None, 0),
            ("", None, None, 0),
        ] {
            let options = options(line, "x", None, daemon).unwrap();

            let is_open = line.contains("-H :") && !expected.as_ref().is_some_and(|tls| tls.verify);
            assert_eq!(
                (options.tls, options.notes.len()),
                (expected, notes + usize::from(is_open)),
                "{line} {daemon:?}"
            );
        }
    }
}
