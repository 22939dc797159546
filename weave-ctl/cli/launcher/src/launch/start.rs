//! Start of the daemon: checks, launch in the background or in the foreground, and the wait until
//! the daemon is ready.
//!
//! [`run`] is the common path of `launch`, `init`, `join` and a restart. It settles the options,
//! the key and the password, and then either becomes the daemon or spawns one and reports the
//! result.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use weave_api_types::fastdp::UNCHECKED;
use weave_client::advice::FIRST_STEP;
use weave_client::client::DaemonClient;
use weave_client::output::wording;
use weave_client::peers::warn_unresolved;
use weave_client::presence;
use weave_compat::data::HostHistory;
use weave_daemon::options::LaunchOptions;
use weave_daemon::{absent_addresses, absent_resolv_conf, data_loss, host_key, store};
use weave_firewall::blocking_chains;
use weave_membership::roster::Credentials;
use weave_netlink::Netlink;
use weave_process::lock::{DaemonLock, LockError};

use super::entry::ClusterEntryMode;
use super::flags::{Flags, LaunchArgs};
use super::options::{fatal, for_launch};
use super::password;
use super::plan::{self, ConfiguredLaunch, LaunchPlan};
use super::plugin;
use super::proxy;
use super::range::{self, HostStanding};
use super::saved;
use super::service;
use super::spawn::{self, StartingDaemon};
use super::summary;
use crate::stop::EndedBy;
use crate::supervision::systemd::SystemctlVerb;
use crate::supervision::{self, DETACHED, ONCE, RUNNING};
use crate::{Env, Failure, Outcome, block_on, need_root, note, out, stop};
use weave_api::launched::LaunchedOptions;

/// Interval between checks whether the daemon is ready.
const POLL: Duration = Duration::from_millis(50);
/// Timeout for a killed daemon to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a response at the control address, where another program may listen.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a progress message is printed to the terminal.
const MESSAGE_AFTER: Duration = Duration::from_secs(1);

/// Runs `weave launch`. `given_words` are the arguments, beginning with `launch`.
///
/// # Errors
/// If the options are invalid, a daemon already runs, or the new one doesn't start.
pub fn launch(args: LaunchArgs, env: &Env, given_words: &[String]) -> Outcome {
    let is_daemon = args.is_daemon(env);
    let launched = run(args, env, given_words, None, None);

    if launched.is_err() && !is_daemon {
        supervision::after_failed_launch(&env.paths);
    }
    if is_daemon
        && let Err(failure) = &launched
        && failure.code != RUNNING
        && env.paths.run_dir.exists()
    {
        weave_daemon::last_error::record(&env.paths.run_dir, &failure.text);
    }

    launched
}

/// Starts the daemon like `weave launch --resume`, but prints no summary.
pub(crate) fn resume_quietly(env: &Env, command_lock: File) -> Outcome {
    let mut args = LaunchArgs::new(Flags::default(), Some(false));
    args.mode.resume = true;
    args.is_quiet = true;
    run(args, env, &[], None, Some(command_lock))
        .inspect_err(|_| supervision::after_failed_launch(&env.paths))
}

