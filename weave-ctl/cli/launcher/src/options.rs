//! Checks and changes this host's configuration (cli.md 4.15).
//!
//! This is the logic behind `weave options`. [`set`] and [`unset`] restart the daemon with the new
//! values, and roll back if the host then loses a peer, Docker's proxy or its plugin.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_api_types::Report;
use weave_client::within;
use weave_config::{Layer, OptionEntry, OptionOrigin};
use weave_daemon::host_key;
use weave_daemon::options::LaunchOptions;
use weave_docker::EngineUrl;
use weave_docker::options::ActivationMode;
use weave_process::lock::DaemonLock;
use weave_types::file_names;

use super::launch::layers::ConfigLayers;
use super::launch::{Flags, saved};
use super::restart::RunningDaemon;
use super::{Env, Failure, Outcome, Paths, block_on, launch, need_root, note};
use crate::config_file;

/// Time within which everything must work again after a change.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks during that time.
const RECOVERY_POLL: Duration = Duration::from_millis(200);
/// Time limit for one report of the daemon.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// File in the run directory with the options of the latest daemon.
const RUNNING_OPTIONS: &str = "weave-running-options.json";

/// Returns the options that the daemon uses, including computed defaults. Without a daemon, returns
/// those of the last start, or those that a first start would use.
///
/// # Errors
/// If the user is not root, or the configuration can't be read.
pub fn effective(env: &Env) -> Result<Layer, Failure> {
    need_root()?;

    let run_dir = &env.paths.run_dir;
    if DaemonLock::holder(run_dir).is_some()
        && let Some(mut running) =
            weave_os::file::read_json_if_present(&run_dir.join(RUNNING_OPTIONS))
                .map_err(Failure::error)?
    {
        if let Some(report) = report(env) {
            add_reported(&mut running, &report);
        }
        add_saved(&mut running, &env.paths);
        return Ok(running);
    }

    let layers = match saved::read(&env.paths)? {
        Some(layers) => layers,
        None => ConfigLayers::current(env)?,
    };
    let mut effective = layers.effective()?;

    // An invalid configuration has no computed values, but the user must still be able to see it.
    if let Ok(options) = launch::checked(&layers, env) {
        add_computed_defaults(&mut effective, &layers, &options);
        add_saved(&mut effective, &env.paths);
    }

    Ok(effective)
}

/// Records the options of the daemon that this process becomes. Some depend on its environment, so
/// another shell could not work them out again.
pub(crate) fn record_running(layers: &ConfigLayers, options: &LaunchOptions) -> Outcome {
    let mut effective = layers.effective()?;
    add_computed_defaults(&mut effective, layers, options);

    let file = options.paths.run_dir.join(RUNNING_OPTIONS);
    let content = serde_json::to_vec(&effective).map_err(Failure::error)?;
    weave_os::file::replace_private(&file, &content)
        .map_err(|error| failure!("cannot write {}: {error}", file.display()))
}

/// Gives a value to an option that nobody has set.
fn fill(effective: &mut Layer, key: &str, value: Value, origin: OptionOrigin) {
    if effective
        .entries
        .get(key)
        .is_none_or(|entry| entry.origin == OptionOrigin::Default)
    {
        effective
            .entries
            .insert(key.to_owned(), OptionEntry { value, origin });
    }
}

fn path_value(path: Option<&Path>) -> Value {
    json!(path.map(Path::to_string_lossy))
}

