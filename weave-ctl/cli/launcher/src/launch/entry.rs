//! `weave init` and `weave join` (cli.md 4.18): a launch that first gives this host a key.
//!
//! `init` creates a cluster with this host as its admin, and `join` redeems a token at the host
//! that issued it. Both can be repeated safely: if the daemon already runs, they only check that it
//! is in the right cluster with the requested options. The exception is `init` in a cluster with a
//! password, which moves it to host keys.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use weave_api_types::hosts;
use weave_api_types::v1::cluster::InitCluster;
use weave_client::output::progress;
use weave_config::{Layer, OptionOrigin};
use weave_daemon::host_key;
use weave_daemon::options::LaunchOptions;
use weave_membership::roster::token::{DamagedToken, JoinToken, TOKEN_PREFIX};
use weave_membership::roster::{Applicant, Credentials, HostRole, Roster, SecretKey};
use weave_process::lock::DaemonLock;

use super::issuer::{check_rights, redeem};
use super::layers::ConfigLayers;
use super::{Flags, LaunchArgs, saved};
use crate::supervision::RUNNING;
use crate::trust::{read_secret, recovery_text, secret_of};
use crate::{Env, Failure, Outcome, block_on, need_root, note, out};

/// Time that a daemon which has just started gets to obtain its lease, and the interval at which
/// that is checked.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
const LEASE_POLL: Duration = Duration::from_millis(200);

/// Words that may precede the token in an invitation.
const COMMAND_WORDS: [&str; 3] = ["sudo", "weave", "join"];

/// Options of the launch that `init` and `join` end with.
#[derive(Debug, clap::Args)]
pub struct StartArgs {
    #[arg(long)]
    foreground: Option<bool>,
    #[command(flatten)]
    flags: Flags,
}

/// Way in which a host gets its key.
pub(crate) enum ClusterEntryMode {
    Create,
    Join(JoinToken),
    /// The host has joined before, and no longer has the token.
    Rejoin,
}

impl StartArgs {
    /// Returns the configuration that this command asks for.
    fn layers(&self, env: &Env) -> Result<ConfigLayers, Failure> {
        let flags = &self.flags.layer;
        let mut layers = ConfigLayers::current(env)?;

        if flags.describe().contains(TOKEN_PREFIX) {
            bail!("The option before the token needs a value.");
        }
        if flags.value("password-file").is_some() || flags.value("host-key").is_some() {
            bail!(
                "--password-file and --host-key are for 'weave launch'. To move a cluster with a password to host keys, run 'weave init' while it runs."
            );
        }
        if let Some(entry) = layers
            .file
            .entries
            .get("host-key")
            .filter(|entry| entry.value == false)
        {
            bail!(
                "{}: this command gives the host a key: remove host-key from the file.",
                entry.origin
            );
        }

        layers.given.entries.extend(flags.entries.clone());
        Ok(layers)
    }

    fn launch(self, env: &Env, entry: &ClusterEntryMode, lock: File) -> Outcome {
        let mut args = LaunchArgs::new(self.flags, self.foreground);
        // Without a token, the saved peers are the only way to find the cluster, so resume them.
        args.mode.resume = matches!(entry, ClusterEntryMode::Rejoin);
        super::start::run(args, env, &[], Some(entry), Some(lock))
    }
}

/// Fails unless the daemon runs with the configuration that is `wanted`.
fn check_unchanged(wanted: &ConfigLayers, env: &Env) -> Outcome {
    let running = saved::read(&env.paths)?.unwrap_or_default();
    let mut changes = wanted.changes_since(&running)?;
    // Ignore WEAVE_HTTP_ADDR: while a daemon runs, it only tells commands how to reach that daemon.
    changes.entries.retain(|key, entry| {
        key != "http-addr" || !matches!(entry.origin, OptionOrigin::Variable { .. })
    });
    let changes = changes.describe();
    if changes.is_empty() {
        return Ok(());
    }

    wanted.check_change(&running)?;
    let text = format!(
        "weave is already running, but not with {changes}. Nothing was changed. 'weave restart' applies the configuration file, and 'weave options set' applies flags."
    );
    Err(Failure::new(RUNNING, text))
}