/// Checks the options, and starts the daemon.
///
/// If `entry` is given, the host creates or joins a cluster once all checks have passed.
/// `command_lock` excludes other launches. It is taken here unless the caller already has it, and
/// is held until other commands can find the daemon.
pub(super) fn run(
    mut args: LaunchArgs,
    env: &Env,
    given_words: &[String],
    entry: Option<&ClusterEntryMode>,
    mut command_lock: Option<File>,
) -> Outcome {
    if args.has_token() {
        return Err(fatal("a token is not a peer: run 'weave join' with it."));
    }
    crate::backup::check_not_interrupted(&env.paths)?;

    // `DETACHED` is set in the daemon that `launch` spawns. That process always stays in the
    // foreground, so that no combination of flags makes it spawn another daemon.
    let detached_value = std::env::var(DETACHED).ok();
    let detached = detached_value.is_some();

    let mut configured = plan::configure(&mut args, env, entry)?;
    let replaces = args.replace;
    let foreground = args.is_daemon(env) || detached;
    let mut options = for_launch(&args, &configured.layers, env)?;
    options.file_error.clone_from(&configured.file_error);
    options.launch = detached_value.filter(|value| value != ONCE);
    options.managed = foreground && (!detached || options.launch.is_some());

    need_root()?;
    // Exclude concurrent launches, because a launch saves the password and starts a supervisor
    // before its daemon could notice another daemon. The daemon itself and the launch within a
    // restart must not wait for the lock, because the command that started them holds it.
    if command_lock.is_none() && !foreground && !replaces {
        command_lock = Some(crate::command_lock::acquire(env)?);
    }

    // The daemon inherits this limit. If it cannot be raised, fail before a restart stops the old
    // daemon.
    weave_daemon::raise_file_limit().map_err(fatal)?;
    if !options.managed {
        check_certificates(&options, replaces, &mut configured)?;
    }

    // Other users can see a password in the arguments or the environment, so the process replaces
    // itself by one that reads it from a pipe.
    if foreground && !detached && entry.is_none() && password::exposed(given_words) {
        let error = spawn::daemon_command(&options)?
            .args(password::without(given_words).iter().skip(1))
            .exec();
        bail!("cannot start the daemon: {error}");
    }

    let credentials = match host_key::load(&options.saved_password.directories) {
        Err(error) if options.host_key != Some(false) => return Err(fatal(format!("{error:#}"))),
        // The key is being given up.
        Err(_) => None,
        Ok(credentials) => credentials,
    };
    let standing = if replaces || credentials.is_some() {
        HostStanding::Member
    } else {
        HostStanding::of(&options.paths)
    };

    let is_keyed = entry.is_some() || credentials.is_some() || configured.layers.has_key;
    let has_key = decide_on_host_key(&mut options, &mut configured, is_keyed, standing)?;
    if !args.mode.no_password {
        keep_password(&mut options, has_key, credentials.as_ref())?;
    }

    if !detached {
        if configured.previous.is_none() {
            check_first_launch(&args, &options, &mut configured, env)?;
        }
        print_notes(&args, &options, &configured, env);
    }

    wait_for_previous_daemon(&options.paths.run_dir);
    if !foreground {
        return run_in_background(args, options, &configured, env, standing, entry);
    }

    if let Some(entry) = entry {
        block_on(range::check(&options, standing, Some(entry)))?;
        let peers = entry.enter(&options)?;
        options.peers.extend(peers);
    }
    run_in_foreground(options, &configured, env, command_lock)
}

/// Checks the TLS certificates of the Docker proxy and client. For `--resume`, a problem only adds
/// a note, unless the launch would replace a running daemon.
fn check_certificates(
    options: &LaunchOptions,
    replaces: bool,
    configured: &mut ConfiguredLaunch,
) -> Outcome {
    let Err(failure) = proxy::check_tls(&options.proxy, options.docker_api.as_ref()) else {
        return Ok(());
    };
    if !options.resume || replaces {
        return Err(failure);
    }

    configured
        .notes
        .push(format!("{}\nweave starts anyway.", failure.text));
    Ok(())
}