/// Adds the defaults that depend on the host or on other options.
fn add_computed_defaults(effective: &mut Layer, layers: &ConfigLayers, options: &LaunchOptions) {
    let plugin = options.plugin.as_ref();
    let tls = options.proxy.tls.as_ref();
    let subnet = options
        .ipam
        .as_ref()
        .map(|ipam| ipam.default_subnet.to_string());
    let proxy_addresses: Vec<_> = options.proxy.places.iter().map(|(text, _)| text).collect();

    for (key, value) in [
        ("allow-mcast", json!(options.policy.allow_multicast)),
        (
            "data-dir",
            path_value(Some(options.paths.data_dir.as_path())),
        ),
        (
            "docker-api",
            json!(options.docker_api.as_ref().map_or("", EngineUrl::as_str)),
        ),
        ("ipalloc-default-subnet", json!(subnet)),
        ("nickname", json!(options.nickname)),
        ("plugin", json!(plugin.is_some())),
        (
            "plugin-mesh-socket",
            path_value(plugin.and_then(|plugin| plugin.mesh_socket.as_deref())),
        ),
        (
            "plugin-socket",
            path_value(plugin.and_then(|plugin| plugin.socket.as_deref())),
        ),
        ("proxy", json!(options.proxy.run != ActivationMode::Off)),
        ("proxy-listen", json!(proxy_addresses)),
        ("tls", json!(tls.is_some())),
        ("tlscacert", path_value(tls.map(|tls| tls.ca.as_path()))),
        ("tlscert", path_value(tls.map(|tls| tls.cert.as_path()))),
        ("tlskey", path_value(tls.map(|tls| tls.key.as_path()))),
        ("tlsverify", json!(tls.is_some_and(|tls| tls.verify))),
    ] {
        fill(effective, key, value, OptionOrigin::Default);
    }

    // The layers store `ipv6` as the prefix `ipalloc-range6`, so derive its value and origin from
    // that.
    let prefix = effective.entries.get("ipalloc-range6");
    let origin = prefix.map_or(OptionOrigin::Default, |entry| entry.origin.clone());
    fill(effective, "ipv6", json!(options.ipv6().is_some()), origin);

    if layers.admits_strangers {
        fill(effective, "no-password", json!(true), OptionOrigin::Saved);
    }
}

/// Adds the values that the daemon has chosen since its start.
fn add_reported(effective: &mut Layer, report: &Report) {
    let dns = report.dns.as_ref().map(|dns| &dns.address);
    let proxy = report.proxy.as_ref();

    for (key, value) in [
        ("dns-listen-address", json!(dns)),
        ("name", json!(report.router.name)),
        ("plugin", json!(report.plugin.is_some())),
        ("proxy", json!(proxy.is_some())),
    ] {
        fill(effective, key, value, OptionOrigin::Default);
    }

    // A host with a key has the name in its admission, whatever the option says.
    let nickname = json!(report.router.nick_name);
    if effective.value("nickname") != Some(&nickname) {
        effective.entries.remove("nickname");
        fill(effective, "nickname", nickname, OptionOrigin::Saved);
    }
}

/// Adds the key and the password that this host uses although no option names them.
fn add_saved(effective: &mut Layer, paths: &Paths) {
    let data_dir = effective.value("data-dir").and_then(Value::as_str);
    let directories = &saved::directories(paths, data_dir.map(Path::new));
    if let Ok(Some(credentials)) = host_key::load(directories) {
        fill(effective, "host-key", json!(true), OptionOrigin::Saved);
        if credentials.is_locked() {
            return;
        }
    }

    let mut copies = directories
        .iter()
        .map(|directory| directory.join(file_names::PASSWORD));
    if let Some(copy) = copies.find(|copy| copy.exists()) {
        fill(
            effective,
            "password-file",
            json!(copy.to_string_lossy()),
            OptionOrigin::Saved,
        );
    }
}

/// Returns the daemon's report; `None` if the daemon does not answer.
fn report(env: &Env) -> Option<Report> {
    let client = env.client().without_waiting();
    block_on(within(REPORT_TIMEOUT, client.report())).ok()
}

/// Tells the user which parts of the configuration are not in effect.
///
/// # Errors
/// If the daemon couldn't restart with the file as it is now.
pub fn report_unapplied(env: &Env) -> Outcome {
    match saved::read(&env.paths)? {
        Some(running) => report_pending(&launch::with_current_file(&running, env)?, &running)?,
        None => note(&format!(
            "No options are saved on this host. {}",
            weave_client::advice::how_to_start()
        )),
    }
    Ok(())
}

/// Overrides options, and restarts the daemon. Returns the values that have changed.
///
/// # Errors
/// If the change is invalid. If it breaks anything, the daemon gets its previous options back.
pub fn set(flags: Flags, env: &Env) -> Result<Layer, Failure> {
    change(env, |layers| add_overrides(layers, flags))
}

