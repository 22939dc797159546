//! `weave init` and `weave join` (cli.md 4.18): a launch that first gives this host a key.

use std::path::PathBuf;

use futures_util::future::{TryFutureExt as _, select_ok};
use weave_daemon::host_key;
use weave_daemon::lock::Lock;
use weave_daemon::options::LaunchOptions;
use weave_handle::peer_names;
use weave_mesh::roster::token::{DamagedToken, TOKEN_PREFIX, Token};
use weave_mesh::roster::{Applicant, Credentials, Roster, SecretKey};
use weave_mesh::transport::{self, Issuer};
use weave_node::TrustRequest;

use super::{range, saved};
use crate::hosts::{read_secret, recovery_text, send};
use crate::terminal::wording;
use crate::{Command, Env, Failure, Outcome, block_on, need_root, note, out};

/// Found a closed network, which hosts join by invitation
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command launches weave, makes this host an admin, and prints a recovery key, once.\n\
    If weave is running with a password, it moves that network to host keys instead: the other hosts enrol by\n\
    themselves, 'weave hosts' shows who is left, and 'weave lock' ends the use of the password.\n\n\
    Examples:\n  weave init\n  weave init --ipalloc-range 10.2.0.0/16 --trusted-subnets 10.0.1.0/24"
)]
pub(crate) struct InitArgs {
    /// Options of 'weave launch'
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    launch_options: Vec<String>,
}

/// Join a closed network, with a token from 'weave invite'
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "weave join [LAUNCH_OPTIONS]... [TOKEN | --token-file FILE]",
    after_help = "Without a token among the arguments, where other users of this host can see it while the command runs, it is read\n\
    from the file or from standard input. The exit status is 0 if the host has joined.\n\n\
    Examples:\n  weave join WEAVE1-…\n  weave join --nickname edge --token-file /run/token\n  ssh host1 weave invite | weave join"
)]
pub(crate) struct JoinArgs {
    /// Options of 'weave launch', and the token
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    launch_options: Vec<String>,
}

/// Way in which a host gets its key.
pub(crate) enum Entry {
    Found,
    Join(Token),
}

pub(crate) fn init(args: InitArgs, env: &Env) -> Outcome {
    need_root()?;
    if Lock::holder(&env.paths.run_dir).is_none() {
        return launch(args.launch_options, env, &Entry::Found);
    } else if !args.launch_options.is_empty() {
        bail!(
            "weave is running, so 'weave init' takes no options. To found a new network, run 'weave stop' first."
        );
    }
    let recovery = SecretKey::generate();
    let request = TrustRequest::Found(recovery.clone());
    block_on(send(&env.client(), &request))?;
    print_recovery_key(&recovery);
    out(
        "The network moves to host keys, with this host as its admin. The other hosts enrol by themselves.\n\
         Next: 'weave hosts' shows who is left; then 'weave lock' ends the use of the password.\n",
    );
    Ok(())
}

pub(crate) fn join(args: JoinArgs, env: &Env) -> Outcome {
    need_root()?;
    if Lock::holder(&env.paths.run_dir).is_some() {
        let text = "weave is already running. 'weave hosts' shows its network; to join with a token, run 'weave stop' first.";
        return Err(Failure::new(super::RUNNING, text));
    }
    let mut options = Vec::new();
    let mut file = None;
    let mut token = None;
    let mut words = args.launch_options.into_iter();
    while let Some(word) = words.next() {
        match word.strip_prefix("--token-file=") {
            Some(path) => file = Some(PathBuf::from(path)),
            None if word == "--token-file" => match words.next() {
                Some(path) => file = Some(path.into()),
                None => bail!("--token-file needs the name of a file."),
            },
            None if word == "-" => {}
            None if word.contains(TOKEN_PREFIX) && token.is_some() => bail!("Give only one token."),
            None if word.contains(TOKEN_PREFIX) => token = Some(parse_invitation(&word)?),
            None => options.push(word),
        }
    }
    // A word that is left over is a damaged token, which is reported before the command waits for input.
    let (own, _) = parse(&options)?;
    let token = match token {
        Some(token) => token,
        None => parse_invitation(&read_secret(file.as_deref(), "token")?)?,
    };
    // A host with a key does not show the token to its issuer, so nobody would vouch for the settings in it.
    let directories = saved::folders(&env.paths, own.data_dir.as_deref());
    let mut settings = match host_key::load(&directories) {
        Ok(Some(credentials)) if credentials.own().is_some() => {
            saved::shared(&saved::read(&env.paths)?.unwrap_or_default())
        }
        _ => token.settings.clone(),
    };
    settings.retain(|setting| !own.given.contains_key(&format!("--{}", setting.name())));
    let shared = Vec::from_iter(settings.iter().map(|setting| format!("--{setting}")));
    if !shared.is_empty() {
        note(&format!("NOTE: this network uses {}", shared.join(" ")));
    }
    launch([shared, options].concat(), env, &Entry::Join(token))
}

/// Parses a token, or the whole line that `invite` prints.
fn parse_invitation(text: &str) -> Result<Token, Failure> {
    let words = text.split_whitespace();
    let mut words = words.skip_while(|word| ["sudo", "weave", "join"].contains(word));
    match (words.next(), words.next()) {
        (Some(token), None) => token.parse().map_err(Failure::error),
        (None, _) => Err(Failure::error(DamagedToken)),
        (Some(_), Some(_)) => bail!(
            "An invitation is one word, which begins with {TOKEN_PREFIX}, but this one has more. Ask for a new one, and give \
             your own options as arguments of 'weave join'."
        ),
    }
}