/// Decides whether the daemon uses a host key, and records that in the options and the
/// configuration. `is_keyed` says that the host has had a key, or is about to get one. Returns
/// whether the host counts as having a key.
fn decide_on_host_key(
    options: &mut LaunchOptions,
    configured: &mut ConfiguredLaunch,
    is_keyed: bool,
    standing: HostStanding,
) -> Result<bool, Failure> {
    // Only claim that the host never had a key if that is certain. A host with data but no saved
    // options may have lost its key together with the options.
    let history_is_known = configured.previous.is_some() || standing == HostStanding::Newcomer;
    if options.host_key == Some(true) && !is_keyed && history_is_known {
        let text = format!("host-key is set, but this host has no key yet. {FIRST_STEP}");
        return Err(Failure::new(service::NOT_CONFIGURED, text));
    }

    let has_key = is_keyed || options.host_key == Some(true);
    if has_key {
        options.host_key.get_or_insert(true);
        options.policy.allow_multicast = options.config.allow_mcast == Some(true);
    }
    configured.layers.has_key = options.host_key == Some(true);

    Ok(has_key)
}

/// Falls back to the saved password where necessary, and tells the user.
fn keep_password(
    options: &mut LaunchOptions,
    has_key: bool,
    credentials: Option<&Credentials>,
) -> Outcome {
    let message = if has_key {
        password::keep_beside_key(options, credentials)?
    } else {
        password::keep(options)?
    };

    if let Some(message) = message {
        note(message);
    }
    Ok(())
}

/// Prints the notes that reading the configuration has produced, and a warning if the password is
/// weak.
fn print_notes(
    args: &LaunchArgs,
    options: &LaunchOptions,
    configured: &ConfiguredLaunch,
    env: &Env,
) {
    let sources = [
        &args.flags.other.notes,
        &env.notes,
        &configured.notes,
        &options.proxy.notes,
    ];
    for line in sources.into_iter().flatten() {
        note(line);
    }

    if let Some(warning) = options.password.as_ref().and_then(password::weakness) {
        note(warning);
    }
}

/// Checks a launch that has found no saved configuration, which may have been lost.
fn check_first_launch(
    args: &LaunchArgs,
    options: &LaunchOptions,
    configured: &mut ConfiguredLaunch,
    env: &Env,
) -> Outcome {
    let data_dir = &options.paths.data_dir;
    weave_daemon::check_options(options).map_err(fatal)?;

    let is_protected = options.host_key == Some(true) || options.password.is_some();
    if options.config.token_file.is_some() && !is_protected && !args.mode.no_password {
        return Err(Failure::new(
            service::NOT_CONFIGURED,
            "token-file is set, but this host has not joined yet: run 'weave join'.",
        ));
    }

    if !options.resume {
        return Ok(());
    }

    // A user who migrates by hand may resume Weave Net's cluster, which saved no options and may
    // have no password.
    let may_be_open = args.mode.no_password
        || args.manager().is_some()
        || (!args.service
            && weave_compat::data::has_data(data_dir)
            && !data_dir.join(store::FILE_NAME).exists());
    if !is_protected && !may_be_open {
        return Err(service::not_configured());
    }

    if !args.is_daemon(env) && data_dir.join(store::FILE_NAME).exists() {
        configured.notes.push(configured.check_unrecorded_resume()?);
    }
    Ok(())
}

