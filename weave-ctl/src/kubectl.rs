//! `kubectl weave`: this program under the name `kubectl-weave`, on a workstation
//! (docs/reference/kubernetes.md).
//!
//! ```text
//! command ── kubectl port-forward ──▶ pod weave-reader-0: relay ──▶ reader socket of that node's daemon
//! ```
//!
//! The relay runs in its own pod, and not in the pods of the DaemonSet, because anyone who may
//! execute commands in those or forward their ports is effectively root on the node.

use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Stdio};

use clap::Parser as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use weave_api::http::READER_SOCKET;
use weave_api_types::v1;
use weave_launcher::kube::migrate::MigrateArgs;

use crate::{Command, Env, Failure, Outcome, dispatch, note, output, parse};

/// Port of the relay on the loopback of its pod.
const PORT: u16 = 6784;
/// Maximum number of connections that are relayed at once.
const MAX_CONNECTIONS: usize = 64;
/// Commands of the plugin that read the cluster.
const COMMANDS: [&str; 7] = ["ls", "flows", "ping", "doctor", "map", "top", "policy"];
const USAGE: &str = "\
Usage: kubectl weave [--context=NAME] [--kubeconfig=FILE] COMMAND

  ls       list the pods of all nodes
  flows    show allowed and denied traffic
  ping     test a connection, and explain faults
  doctor   diagnose all nodes
  map      show the cluster in the browser
  top      show the traffic live
  policy   list, show, check or suggest network policies
  migrate  replace Weave Net

'kubectl weave COMMAND --help' says more.";

/// Returns whether this program was started as a plugin of kubectl.
pub(crate) fn is_plugin() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    Path::new(&program).ends_with("kubectl-weave")
}

/// Runs a command against the cluster that kubectl is set up for.
pub(crate) fn run(args: &[String]) -> Outcome {
    output::mark_own_command();
    let PluginArgs { options, words } = split(args);
    if words.first().is_some_and(|name| name == "migrate") {
        return migrate(&words, options);
    }

    let command = parse_query(&words)?;
    let forward = KubectlPortForward::start(&options)?;

    // Ignore the process's environment variables, which are meant for a daemon on the workstation
    // itself.
    let env =
        Env::from_lookup(|name| (name == "WEAVE_HTTP_ADDR").then(|| forward.address.to_string()));
    dispatch(command, &env, args).map_err(|mut failure| {
        failure.text = advice(&failure.text);
        failure
    })
}

/// Runs `kubectl weave migrate`. It works through kubectl alone, because the cluster doesn't run
/// weave yet.
fn migrate(words: &[String], kubectl_options: Vec<String>) -> Outcome {
    let args = MigrateArgs::try_parse_from(words).unwrap_or_else(|error| error.exit());
    weave_launcher::kube::migrate::run(&args, kubectl_options)
}

/// If this program runs as kubectl's plugin, rewrites the `weave` commands in a piece of advice to
/// their `kubectl weave` form. Otherwise returns the text unchanged.
pub(crate) fn advice(text: &str) -> String {
    if is_plugin() {
        through_kubectl(text)
    } else {
        text.to_owned()
    }
}

fn through_kubectl(text: &str) -> String {
    let mut text = text.replace("'weave hosts'", "'kubectl get nodes'");
    for name in COMMANDS {
        text = text.replace(&format!("'weave {name}"), &format!("'kubectl weave {name}"));
    }
    text
}

/// Command line of the plugin, split into its two parts.
struct PluginArgs {
    /// Options to pass on to kubectl.
    options: Vec<String>,
    /// Words of the weave command.
    words: Vec<String>,
}

fn split(args: &[String]) -> PluginArgs {
    const OPTIONS: [&str; 2] = ["--context", "--kubeconfig"];

    let mut options = Vec::new();
    let mut words = Vec::new();
    let mut args = args.iter().cloned();

    while let Some(arg) = args.next() {
        match arg.split_once('=') {
            Some((name, _)) if OPTIONS.contains(&name) => options.push(arg),
            None if OPTIONS.contains(&arg.as_str()) => {
                options.push(format!("{arg}={}", args.next().unwrap_or_default()))
            }
            _ => words.push(arg),
        }
    }

    PluginArgs { options, words }
}

/// Parses a command that reads the cluster through the relay.
fn parse_query(words: &[String]) -> Result<Command, Failure> {
    match words.first().map(String::as_str) {
        Some(name) if COMMANDS.contains(&name) => {}
        Some("help" | "--help" | "-h") => {
            crate::out(&format!("{USAGE}\n"));
            return Err(Failure::silent(0));
        }
        _ => return Err(Failure::error(USAGE)),
    }

    let mut command = match parse(words) {
        Err(_) if words.iter().any(|word| is_namespace_option(word)) => bail!(
            "'kubectl weave' covers all namespaces. To choose one, make it part of the name, as in 'kubectl weave ls shop' or \
             'kubectl weave ping shop/client web:80'."
        ),
        parsed => parsed?,
    };

    match &mut command {
        Command::Doctor(args) if args.fix => {
            bail!(
                "'kubectl weave' repairs nothing: run 'weave doctor --fix' in weave's pod on the node."
            )
        }
        Command::Doctor(args) => args.all = true,
        Command::Policy(args) if !args.reads_cluster() => {
            bail!(
                "'kubectl weave policy' has list, show, check and suggest. Change policies with 'kubectl apply'."
            )
        }
        _ => {}
    }

    Ok(command)
}