/// Removes overrides, and restarts the daemon. Returns the values that have changed.
///
/// # Errors
/// If the change is invalid. If it breaks anything, the daemon gets its previous options back.
pub fn unset(names: &[String], env: &Env) -> Result<Layer, Failure> {
    change(env, |layers| {
        for name in names {
            remove_override(layers, name)?;
        }
        Ok(())
    })
}

/// Tells the user which settings in the file are not in effect.
fn report_pending(wanted: &ConfigLayers, running: &ConfigLayers) -> Outcome {
    for line in wanted.overridden() {
        note(&line);
    }

    let changes = wanted.changes_since(running)?.describe();
    if !changes.is_empty() {
        note(&format!(
            "NOTE: the file differs from what weave was started with. 'weave restart' applies {changes}"
        ));
    }
    Ok(())
}

/// Validates a configuration file, by default this host's.
///
/// # Errors
/// The first problem, with its line.
pub fn check(path: Option<&Path>, env: &Env) -> Outcome {
    if path.is_none() {
        config_file::load(&env.config_file)?;
    }
    let path = path.unwrap_or(&env.config_file);

    // Only root can read the saved options. For other users, the file is checked on its own.
    let running = match saved::read(&env.paths) {
        Err(_) if need_root().is_err() => None,
        saved => saved?,
    };
    let wanted = ConfigLayers {
        file: config_file::read(path)?,
        ..running.clone().unwrap_or_default()
    };
    let options = launch::checked(&wanted, env)?;

    // Only check the TLS files as root, because other users can't read the private keys.
    if need_root().is_ok() {
        launch::check_tls(&options.proxy, options.docker_api.as_ref())?;
    }

    // Also validate the lines that are currently overridden, as they take effect after `options
    // unset`.
    let mut unshadowed = wanted.clone();
    unshadowed
        .managed
        .entries
        .retain(|key, _| wanted.file.value(key).is_none());
    unshadowed
        .given
        .entries
        .retain(|key, _| wanted.file.value(key).is_none());
    launch::checked(&unshadowed, env)?;

    if let Some(running) = &running {
        wanted.check_change(running)?;
        report_pending(&wanted, running)?;
    }

    Ok(())
}

/// Returns the configuration of the next start. If the file is invalid, returns that of the last
/// start, or the defaults.
///
/// # Errors
/// If the saved values are invalid too.
pub fn best_known(env: &Env) -> Result<weave_config::Config, Failure> {
    if let Ok(config) = ConfigLayers::current(env).and_then(|layers| layers.config()) {
        return Ok(config);
    }

    saved::read(&env.paths)
        .ok()
        .flatten()
        .unwrap_or_default()
        .config()
}

/// Edits the configuration, and restarts the daemon with it. Rolls back if that breaks anything.
fn change(env: &Env, edit: impl FnOnce(&mut ConfigLayers) -> Outcome) -> Result<Layer, Failure> {
    let paths = &env.paths;
    let lock = crate::command_lock::of_running_host(env)?;
    let old = saved::read(paths)?.ok_or_else(|| {
        failure!(
            "no options are saved on this host. {}",
            weave_client::advice::how_to_start()
        )
    })?;

    let mut new = launch::with_current_file(&old, env)?;
    let pending = new.changes_since(&old)?.describe();
    if !pending.is_empty() {
        // A rollback restores only the saved options, so it would not undo changes to the file.
        bail!(
            "{} has changes that are not applied yet ({pending}): run 'weave restart' first",
            env.config_file.display()
        );
    }

    edit(&mut new)?;
    new.check_change(&old)?;
    let checked = launch::checked(&new, env)?;
    launch::check_tls(&checked.proxy, checked.docker_api.as_ref())?;

    let running = RunningDaemon::find(env)?;
    if matches!(running, RunningDaemon::Service)
        && !launch::service::uses_saved_options(&paths.run_dir)
    {
        bail!(
            "the options of this host are in /etc/default/weave: edit that file, and run 'weave restart'"
        );
    }

    new.warn_of_ignored_variables(env)?;
    let needed = working(env, &checked).unwrap_or_else(|| {
    note("WARNING: the daemon does not answer, so weave cannot check that the change keeps its connections.");
    BTreeSet::new()
});
    if let Err(failure) =
        apply(&new, &running, env, &lock).and_then(|()| wait_until_working(&needed, env, &checked))
    {
        failure.print();
        note("Going back to the previous options...");
        apply(&old, &running, env, &lock)?;
        bail!("weave runs with its previous options.");
    }

    new.changes_since(&old)
}