/// Starts the daemon as another process, and waits until it is ready.
fn run_in_background(
    args: LaunchArgs,
    mut options: LaunchOptions,
    configured: &ConfiguredLaunch,
    env: &Env,
    standing: HostStanding,
    entry: Option<&ClusterEntryMode>,
) -> Outcome {
    let replaces = args.replace;
    let once = options.config.no_restart;
    let client =
        DaemonClient::new(&options.config.http_addr, &options.paths.run_dir).without_waiting();

    block_on(check_host(&options, &client, replaces, standing, entry))?;
    warn_of_absent_resources(&options);

    let mut plan = LaunchPlan {
        layers: configured.layers.clone(),
        mode: args.mode,
    };
    if let Some(entry) = entry {
        plan.mode.peers = entry.enter(&options)?;
        options.peers.extend(plan.mode.peers.iter().cloned());
        // The token is now used up, so save the cluster's settings in case the start fails.
        configured.save(env);
    }

    let plan = format!(
        "--plan={}",
        serde_json::to_string(&plan).map_err(Failure::error)?
    );

    let restarts_service = replaces && !once && supervision::systemd::has_options();
    let verb = if restarts_service {
        SystemctlVerb::Restart
    } else {
        SystemctlVerb::Start
    };
    if replaces {
        stop_old_daemon(env, restarts_service)?;
    }

    saved::retry_file(&env.paths);
    let mut starting = spawn::start(&options, &plan, &env.paths, verb)?;
    let ready = block_on(wait_until_ready(&mut starting, &options, &client));
    if ready.as_ref().is_err_and(|failure| failure.code != RUNNING) {
        record_failed_start(configured, once, env);
    }

    match ready.as_ref().map_err(|failure| failure.code) {
        Ok(()) | Err(RUNNING) => {}
        Err(_) if !replaces => starting.give_up(&env.paths),
        // The host was already in a cluster, so keep retrying as after a crash. systemd does that
        // by itself. Otherwise start a supervisor and drop its handle, which lets it restart the
        // daemon.
        Err(_) if once || restarts_service => {}
        Err(_) => drop(spawn::start(&options, &plan, &env.paths, verb)),
    }
    if ready.is_err() && entry.is_some() {
        note("This host now has its key. Fix the cause below, and run the same command again.");
    }

    ready?;
    configured.save(env);
    let daemon = DaemonLock::holder(&options.paths.run_dir);
    let is_new_service = starting.is_service() && !replaces;
    drop(starting);

    block_on(async {
        if is_new_service {
            plugin::wait_for_docker_network(&options).await;
        }
        warn_of_missing_features(&options, &client).await;
        warn_blocking_chains(&options).await;

        if args.is_quiet {
            return Ok(());
        }
        print_result(&options, &client, entry, daemon).await
    })
}

/// Checks that the state of this host allows a daemon with these options to start.
async fn check_host(
    options: &LaunchOptions,
    client: &DaemonClient,
    replaces: bool,
    standing: HostStanding,
    entry: Option<&ClusterEntryMode>,
) -> Outcome {
    if !replaces {
        check_no_daemon(options, client).await?;
    }
    check_bridge(options).await?;
    warn_of_lost_data(options).await?;

    range::check(options, standing, entry).await
}

/// Warns about addresses and files that the options name, but that don't exist on this host.
fn warn_of_absent_resources(options: &LaunchOptions) {
    let absent = absent_addresses(options)
        .into_iter()
        .map(|absent| absent.to_string())
        .chain(absent_resolv_conf(options));

    for line in absent {
        note(&format!("WARNING: {line}"));
    }
}

/// Ends the daemon that a restart replaces, or prepares for systemd to end it.
fn stop_old_daemon(env: &Env, restarts_service: bool) -> Outcome {
    let ended_by = if restarts_service {
        EndedBy::Systemd
    } else {
        EndedBy::Signal
    };

    block_on(stop::before_restart(env, ended_by))?;
    Ok(())
}

/// Makes the next start fall back to the last valid configuration file, and says so if there will
/// be one.
fn record_failed_start(configured: &ConfiguredLaunch, once: bool, env: &Env) {
    configured.record_failure(env);

    if configured.replaced_file.is_some() && !once {
        let file = env.config_file.display();
        note(&format!(
            "The daemon did not start with {file}, and falls back to its last valid content."
        ));
    }
}

/// Prints a summary of the connections for a person, or the daemon's process ID for a script.
async fn print_result(
    options: &LaunchOptions,
    client: &DaemonClient,
    entry: Option<&ClusterEntryMode>,
    daemon: Option<i32>,
) -> Outcome {
    if !options.config.http_addr.is_empty() {
        if io::stdout().is_terminal() || entry.is_some() {
            let must_join = match entry {
                Some(ClusterEntryMode::Join(_)) => !options.peers.is_empty(),
                Some(ClusterEntryMode::Rejoin) => true,
                Some(ClusterEntryMode::Create) | None => false,
            };
            return summary::print(client, options, must_join).await;
        }
        warn_unresolved(client, &options.peers).await;
    }

    out(&format!("{}\n", daemon.unwrap_or_default()));
    Ok(())
}