/// Returns the cluster of the running daemon; `None` if that has no host keys.
fn running_cluster(env: &Env) -> Result<Option<hosts::Cluster>, Failure> {
    // Look up the daemon's address again, as the daemon may have started after this command did.
    let mut env = env.clone();
    env.follow_daemon();
    let cluster = block_on(env.client().report())?.cluster;
    match cluster
        .as_ref()
        .and_then(|cluster| cluster.exclusion.as_ref())
    {
        Some(why) => Err(failure!("ERROR: {why}")),
        None => Ok(cluster),
    }
}

/// Creates a cluster, or moves a running one from its password to host keys.
///
/// # Errors
/// If the options are invalid or differ from the running daemon's, the host belongs to another
/// cluster, or the start fails.
pub fn init(start: StartArgs, env: &Env) -> Outcome {
    need_root()?;
    let lock = crate::command_lock::acquire(env)?;
    let layers = start.layers(env)?;

    if DaemonLock::holder(&env.paths.run_dir).is_none() {
        return start.launch(env, &ClusterEntryMode::Create, lock);
    }

    check_unchanged(&layers, env)?;
    if let Some(cluster) = running_cluster(env)?
        && cluster
            .hosts
            .iter()
            .any(|host| host.key == cluster.key && host.role == hosts::Role::Admin)
    {
        out("This host is already an admin of a cluster. Nothing was changed.\n");
        return Ok(());
    }

    let recovery = SecretKey::generate();
    let request = InitCluster {
        recovery_key: secret_of(&recovery),
    };
    block_on(env.client().send(&request))?;

    print_recovery_key(&recovery);
    out(
        "The cluster moves to host keys, with this host as its admin. The other hosts enrol automatically.\n\
         Next: 'weave hosts' shows who is left; then 'weave lock' disables the password.\n",
    );
    Ok(())
}

/// Joins a cluster. `words` are the arguments that are not options.
///
/// # Errors
/// As [`init`], or if the token is missing, damaged or refused.
pub fn join(start: StartArgs, words: &[String], env: &Env) -> Outcome {
    need_root()?;
    let layers = start.layers(env)?;
    let entry = match token_argument(words)? {
        Some(token) => ClusterEntryMode::Join(token),
        None => read_token(&layers, env)?,
    };

    // Take the lock only after reading the token, so that a prompt does not block other commands.
    let lock = crate::command_lock::acquire(env)?;
    // Reload the configuration, because another `join` may have saved the cluster's settings
    // meanwhile.
    let layers = start.layers(env)?;
    if DaemonLock::holder(&env.paths.run_dir).is_none() {
        return start.launch(env, &entry, lock);
    }

    let cluster = running_cluster(env)?;
    if let ClusterEntryMode::Join(token) = &entry
        && cluster
            .as_ref()
            .is_none_or(|cluster| cluster.fingerprint != token.cluster.to_string())
    {
        let text = "weave is already running, in another cluster. 'weave status' shows it; to leave it, run 'weave reset', or 'weave stop' if it has no host keys.";
        return Err(Failure::new(RUNNING, text));
    }

    check_unchanged(&layers, env)?;
    check_lease(env)?;
    if let ClusterEntryMode::Join(token) = &entry {
        let saved = host_key::load(&layers.directories(&env.paths)).map_err(error_with_causes)?;
        let credentials =
            saved.ok_or_else(|| failure!("This host's key is not saved. Run 'weave doctor'."))?;
        block_on(check_rights(token, &credentials, &layers.config()?))?;
    }

    out("This host is already a member of that cluster. Nothing was changed.\n");
    Ok(())
}

/// Fails if this is an ephemeral host that cannot obtain a lease, which suggests that it was
/// removed from the cluster.
fn check_lease(env: &Env) -> Outcome {
    let deadline = Instant::now() + LEASE_TIMEOUT;
    while let Some(lease) = running_cluster(env)?.and_then(|cluster| cluster.lease)
        && lease.seconds_left == 0
    {
        if Instant::now() >= deadline {
            bail!(
                "This ephemeral host has joined before, but gets no lease from {}. 'weave doctor' says why. To join with \
                 another token, run 'weave reset', and then this command again.",
                lease.lease_server
            );
        }
        std::thread::sleep(LEASE_POLL);
    }
    Ok(())
}

