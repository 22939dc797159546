//! The command `weave-ctl`, also called `weave` (cli.md), and the daemon that `weave-ctl launch` starts.
//! This file parses the command line and dispatches it; each group of commands has its own module.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code, unused_imports))]

mod address;
mod attach;
mod bridges;
pub mod client;
mod cni;
mod container;
mod dns_add;
mod dns_lookup;
mod doctor;
mod env;
mod expose;
mod failure;
mod for_weave_net;
mod generated;
mod hosts;
mod inspect;
#[cfg(feature = "kubernetes")]
mod kube;
pub mod launch;
mod logs;
mod names;
mod options;
mod owner;
mod password;
mod plugin_v2;
mod policy;
mod proxy_env;
mod ps;
mod query;
mod relocate;
mod remote_docker;
mod reset;
mod restart;
mod run;
mod service;
mod stop;
mod targets;
mod terminal;
#[cfg(test)]
mod tests;
mod usage;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};
pub use env::Env;
pub use failure::{Failure, Outcome};
use weave_docker::service::standby;
pub(crate) use weave_types::paths::Paths;

/// Commands that Weave Net 2.0 removed.
const REMOVED: [&str; 7] = [
    "start",
    "launch-plugin",
    "stop-plugin",
    "launch-proxy",
    "stop-proxy",
    "launch-router",
    "stop-router",
];

/// Name of `cni install` in Weave Net.
const SETUP_CNI: &str = "setup-cni";

#[derive(Debug, clap::Parser)]
#[command(
    name = "weave",
    about = "A container network without a central store",
    version,
    disable_version_flag = true,
    disable_help_subcommand = true,
    max_term_width = 100
)]
enum Command {
    Attach(attach::AttachArgs),
    AttachBridge(bridges::AttachBridgeArgs),
    BridgeIp(bridges::BridgeIpArgs),
    BridgeType(bridges::BridgeTypeArgs),
    Cni(cni::CniArgs),
    Completion(generated::CompletionArgs),
    Config(proxy_env::ConfigArgs),
    Connect(targets::ConnectArgs),
    Detach(attach::DetachArgs),
    DnsAdd(dns_add::DnsAddArgs),
    DnsArgs(dns_lookup::DnsArgsArgs),
    DnsLookup(dns_lookup::DnsLookupArgs),
    DnsRemove(dns_add::DnsRemoveArgs),
    DockerBridgeIp(bridges::DockerBridgeIpArgs),
    Doctor(doctor::DoctorArgs),
    Env(proxy_env::EnvArgs),
    Expose(expose::ExposeArgs),
    Flows(inspect::FlowsArgs),
    Forget(targets::ForgetArgs),
    Hide(expose::HideArgs),
    Hosts(hosts::HostsArgs),
    Init(launch::InitArgs),
    Invite(hosts::InviteArgs),
    Join(launch::JoinArgs),
    #[cfg(feature = "kubernetes")]
    Kube(kube::KubeArgs),
    Launch(Box<launch::LaunchArgs>),
    Lock(hosts::LockArgs),
    Logs(logs::LogsArgs),
    Ls(inspect::LsArgs),
    Man(generated::ManArgs),
    Map(inspect::MapArgs),
    Move(relocate::MoveArgs),
    Options(options::OptionsArgs),
    Password(password::PasswordArgs),
    Ping(inspect::PingArgs),
    Policy(policy::PolicyArgs),
    Prime(targets::PrimeArgs),
    Ps(ps::PsArgs),
    Recover(hosts::RecoverArgs),
    Report(query::ReportArgs),
    Reset(reset::ResetArgs),
    Restart(restart::RestartArgs),
    Revoke(hosts::RevokeArgs),
    Rmpeer(targets::RmpeerArgs),
    Run(run::RunArgs),
    Service(service::ServiceArgs),
    Setup(bridges::SetupArgs),
    Status(query::StatusArgs),
    Stop(stop::StopArgs),
    Top(inspect::TopArgs),
    Version(query::VersionArgs),
}

impl Command {
    /// Returns whether the command may run although Docker's client is set up for another machine: it does not depend
    /// on this host's state, or it can only be meant for this host.
    fn skips_remote_docker_check(&self, env: &Env) -> bool {
        match self {
            Self::Launch(args) => args.is_daemon(env),
            Self::Cni(_) | Self::Completion(_) | Self::Man(_) | Self::Setup(_) | Self::Version(_) => true,
            #[cfg(feature = "kubernetes")]
            Self::Kube(_) => true,
            Self::Env(args) => args.restore,
            _ => false,
        }
    }
}

/// Ignored arguments of a command that takes none: scripts pass arguments of `docker run` to some commands, and
/// Weave Net ignores them.
#[derive(Debug, clap::Args)]
pub(crate) struct Ignored {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Settings that every command needs.
pub(crate) struct Context {
    pub env: Env,
    /// Whether `--local` was given: the command runs even if Docker's client is set up for another machine, and
    /// `version` omits its first line.
    pub local: bool,
}

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_name_services();
    let args: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|a| a.to_string_lossy().into_owned())
        .collect();
    match run(&args, Env::from_process()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.code)
        }
    }
}