/// Fails if a daemon runs, or is about to.
async fn check_no_daemon(options: &LaunchOptions, client: &DaemonClient) -> Outcome {
    if DaemonLock::holder(&options.paths.run_dir).is_some() {
        return Err(already_running());
    }
    if presence::is_restart_pending(&options.paths.run_dir) {
        let text = wording(
            "weave is created, paused, or restarting; you can stop it with 'weave stop'.",
            "weave has crashed and is about to start again. 'weave logs' shows why; 'weave stop' ends the attempts.",
        );
        return Err(Failure::error(text));
    }
    if !options.config.http_addr.is_empty() && daemon_responds(client).await {
        bail!("Weave Net is already running");
    }

    Ok(())
}

/// Waits until a daemon that has just been killed has exited.
fn wait_for_previous_daemon(run_dir: &Path) {
    let until = Instant::now() + KILL_TIMEOUT;
    while Instant::now() < until && DaemonLock::exiting_holder(run_dir).is_some() {
        std::thread::sleep(POLL);
    }
}

/// Returns whether a daemon responds at the control address. The wait is limited, because another
/// program may listen there and never respond.
pub(crate) async fn daemon_responds(client: &DaemonClient) -> bool {
    let response = tokio::time::timeout(TIMEOUT, client.request("GET", "/status", &[])).await;
    response.is_ok_and(|answer| answer.is_ok_and(|reply| reply.status / 100 == 2))
}

fn already_running() -> Failure {
    let text = wording(
        "weave is already running; you can stop it with 'weave stop'.",
        "weave is already running. 'weave connect' adds peers, and 'weave options set' changes options.",
    );
    Failure::new(RUNNING, text)
}

/// Runs the daemon in this process.
fn run_in_foreground(
    options: LaunchOptions,
    configured: &ConfiguredLaunch,
    env: &Env,
    command_lock: Option<File>,
) -> Outcome {
    let lock = DaemonLock::acquire(&options.paths.run_dir).map_err(|e| match e {
        LockError::Held(_) => already_running(),
        LockError::File { .. } => Failure::error(e),
    })?;

    if !configured.is_saved_elsewhere {
        // Validate before saving, because the next launch would otherwise inherit a rejected range.
        weave_daemon::check_options(&options).map_err(fatal)?;
        configured.save(env);
    }
    // A full disk must not prevent the start.
    if let Err(failure) = crate::options::record_running(&configured.layers, &options) {
        note(&format!("WARNING: {}", failure.text));
    }
    drop(command_lock);

    if std::env::var_os(DETACHED).is_some() {
        // Leave the working directory, so that the daemon doesn't keep its file system from being
        // unmounted. All paths are absolute by now.
        if let Err(error) = std::env::set_current_dir("/") {
            note(&format!(
                "WARNING: cannot leave the working directory: {error}"
            ));
        }
    }
    let result = weave_daemon::run(options);
    // The lock must last until the process ends, because a thread may still have the database or a
    // port open.
    std::mem::forget(lock);

    if result.is_err() {
        configured.record_failure(env);
    }
    result.map_err(|e| failure!("FATA: {e:#}"))
}

/// Warns if this host has run weave before but its data file is gone. This is checked before the
/// start, because the daemon stops reporting the loss as soon as a peer has sent it the address
/// ring.
async fn warn_of_lost_data(options: &LaunchOptions) -> Outcome {
    let store = options.paths.data_dir.join(store::FILE_NAME);
    if store.metadata().is_ok_and(|file| file.len() > 0)
        || weave_compat::data::has_data(&options.paths.data_dir)
    {
        return Ok(());
    }

    let history = data_loss::history(&options.paths, &Netlink::current().await?).await?;
    if matches!(history, HostHistory::HasRun) {
        note(&format!(
            "WARNING: this host has run weave before, but {} is missing or empty. It recovers what the other hosts know. \
             Run 'weave doctor' to see whether it needs help.",
            store.display()
        ));
    }
    Ok(())
}