/// Extracts the token from the arguments. The user may have pasted the whole command line that
/// `invite` prints.
fn token_argument(words: &[String]) -> Result<Option<JoinToken>, Failure> {
    let words: Vec<_> = words
        .iter()
        .skip_while(|word| COMMAND_WORDS.contains(&word.as_str()))
        .filter(|word| *word != "-")
        .collect();
    if !words.iter().all(|word| word.contains(TOKEN_PREFIX)) {
        // Don't echo the argument in the error, because it may be part of a secret token.
        bail!(
            "'weave join' takes a token, not an address. Run 'weave invite' on an admin to get one; it begins with {TOKEN_PREFIX}."
        );
    }

    match words[..] {
        [] => Ok(None),
        [word] => parse_invitation(word).map(Some),
        _ => bail!("Give only one token."),
    }
}

/// Reads the token from its file, or from standard input. A host that has already joined needs no
/// token, so its file may be missing or empty.
fn read_token(layers: &ConfigLayers, env: &Env) -> Result<ClusterEntryMode, Failure> {
    let file = layers
        .config()?
        .token_file
        .filter(|file| !file.ends_with("-"));
    if let Some(file) = &file
        && is_missing_or_empty(file)
        && let Ok(Some(credentials)) = host_key::load(&layers.directories(&env.paths))
        && let Some(own) = credentials.own()
    {
        if !own.is_member() {
            bail!(
                "This host was revoked. To join again, run 'weave reset --force', put a new token from 'weave invite' into {}, and repeat this command.",
                file.display()
            );
        }
        note(&format!(
            "NOTE: there is no token in {}, so this host stays in its cluster.",
            file.display()
        ));
        return Ok(ClusterEntryMode::Rejoin);
    }

    let text = read_secret(file.as_deref(), "token")?;
    parse_invitation(&text).map(ClusterEntryMode::Join)
}