/// Parses options of `launch`, and returns them with its command line.
fn parse(options: &[String]) -> Result<(super::LaunchArgs, Vec<String>), Failure> {
    let words = [&["launch".to_owned()], options].concat();
    match crate::parse(&words)? {
        Command::Launch(args)
            if args.password.is_some()
                || args.password_file.is_some()
                || args.host_key.is_some()
                || args.resume.is_some() =>
        {
            Err(Failure::error(
                "--password, --password-file, --host-key and --resume are for 'weave launch'. To move a network with a password to host keys, run 'weave init' while it runs.",
            ))
        }
        Command::Launch(args) if !args.has_peers() => Ok((*args, words)),
        // The word is not quoted, because it may be part of a token.
        _ => Err(failure!(
            "An argument is neither an option nor a token, which begins with {TOKEN_PREFIX}. Hosts find each other through the token."
        )),
    }
}

fn launch(options: Vec<String>, env: &Env, entry: &Entry) -> Outcome {
    let (args, words) = parse(&options)?;
    super::launch(args, env, &words, Some(entry))
}

fn print_recovery_key(key: &SecretKey) {
    out(&format!(
        "Recovery key. It is shown only now; keep it secret, and away from the hosts:\n\n  {}\n\n\
         With it, 'weave recover' makes a new admin if all are lost.\n",
        recovery_text(key)
    ));
}

impl Entry {
    /// Gives this host a key and saves it. Returns the peers to dial. After an error nothing has changed.
    pub(super) fn enter(&self, options: &LaunchOptions) -> Result<Vec<String>, Failure> {
        let failed = |error: anyhow::Error| failure!("ERROR: {error:#}");
        let folders = &options.saved_password.folders;
        let saved = host_key::load(folders).map_err(failed)?;
        let roster = saved.as_ref().map(|saved| &saved.roster);
        let own = saved.as_ref().and_then(|saved| saved.own());
        match (self, own.zip(roster)) {
            // An earlier attempt has got this far.
            (Self::Join(token), Some((own, roster)))
                if own.is_member() && roster.root().fingerprint() == token.network =>
            {
                note("NOTE: this host is a member already, so the token is not used.");
                return Ok(token.addresses.clone());
            }
            (Self::Found, Some((_, roster))) if roster.hosts().len() == 1 => {
                note(
                    "NOTE: this host has founded its network already, so the recovery key that was printed then stays valid.",
                );
                return Ok(Vec::new());
            }
            (_, Some((own, _))) => {
                let state = match own.is_member() {
                    true => "is a member of a network already: 'weave launch --resume' starts it",
                    false => "was revoked",
                };
                bail!(
                    "This host {state}. To begin anew, run 'weave reset --force', and then this command again."
                );
            }
            (Self::Found, None) if options.password.is_some() => {
                bail!(
                    "This host has a password. To move its network to host keys, run 'weave launch --resume' and then 'weave init'. To found a new one, \
                     unset WEAVE_PASSWORD and run 'weave reset --force' first."
                );
            }
            _ => {}
        }
        weave_daemon::check_options(options).map_err(failed)?;
        let key = SecretKey::generate();
        let host = Applicant {
            name: host_key::name_for_new_key(options).map_err(failed)?,
            nickname: options.nickname.clone(),
        };
        let save = |roster| {
            host_key::save(folders, &Credentials::new(key.clone(), roster))
                .map_err(|error| failed(error.context("cannot save this host's key")))
        };
        let Self::Join(token) = self else {
            let recovery = SecretKey::generate();
            let roster = Roster::found(&recovery, (key.public(), host), true);
            save(roster.ok_or_else(|| Failure::error("The nickname is not valid."))?)?;
            print_recovery_key(&recovery);
            out(
                "Encryption costs speed: in userspace, a third of the unencrypted throughput is left. --trusted-subnets keeps all of it, but whoever is on those subnets can read and forge the traffic.\n\n",
            );
            return Ok(Vec::new());
        };
        wording(None, Some("Asking the host that has issued the token...")).map(note);
        let (roster, address) = block_on(redeem(token, &key, host, options))?;
        save(roster)?;
        Ok(vec![address])
    }
}

/// Finds the issuer at any of its addresses, and uses the token there. Returns the roster, and that address.
async fn redeem(
    token: &Token,
    key: &SecretKey,
    host: Applicant,
    options: &LaunchOptions,
) -> Result<(Roster, String), Failure> {
    let errors = std::cell::RefCell::new(Vec::new());
    let meet = async |address: &String| -> anyhow::Result<_> {
        let peer = peer_names::resolve(address, options.port, options.host).await?;
        range::check_host(options, peer.addr.ip())?;
        let stream = transport::dial(peer.addr, options.host).await?;
        range::check_host(options, stream.local_addr()?.ip())?;
        Ok((Issuer::meet(stream, token, key).await?, address.clone()))
    };
    let failed = |error| errors.borrow_mut().push(format!("  {error}\n"));
    let addresses = token.addresses.iter();
    let attempts = addresses.map(|address| Box::pin(meet(address).map_err(failed)));
    let Ok(((issuer, address), _)) = select_ok(attempts).await else {
        bail!(
            "Cannot reach the host that has issued the token, which stays valid:\n{}Check that weave runs there and that its firewall allows that TCP port. \
             If it has another address from here, run 'weave invite --address ADDRESS' there.",
            errors.borrow().concat()
        );
    };
    let joined = issuer.join(token, key, host).await;
    let roster = joined.map_err(|error| failure!("Cannot join: {error}"))?;
    Ok((roster, address))
}