/// Refuses a different bridge name while the bridge of the last launch still exists.
async fn check_bridge(options: &LaunchOptions) -> Outcome {
    let launched = LaunchedOptions::read(&options.paths.run_dir).map_err(|error| {
        failure!("{error}\nRemove that file, and launch with the same bridge as last time.")
    })?;
    let before = launched.map(|launched| launched.bridge);
    let Some(before) = before.filter(|before| *before != options.config.weave_bridge) else {
        return Ok(());
    };

    let old_bridge = Netlink::current().await?.find_link(&before).await?;
    if old_bridge.is_none() {
        return Ok(());
    }

    Err(failure!(
        "The containers of this host are attached to the bridge {before}, which the last launch used. Launch with --weave-bridge {before}, or run 'weave reset' first."
    ))
}

async fn wait_until_ready(
    starting: &mut StartingDaemon,
    options: &LaunchOptions,
    client: &DaemonClient,
) -> Outcome {
    let started = Instant::now();
    let mut printed = !io::stderr().is_terminal();

    loop {
        if let Some(result) = starting.try_result(options) {
            return result;
        }
        if is_ready(starting, options, client).await {
            return Ok(());
        }

        if !printed && started.elapsed() > MESSAGE_AFTER {
            printed = true;
            note("Waiting for the weave daemon to become ready...");
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Says what this host's kernel cannot do. Without BPF, traffic is slower or less protected than expected.
async fn warn_of_missing_features(options: &LaunchOptions, client: &DaemonClient) {
    if options.config.http_addr.is_empty() {
        return;
    }
    let Ok(report) = client.report().await else {
        return;
    };

    if let Some(what) = weave_doctor::missing_container_dns(&report, weave_os::kernel_version()) {
        note(&format!(
            "WARNING: {what}. Update the kernel, or see 'weave doctor'."
        ));
    }

    if let Some(fastdp) = report.fast_datapath.filter(|_| !options.config.no_fastdp)
        && !fastdp.program.loaded
    {
        let why = fastdp.program.version;
        note(&match fastdp.open_vswitch {
            Some(_) => format!("WARNING: the fast path uses Open vSwitch; {UNCHECKED} ({why})."),
            None => format!(
                "NOTE: no fast path on this host ({why}): traffic uses the slower userspace overlay, sleeve."
            ),
        });
    }
}

/// Warns about firewall tables of other programs that block containers. Weave does not change them.
async fn warn_blocking_chains(options: &LaunchOptions) {
    let found = async {
        let nl = Netlink::current().await?;
        let mut traffic = options.traffic();
        traffic.set_dns_bridges(&nl.links().await?, &options.config.docker_bridge);
        blocking_chains::find(&nl, &traffic).await
    };

    match found.await {
        Ok(chains) => {
            for chain in chains {
                note(&format!("WARNING: {chain}"));
            }
        }
        Err(error) => note(&format!("WARNING: the firewall was not checked: {error}")),
    }
}

async fn is_ready(
    starting: &StartingDaemon,
    options: &LaunchOptions,
    client: &DaemonClient,
) -> bool {
    // If the control API can't be reached, the lock is the only sign that the daemon is ready.
    starting.daemon(&options.paths.run_dir).is_some()
        && (has_no_api(options) || daemon_responds(client).await)
}

/// Returns whether the control API is turned off, or set to an address that this host doesn't have.
fn has_no_api(options: &LaunchOptions) -> bool {
    let mut absent = absent_addresses(options).into_iter();
    options.config.http_addr.is_empty() || absent.any(|absent| absent.flag == "--http-addr")
}