fn is_namespace_option(word: &str) -> bool {
    matches!(
        word.split('=').next(),
        Some("-n" | "--namespace" | "-A" | "--all-namespaces")
    )
}

/// `kubectl port-forward` to the relay. It ends with this process.
struct KubectlPortForward {
    _kubectl: KilledOnDrop,
    address: SocketAddr,
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        #[expect(clippy::let_underscore_must_use, reason = "it may have exited already")]
        let _ = self.0.kill();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "its exit status does not matter"
        )]
        let _ = self.0.wait();
    }
}

impl KubectlPortForward {
    fn start(options: &[String]) -> Result<Self, Failure> {
        let mut command = std::process::Command::new("kubectl");
        command.args(options);
        command.args([
            "--namespace=kube-system",
            "port-forward",
            "--address=127.0.0.1",
            "pod/weave-reader-0",
        ]);
        command.arg(format!(":{PORT}")).stdout(Stdio::piped());

        // SAFETY: one system call, which is safe between fork and exec.
        unsafe {
            command.pre_exec(
                || match libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                },
            );
        }

        let spawned = command
            .spawn()
            .map_err(|error| failure!("cannot run kubectl: {error}"))?;
        let mut kubectl = KilledOnDrop(spawned);

        let address = kubectl.0.stdout.take().and_then(|output| {
            let mut lines = BufReader::new(output).lines().map_while(Result::ok);
            let address = lines.find_map(|line| forwarded_from(&line));
            // Keep draining the output. kubectl prints a line for each connection, and would block
            // on a full pipe.
            std::thread::spawn(move || lines.for_each(drop));
            address
        });
        let address = address.ok_or_else(|| {
            failure!("Cannot reach the pod kube-system/weave-reader-0. Apply weave-kubernetes-reader.yaml (Helm: --set reader=true), and bind the role 'weave-reader' to your account.")
        })?;

        Ok(Self {
            _kubectl: kubectl,
            address,
        })
    }
}

/// Parses kubectl's `Forwarding from 127.0.0.1:41234 -> 6784`.
fn forwarded_from(line: &str) -> Option<SocketAddr> {
    line.strip_prefix("Forwarding from ")?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

/// Passes connections on to the reader socket, until SIGTERM.
pub(crate) async fn relay(env: &Env) -> Outcome {
    let mut terminated = signal(SignalKind::terminate()).map_err(Failure::error)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT))
        .await
        .map_err(|error| failure!("cannot listen on port {PORT}: {error}"))?;
    let mut connections = JoinSet::new();

    loop {
        let (mut client, _) = tokio::select! {
            _ = terminated.recv() => return Ok(()),
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted.map_err(Failure::error)?,
        };

        let socket = env.paths.run_dir.join(READER_SOCKET);
        connections.spawn(async move {
            match UnixStream::connect(&socket).await {
                Ok(mut daemon) => {
                    drop(tokio::io::copy_bidirectional(&mut client, &mut daemon).await)
                }
                Err(error) => {
                    note(&format!("cannot connect to {}: {error}", socket.display()));
                    let _gone = refuse(client).await;
                }
            }
        });
    }
}

/// Answers a request with an error that says that the node's daemon is down. Without an answer, the
/// command would look for the cause on the workstation.
async fn refuse(mut client: TcpStream) -> io::Result<()> {
    const TEXT: &str = "weave is not running on the node of the pod weave-reader-0. See 'kubectl -n kube-system get pods -o wide'.";

    client.read_u8().await?;

    let body = serde_json::to_string(&v1::ErrorCode::NotReady.error(TEXT))?;
    let response = format!(
        "HTTP/1.1 502 Bad Gateway\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    client.write_all(response.as_bytes()).await?;
    client.shutdown().await?;

    // Drain the request, because closing a socket with unread data makes the kernel reset the
    // connection.
    tokio::io::copy(&mut client, &mut tokio::io::sink())
        .await
        .map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<(Vec<String>, Command), Failure> {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let PluginArgs { options, words } = split(&args);

        parse_query(&words).map(|command| (options, command))
    }

    #[test]
    fn only_commands_that_read_the_cluster_run() {
        let (options, command) = parse_line("--context lab doctor --kubeconfig=a").unwrap();
        assert_eq!(options, ["--context=lab", "--kubeconfig=a"]);
        assert!(matches!(command, Command::Doctor(args) if args.all));

        assert!(parse_line("policy check a b:80").is_ok());
        for line in ["reset", "doctor --fix", "policy delete a"] {
            assert!(parse_line(line).is_err(), "{line}");
        }

        for line in ["ls -A", "ping -n shop a b:80"] {
            assert!(
                parse_line(line).is_err_and(|failure| failure.text.contains("all namespaces")),
                "{line}"
            );
        }
    }

    #[test]
    fn advice_names_commands_that_work_on_a_workstation() {
        assert_eq!(
            through_kubectl("see 'weave ls' and 'weave hosts', then 'kubectl weave flows'"),
            "see 'kubectl weave ls' and 'kubectl get nodes', then 'kubectl weave flows'"
        );
    }
}