/// Limits a static glibc to the name services that it contains. It would otherwise load the modules that
/// /etc/nsswitch.conf names, and crash in those that were built for another version of glibc.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
fn use_built_in_name_services() {
    unsafe extern "C" {
        /// Declared in glibc's nss.h.
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }
    for (database, services) in [
        (c"hosts", c"files dns"),
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
    ] {
        // SAFETY: both strings are constants with a final NUL, and no other thread exists yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

fn run(args: &[String], env: Env) -> Outcome {
    let (local, args) = match args {
        [first, rest @ ..] if first == "--local" => (true, rest),
        args => (false, args),
    };
    let mut context = Context { env, local };
    let name = args.first().map(String::as_str);
    let is_running = || weave_daemon::lock::Lock::holder(&context.env.paths.run_dir).is_some();
    if !matches!(name, Some("launch" | "join")) && (name != Some("init") || is_running()) {
        context.env.follow_daemon();
    }
    match name {
        None => return Err(Failure::usage("")),
        Some("help") if args.len() > 1 => {
            return parse(&[&args[1..], &["--help".to_owned()]].concat()).map(drop);
        }
        Some("help" | "--help" | "-h") => return Err(Failure::new(0, usage::text())),
        Some("--version") => return query::version(&query::VersionArgs::default(), &context),
        Some(standby::COMMAND) => {
            return standby::run(args, restart::systemd::socket_is_active)
                .map_err(|e| Failure::new(1, e.to_string()));
        }
        Some(restart::supervisor::COMMAND) => return restart::supervisor::run(args, &context.env.paths),
        Some(plugin_v2::COMMAND) => return plugin_v2::launch(),
        Some(name) if REMOVED.contains(&name) => return Err(removed(name)),
        Some(_) => {}
    }
    let args: &[String] = match args {
        [first, rest @ ..] if first == SETUP_CNI => {
            &[&["cni".to_owned(), "install".to_owned()], rest].concat()
        }
        args => args,
    };
    let command = parse(args)?;
    if !command.skips_remote_docker_check(&context.env) {
        remote_docker::check(&context, name.unwrap_or_default())?;
    }
    dispatch(command, &context, args)
}

fn removed(name: &str) -> Failure {
    let text = format!(
        "The 'weave {name}' command has been removed as of Weave Net version 2.0\n\
         Please see release notes for further information"
    );
    let instead = if name.starts_with("stop") {
        "stop"
    } else {
        "launch"
    };
    Failure::new(
        1,
        terminal::wording(
            text,
            format!("There is no 'weave {name}'. Did you mean 'weave {instead}'?"),
        ),
    )
}

fn parse(args: &[String]) -> Result<Command, Failure> {
    let name = args.first().map_or("", String::as_str);
    let args = if name == "launch" {
        launch::normalised(args)
    } else {
        args.to_vec()
    };
    let mut command = Command::command().mut_subcommand("launch", launch::with_other_flags);
    if command.find_subcommand(name).is_none() {
        let hint = suggestion(command.try_get_matches_from_mut(["weave", name]).err().as_ref());
        return Err(Failure::usage(&format!("Unknown weave command '{name}'\n{hint}")));
    }
    let parsed = command
        .try_get_matches_from_mut(std::iter::once("weave".to_owned()).chain(args))
        .and_then(|matches| {
            let mut parsed = Command::from_arg_matches(&matches)?;
            if let (Command::Launch(launch), Some(matches), Some(definition)) = (
                &mut parsed,
                matches.subcommand_matches("launch"),
                command.find_subcommand("launch"),
            ) {
                launch.other = launch::find(matches);
                launch.given = launch::saved::given(definition, matches);
            }
            Ok(parsed)
        });
    parsed.map_err(|e| match e.kind() {
        clap::error::ErrorKind::DisplayHelp => {
            let _ = e.print();
            Failure::silent(0)
        }
        _ if name == "launch" => launch::flag_error(&e),
        _ => {
            // The parser's own usage text is cut off; `Failure::usage` appends this program's.
            let rendered = e.render().to_string();
            let reason: Vec<&str> = rendered
                .lines()
                .take_while(|l| !l.is_empty())
                .map(str::trim)
                .collect();
            let reason = reason.join(" ");
            let (reason, hint) = (reason.trim_start_matches("error: "), suggestion(Some(&e)));
            Failure::usage(&format!("{reason}\n{hint}\n"))
        }
    })
}

/// Line that suggests the most similar name, or nothing if none is similar.
fn suggestion(error: Option<&clap::Error>) -> String {
    use clap::error::{ContextKind, ContextValue};
    let kinds = [
        ContextKind::SuggestedSubcommand,
        ContextKind::SuggestedArg,
        ContextKind::SuggestedValue,
    ];
    let similar = kinds.into_iter().find_map(|kind| match error?.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        ContextValue::Strings(texts) => texts.last().cloned(),
        _ => None,
    });
    similar.map_or(String::new(), |similar| format!("Did you mean '{similar}'?\n"))
}

fn dispatch(command: Command, context: &Context, args: &[String]) -> Outcome {
    match command {
        Command::Launch(options) => launch::launch(*options, context, args, None),
        Command::Init(args) => launch::init(args, context),
        Command::Join(args) => launch::join(args, context),
        Command::Invite(args) => block_on(hosts::invite(args, context)),
        Command::Hosts(args) => block_on(hosts::hosts(args, context)),
        Command::Revoke(args) => block_on(hosts::revoke(args, context)),
        Command::Lock(args) => block_on(hosts::lock(args, context)),
        Command::Recover(args) => block_on(hosts::recover(args, context)),
        Command::Version(args) => query::version(&args, context),
        Command::Cni(args) => cni::cni(&args),
        #[cfg(feature = "kubernetes")]
        Command::Kube(args) => kube::kube(args, context),
        Command::Completion(args) => generated::completion(&args),
        Command::Man(args) => generated::man(&args),
        Command::Logs(args) => logs::logs(&args, context),
        Command::Options(args) => options::options(args, context),
        Command::Restart(args) => restart::restart(&args, context),
        Command::Stop(args) => block_on(stop::stop(&args, context)),
        Command::Reset(options) => block_on(reset::reset(&options, context)),
        Command::Status(options) => block_on(query::status(&options, context)),
        Command::Report(options) => block_on(query::report(&options, context)),
        Command::Env(args) => block_on(proxy_env::env(args, context)),
        Command::Config(_) => block_on(proxy_env::config(context)),
        Command::Connect(options) => block_on(targets::connect(options, context)),
        Command::Forget(options) => block_on(targets::forget(options, context)),
        Command::Password(args) => block_on(password::password(args, context)),
        Command::Policy(args) => block_on(policy::policy(args, context)),
        Command::Prime(_) => block_on(targets::prime(context)),
        Command::Rmpeer(options) => block_on(targets::rmpeer(options, context)),
        Command::Attach(options) => block_on(attach::attach(options, context)),
        Command::Detach(options) => block_on(attach::detach(options, context)),
        Command::DnsAdd(options) => block_on(dns_add::dns_add(options, context)),
        Command::DnsRemove(options) => block_on(dns_add::dns_remove(options, context)),
        Command::DnsLookup(options) => block_on(dns_lookup::dns_lookup(options, context)),
        Command::DnsArgs(_) => block_on(dns_lookup::dns_args(context)),
        Command::Expose(options) => block_on(expose::expose(options, context)),
        Command::Hide(options) => block_on(expose::hide(options, context)),
        Command::Service(args) => block_on(service::service(args, context)),
        Command::Move(args) => block_on(relocate::relocate(args, context)),
        Command::Run(options) => run::run(&options, context),
        Command::Ps(options) => block_on(ps::ps(options, context)),
        Command::Setup(_) => bridges::setup(),
        Command::DockerBridgeIp(_) => block_on(bridges::bridge_ip(Some(&context.env.docker_bridge), context)),
        Command::BridgeIp(args) => block_on(bridges::bridge_ip(args.bridge.as_deref(), context)),
        Command::BridgeType(_) => block_on(bridges::bridge_type(context)),
        Command::AttachBridge(args) => block_on(bridges::attach_bridge(args, context)),
        Command::Ls(args) => block_on(inspect::ls(args, context)),
        Command::Ping(args) => block_on(inspect::ping(args, context)),
        Command::Flows(args) => block_on(inspect::flows(args, context)),
        Command::Top(args) => block_on(inspect::top(args, context)),
        Command::Map(args) => block_on(inspect::map(args, context)),
        Command::Doctor(options) => block_on(doctor::doctor(&options, context)),
    }
}

/// Runs an asynchronous command to completion.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::new(1, format!("cannot start the runtime: {e}")))?
        .block_on(future)
}

/// Prints on standard output. A closed pipe is ignored.
pub(crate) fn out(text: &str) {
    let _ = try_out(text);
}

/// Prints on standard output. Returns the error of a closed pipe, for commands that would never end otherwise.
fn try_out(text: &str) -> std::io::Result<()> {
    #[cfg(test)]
    tests::PRINTED.with_borrow_mut(|printed| printed.push_str(text));
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush())
}

/// Prints a line on standard error.
pub(crate) fn note(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Fails unless the user is root.
pub(crate) fn need_root() -> Outcome {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::new(
        1,
        terminal::wording(
            "weave must be run as 'root' when run locally",
            "This command needs root: run it with sudo.",
        ),
    ))
}
