//! Talks to the host that has issued a join token (wire.md 13.4).

use std::net::IpAddr;

use futures_util::future::{TryFutureExt as _, select_ok};
use weave_config::Config;
use weave_daemon::options::LaunchOptions;
use weave_membership::roster::token::JoinToken;
use weave_membership::roster::{AdmissionRefusal, Applicant, Credentials, Roster, SecretKey};
use weave_node_handle::peer_names;
use weave_transport::{self as transport, HandshakeFailure, IssuerConnection};

use super::range;
use crate::{Failure, Outcome, note};

/// Uses a token. Returns the cluster's roster, and the address at which the issuer has answered.
pub(super) async fn redeem(
    token: &JoinToken,
    key: &SecretKey,
    host: Applicant,
    options: &LaunchOptions,
) -> Result<(Roster, String), Failure> {
    let check = |address| Ok(range::check_host(options, address)?);
    let (issuer, address) = meet(token, key, &options.config, check).await?;

    let roster = issuer.join(token, key, host).await.map_err(cannot_join)?;
    Ok((roster, address))
}

/// Fails if a member lacks the role or the grants of a token, which only its issuer knows.
pub(super) async fn check_rights(
    token: &JoinToken,
    credentials: &Credentials,
    config: &Config,
) -> Outcome {
    let Credentials { key, roster, .. } = credentials;
    let has_used_it = roster
        .admitted_with(token.id())
        .any(|(admitted, _)| *admitted == key.public());
    let Some(own) = credentials.own().filter(|_| !has_used_it) else {
        return Ok(());
    };

    let host = Applicant {
        name: own.name,
        nickname: own.nickname.clone(),
    };
    let (issuer, _) = meet(token, key, config, |_| Ok(())).await?;

    match issuer.join(token, key, host).await {
        Ok(_) => Ok(()),
        // It would give no host anything, and a member needs no valid token.
        Err(HandshakeFailure::Refused {
            why: AdmissionRefusal::UnknownToken,
            ..
        }) => {
            note("NOTE: the token is unknown to its issuer, or was withdrawn.");
            Ok(())
        }
        Err(error) => Err(cannot_join(error)),
    }
}

fn cannot_join(error: HandshakeFailure) -> Failure {
    failure!("Cannot join: {error}")
}

/// Tries all addresses of the issuer in parallel, and returns the first that answers. `check` may object
/// to the address of either end.
async fn meet(
    token: &JoinToken,
    key: &SecretKey,
    config: &Config,
    check: impl Fn(IpAddr) -> anyhow::Result<()>,
) -> Result<(IssuerConnection, String), Failure> {
    let errors = std::cell::RefCell::new(Vec::new());
    let meet = async |address: &String| -> anyhow::Result<_> {
        let peer = peer_names::resolve(address, config.port, config.host).await?;
        check(peer.addr.ip())?;
        let stream = transport::dial(peer.addr, config.host).await?;
        check(stream.local_addr()?.ip())?;
        Ok((
            IssuerConnection::meet(stream, token, key).await?,
            address.clone(),
        ))
    };

    let failed = |error| errors.borrow_mut().push(format!("  {error}\n"));
    let attempts = token
        .addresses
        .iter()
        .map(|address| Box::pin(meet(address).map_err(failed)));
    let Ok((met, _)) = select_ok(attempts).await else {
        bail!(
            "Cannot reach the host that issued the token, which stays valid:\n{}Check that weave runs there and that its firewall allows that TCP port. \
             For localhost, check that the SSH tunnel is open. If it has another address from here, run 'weave invite --address ADDRESS' there.",
            errors.borrow().concat()
        );
    };
    Ok(met)
}