fn is_missing_or_empty(path: &Path) -> bool {
    match path.metadata() {
        Ok(file) => file.is_file() && file.len() == 0,
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Validates each argument that contains a token. This runs before clap, which would treat a
/// malicious invitation that begins with `--` as a flag.
///
/// # Errors
/// If a token is damaged, or comes with other words.
pub fn check_invitations(args: &[String]) -> Outcome {
    for word in args.iter().filter(|word| word.contains(TOKEN_PREFIX)) {
        parse_invitation(word)?;
    }
    Ok(())
}

/// Parses a token, or the whole line that `invite` prints.
fn parse_invitation(text: &str) -> Result<JoinToken, Failure> {
    let mut words = text
        .split_whitespace()
        .skip_while(|word| COMMAND_WORDS.contains(word));
    match (words.next(), words.next()) {
        (Some(token), None) => token.parse().map_err(Failure::error),
        (None, _) => Err(Failure::error(DamagedToken)),
        (Some(_), Some(_)) => bail!(
            "An invitation is one word, which begins with {TOKEN_PREFIX}, but this one has more. Ask for a new one, and give \
             your own options as arguments of 'weave join'."
        ),
    }
}

fn print_recovery_key(key: &SecretKey) {
    out(&format!(
        "Recovery key. It is shown only once. Keep it secret, and store it outside the cluster:\n\n  {}\n\n\
         With it, 'weave recover' makes a new admin if all are lost.\n",
        recovery_text(key)
    ));
}

impl ClusterEntryMode {
    /// Returns the cluster-wide settings from the join token, and shows them to the user.
    pub(super) fn settings(&self) -> Result<Layer, Failure> {
        let mut layer = Layer::default();
        let Self::Join(token) = self else {
            return Ok(layer);
        };
        for setting in &token.settings {
            layer.set(setting.name(), &[setting.value()], OptionOrigin::Cluster)?;
        }

        // Don't mention the default subnet, because `init` sets it automatically.
        let mut chosen = layer.clone();
        chosen.entries.remove("ipalloc-default-subnet");
        if !chosen.entries.is_empty() {
            note(&format!("NOTE: this cluster uses {}", chosen.describe()));
        }

        Ok(layer)
    }

    /// Gives this host a key and saves it. Returns the peers to dial. If this fails, the host is
    /// unchanged.
    pub(super) fn enter(&self, options: &LaunchOptions) -> Result<Vec<String>, Failure> {
        let directories = &options.saved_password.directories;
        let saved = host_key::load(directories).map_err(error_with_causes)?;
        let own = saved.as_ref().and_then(|saved| saved.own());

        match (self, own.zip(saved.as_ref())) {
            // An earlier attempt has already joined this cluster, so don't redeem the token again.
            (Self::Join(token), Some((own, saved)))
                if own.is_member() && saved.roster.root().fingerprint() == token.cluster =>
            {
                block_on(check_rights(token, saved, &options.config))?;
                note("NOTE: this host is a member already, so the token is not used.");
                return Ok(issuer_as_peer(token.addresses.clone()));
            }
            (Self::Rejoin, _) => return Ok(Vec::new()),
            (Self::Create, Some((own, _))) if own.role == HostRole::Admin => {
                note(
                    "NOTE: this host has already created its cluster, so the recovery key that was printed then stays valid.",
                );
                return Ok(Vec::new());
            }
            (_, Some((own, _))) => {
                let state = if own.is_member() {
                    "is already a member of a cluster: 'weave launch --resume' starts it"
                } else {
                    "was revoked"
                };
                bail!(
                    "This host {state}. To start over, run 'weave reset --force', and then this command again."
                );
            }
            (Self::Create, None) if options.password.is_some() => {
                bail!(
                    "This host has a password. To move its cluster to host keys, run 'weave launch --resume' and then 'weave init'. To create a new one, \
                     unset WEAVE_PASSWORD and run 'weave reset --force' first."
                );
            }
            _ => {}
        }

        self.enter_with_new_key(options)
    }

    /// Generates a key, and creates the cluster or redeems the token with it. Returns the peers to
    /// dial.
    fn enter_with_new_key(&self, options: &LaunchOptions) -> Result<Vec<String>, Failure> {
        weave_daemon::check_options(options).map_err(error_with_causes)?;
        let key = SecretKey::generate();
        let host = Applicant {
            name: host_key::name_for_new_key(options).map_err(error_with_causes)?,
            nickname: options.nickname.clone(),
        };

        let Self::Join(token) = self else {
            let recovery = SecretKey::generate();
            let roster = Roster::create(&recovery, key.public(), host)
                .ok_or_else(|| Failure::error("The nickname is not valid."))?;
            save_credentials(options, &key, roster)?;
            print_recovery_key(&recovery);
            return Ok(Vec::new());
        };

        progress("Asking the host that issued the token...");
        let (roster, address) = block_on(redeem(token, &key, host, options))?;
        save_credentials(options, &key, roster)?;

        // Save all of the issuer's addresses as one peer, starting with the one that worked, so
        // that this host can still find the issuer from another network.
        let mut addresses = token.addresses.clone();
        addresses.sort_by_key(|other| *other != address);
        Ok(issuer_as_peer(addresses))
    }
}

/// Returns the peer that has these addresses of a token. A loopback address is the end of a tunnel,
/// which lasts only for the join.
fn issuer_as_peer(mut addresses: Vec<String>) -> Vec<String> {
    addresses.retain(|address| !crate::own_address::is_loopback(address));
    let peer = (!addresses.is_empty()).then(|| addresses.join(","));
    peer.into_iter().collect()
}

fn error_with_causes(error: anyhow::Error) -> Failure {
    failure!("ERROR: {error:#}")
}

fn save_credentials(options: &LaunchOptions, key: &SecretKey, roster: Roster) -> Outcome {
    let credentials = Credentials::new(key.clone(), roster);

    host_key::save(&options.saved_password.directories, &credentials)
        .map_err(|error| error_with_causes(error.context("cannot save this host's key")))
}
