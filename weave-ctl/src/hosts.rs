//! `weave invite`, `revoke`, `lock` and `recover`: commands that manage the members of a cluster
//! with host keys (cli.md 4.18).
//!
//! This module defines their arguments and prints their results. The work is done by the daemon,
//! and by `weave_launcher::trust`.

use std::path::PathBuf;
use std::time::Duration;

use encoding_rs_io::DecodeReaderBytes;
use weave_api_types::Router;
use weave_api_types::hosts::Cluster;
use weave_api_types::v1::cluster::{ApplyRevocation, ListInvitations, LockCluster};
use weave_client::output::{note, progress};
use weave_client::within;
use weave_config::duration;
use weave_launcher::trust::{self, Invitation, IssuedToken};
use weave_types::units;

use crate::client::DaemonClient;

use crate::terminal::{Format, READ_TIMEOUT, with_progress};
use crate::{Env, Failure, Outcome, out};

/// Exit status if a change of the whole cluster has not reached all hosts.
const UNCONFIRMED: u8 = 2;
/// Progress message of such a change.
pub(super) const WAITING: &str = "Waiting for the other hosts to confirm ...";

/// Print a command that adds another host to the cluster
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin, which must be reachable when the other host joins.\n\n\
    Examples:\n  weave invite\n  (umask 077; weave invite --uses 20 --expires 24h --token-only > token)\n  \
    weave invite --project shop\n  weave invite --ephemeral --uses 50 --expires 30d\n  weave invite --address vpn.example.com\n  weave invite --list"
)]
pub(crate) struct InviteArgs {
    /// Make the host an admin, which can invite, revoke and change policies
    #[arg(long)]
    admin: bool,
    /// Limit the host to the networks, names, labels and flows of this project; can be repeated.
    /// Containers without a project belong to 'default'
    #[arg(long, value_name = "PROJECT", conflicts_with = "admin")]
    project: Vec<String>,
    /// Let it also use this named network, which is none of its projects'; can be repeated
    #[arg(long, value_name = "NETWORK", requires = "project")]
    network: Vec<String>,
    /// For hosts that come and go: each is removed with its addresses when it stops, or has been
    /// absent. It uses its addresses only as long as it reaches this host
    #[arg(long, conflicts_with = "admin")]
    ephemeral: bool,
    /// Time without contact after which an ephemeral host is removed; at least 30s
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration, requires = "ephemeral")]
    absence: Duration,
    /// Number of hosts that can join with the token; with --ephemeral at the same time, and by
    /// default 10
    #[arg(long, value_name = "COUNT", default_value = "1", default_value_if("ephemeral", "true", "10"), value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Time for which the token is valid, such as 30m or 7d; with --ephemeral by default 24h
    #[arg(long, value_name = "DURATION", default_value = "1h", default_value_if("ephemeral", "true", "24h"), value_parser = duration)]
    expires: Duration,
    /// Address or name at which the other host reaches this one; can be repeated [default: this
    /// host's addresses]
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Vec<String>,
    /// Print only the token, for 'weave join --token-file'
    #[arg(long)]
    token_only: bool,
    /// List the valid tokens that this host has issued
    #[arg(long, conflicts_with_all = ["admin", "project", "ephemeral", "uses", "expires", "address", "token_only"])]
    list: bool,
    #[command(flatten)]
    format: Format,
    /// Withdraw a token, given by its ID or in full
    #[arg(long, value_name = "ID", exclusive = true, allow_hyphen_values = true)]
    withdraw: Option<String>,
}

/// Permanently remove a host from the cluster
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin. The host can only return with 'weave reset' and a new token.\n\n\
    The command waits up to 10 s for the other hosts to confirm the revocation. If some don't, it names them, prints a command \
    that tells them, and exits with status 2. Run it again to check.\n\n\
    Examples:\n  weave revoke host2\n  weave revoke --recovery-key-file key host1\n  weave revoke --apply WEAVE-REVOCATION-..."
)]
pub(crate) struct RevokeArgs {
    /// Sign with the recovery key (- for standard input), so that a revoked admin cannot revoke
    /// this host in return
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Enforce a revocation that another host has printed (- for standard input); works on any host
    #[arg(long, value_name = "RECORD", exclusive = true)]
    apply: Option<String>,
    /// Name or key of the host, as shown by 'weave hosts --keys'
    #[arg(required_unless_present = "apply")]
    host: Option<String>,
}

/// Finish migrating from a password to host keys
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin, after 'weave init' has started the migration and 'weave hosts --keys' shows a key for each host. \
    From then on no host accepts the password. No packet is lost. If some hosts don't confirm it, the exit status is 2.\n\nExample:\n  weave lock"
)]
pub(crate) struct LockArgs {
    /// Lock even if addresses or names lack a grant, or hosts are not enrolled; those are
    /// disconnected, and need 'weave join'
    #[arg(long)]
    force: bool,
}