/// Saves a configuration, and restarts the daemon with it.
fn apply(
    layers: &ConfigLayers,
    running: &RunningDaemon,
    env: &Env,
    lock: &std::fs::File,
) -> Outcome {
    saved::write(&env.paths, layers)?;
    running.replace(env, lock)
}

/// Returns what a change must not break: the hosts that this one reaches, and Docker's proxy and
/// plugin unless `options` turn them off. `None` if the daemon does not answer.
fn working(env: &Env, options: &LaunchOptions) -> Option<BTreeSet<String>> {
    // Look up the control address again, because the change may have moved it.
    let mut env = env.clone();
    env.follow_daemon();
    let report = report(&env)?;

    // A revoked host stays connected for a moment, to learn why.
    let is_revoked = |name: &str| {
        report.cluster.as_ref().is_some_and(|cluster| {
            let mut hosts = cluster.hosts.iter();
            cluster.locked && !hosts.any(|host| host.name == name && !host.role.is_excluded())
        })
    };

    // Use routes as the measure, because a peer only has one while traffic can reach it.
    let mut working: BTreeSet<_> = report
        .router
        .unicast_routes
        .iter()
        .filter(|route| route.dest != report.router.name && !is_revoked(&route.dest))
        .map(|route| format!("the peer {}", route.dest))
        .collect();

    if report.proxy.is_some() && options.proxy.run != ActivationMode::Off {
        working.insert("the Docker API proxy".to_owned());
    }
    if report.plugin.is_some() && options.plugin.is_some() {
        working.insert("the Docker plugin".to_owned());
    }

    Some(working)
}

/// Waits until all that is `needed` is [`working`] again.
fn wait_until_working(needed: &BTreeSet<String>, env: &Env, options: &LaunchOptions) -> Outcome {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let lost = match working(env, options) {
            Some(working) => needed.difference(&working).cloned().collect(),
            None => vec!["the daemon's API".to_owned()],
        };
        if lost.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!(
                "With these options, this host loses {}. If you intend that, run 'weave stop', and \
                 'weave launch --resume' with the options.",
                lost.join(", ")
            );
        }
        std::thread::sleep(RECOVERY_POLL);
    }
}

fn add_overrides(layers: &mut ConfigLayers, flags: Flags) -> Outcome {
    for line in &flags.other.notes {
        note(line);
    }
    if let Some(why) = flags.other.refused {
        bail!("{why}");
    }

    for (key, entry) in flags.layer.entries {
        check_changeable(&key)?;
        layers.given.entries.insert(key, entry);
    }
    Ok(())
}

fn remove_override(layers: &mut ConfigLayers, name: &str) -> Outcome {
    if name.trim_start_matches('-') == "no-password" && std::mem::take(&mut layers.admits_strangers)
    {
        return Ok(());
    }

    let name = if name == "H" { "proxy-listen" } else { name };
    let key = match weave_config::key_of(name).map_err(Failure::error)? {
        "ipv6" => "ipalloc-range6",
        key => key,
    };
    check_changeable(key)?;

    if layers.given.entries.remove(key).is_some() {
        return Ok(());
    }
    if let Some(entry) = layers.file.entries.get(key) {
        bail!(
            "{name} is set in {}: remove it there, and run 'weave restart'",
            entry.origin
        );
    }
    if layers.cluster.entries.remove(key).is_none() {
        bail!("{name} is not set; 'weave options' lists the options that are");
    }

    Ok(())
}

fn check_changeable(key: &str) -> Outcome {
    let advice = match key {
        "password-file" => {
            "use 'weave password change', or 'weave stop' and 'weave launch --resume'"
        }
        "host-key" => "use 'weave stop' and 'weave launch --resume'",
        "token-file" => "give it to 'weave join'",
        _ => return Ok(()),
    };
    Err(failure!("--{key} cannot be changed here: {advice}"))
}