/// Make this host an admin, with the recovery key
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on a member. Use the key that 'weave init' printed.\n\n\
    Examples:\n  weave recover\n  weave recover --recovery-key-file key"
)]
pub(crate) struct RecoverArgs {
    /// File with the recovery key [default: prompt at a terminal, otherwise read standard input]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

async fn cluster(client: &DaemonClient) -> Result<(Cluster, Router), Failure> {
    let report = client.report().await?;
    let Some(cluster) = report.cluster else {
        bail!("This cluster has no host keys: see 'weave init --help'.");
    };
    Ok((cluster, report.router))
}

/// Describes the role that an invitation grants, as a fragment of the "Valid for ..." message.
fn describe_role(args: &InviteArgs) -> String {
    if args.ephemeral {
        let absence = units::duration(args.absence.as_secs());
        format!(" at a time, each removed after an absence of {absence}")
    } else if args.admin {
        ", as admin".to_owned()
    } else {
        String::new()
    }
}

pub(super) async fn invite(args: InviteArgs, env: &Env) -> Outcome {
    let client = env.client();

    if let Some(text) = args.withdraw {
        trust::withdraw(text, env).await?;
        out("The token is withdrawn.\n");
        return Ok(());
    }

    if args.list {
        let list = within(READ_TIMEOUT, client.send(&ListInvitations)).await?;
        args.format.show(&list);
        return Ok(());
    }

    let (cluster, router) = cluster(&client).await?;
    let uses = args.uses;
    let role = describe_role(&args);
    let is_address_given = !args.address.is_empty();
    let scope = match args.project.as_slice() {
        [] => String::new(),
        projects => format!(", limited to {}", projects.join(" and ")),
    };

    let invitation = Invitation {
        projects: args.project,
        networks: args.network,
        uses,
        is_admin: args.admin,
        absence: args.ephemeral.then_some(args.absence),
        lifetime: args.expires,
        addresses: args.address,
    };
    let IssuedToken {
        id,
        token,
        has_only_private_addresses,
        unresolved,
    } = trust::invite(invitation, &cluster, &router, env).await?;

    let command = if args.token_only { "" } else { "weave join " };
    let json = serde_json::json!({"id": id, "token": token});
    args.format.print(&json, &format!("{command}{token}\n"));

    let hosts = match uses {
        1 => "one host".to_owned(),
        _ => format!("{uses} hosts"),
    };
    let valid = format!(
        "Valid for {hosts}{role}{scope}, for {}. Keep it secret; 'weave invite --withdraw {id:.8}' cancels it.",
        units::duration(args.expires.as_secs())
    );
    progress(&valid);

    for name in unresolved {
        note(&format!(
            "WARNING: the token names {name}, which this host cannot resolve."
        ));
    }
    if has_only_private_addresses && !is_address_given {
        note(
            "NOTE: the token has only private addresses. For a host elsewhere, add --address PUBLIC_ADDRESS.",
        );
    }

    Ok(())
}

pub(super) async fn revoke(args: RevokeArgs, env: &Env) -> Outcome {
    if let Some(record) = args.apply {
        return apply_revocation(record, env).await;
    }

    let host = args.host.unwrap_or_default();
    let revoked = trust::revoke(host, args.recovery_key_file.as_deref(), env).await?;
    out(&revoked.to_string());

    confirmed(revoked.unconfirmed.is_empty())
}

/// Returns the outcome of a command that has changed the whole cluster.
pub(super) fn confirmed(by_all_hosts: bool) -> Outcome {
    if by_all_hosts {
        Ok(())
    } else {
        Err(Failure::silent(UNCONFIRMED))
    }
}

async fn apply_revocation(mut record: String, env: &Env) -> Outcome {
    if record == "-" {
        let input = DecodeReaderBytes::new(std::io::stdin());
        record = std::io::read_to_string(input).map_err(Failure::error)?;
    }

    out(&env
        .client()
        .send(&ApplyRevocation { record })
        .await?
        .to_string());
    Ok(())
}

pub(super) async fn lock(LockArgs { force }: LockArgs, env: &Env) -> Outcome {
    let (client, request) = (env.client(), LockCluster { force });
    let locked = with_progress(Some(WAITING), client.send(&request)).await?;
    out(&locked.to_string());
    confirmed(locked.unreachable.is_empty())
}

pub(super) async fn recover(args: RecoverArgs, env: &Env) -> Outcome {
    let recovered = trust::recover(args.recovery_key_file.as_deref(), env).await?;
    out(&recovered.to_string());
    note_unreachable(env).await
}

/// Names the hosts that learn of a change later. It is for changes that take effect without them.
pub(crate) async fn note_unreachable(env: &Env) -> Outcome {
    let report = env.client().report().await?;
    let names = report.unreachable_hosts().join(", ");
    if !names.is_empty() {
        note(&format!(
            "NOTE: these hosts are unreachable, and learn of it when they connect: {names}"
        ));
    }
    Ok(())
}
