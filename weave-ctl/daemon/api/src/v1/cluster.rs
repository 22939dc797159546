//! Routes that the node answers alone: host keys, the password, and the address ring.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_api_types::v1::addresses::{AdoptRing, AdoptedRing, OwnedAddress};
use weave_api_types::v1::cluster::{
    AppliedRevocation, ApplyRevocation, ChangeGrants, ChangePassword, FinishPassword, HostGrants,
    InitCluster, Invitation, InvitationList, ListInvitations, LockCluster, Locked,
    PasswordFinished, PasswordProgress, Recover, Recovered, RevokeHost, Revoked, Secret,
    WithdrawInvitation,
};
use weave_api_types::v1::restore::ConfirmRestore;
use weave_api_types::v1::{Done, Error};
use weave_membership::roster::{Hex, SecretKey};
use weave_mesh::crypto::Password;
use weave_node::RequestError;
use weave_node::trust::RosterChange;
use weave_node_handle::NodeHandle;
use weave_types::address::Cidr;
use weave_types::owner::OwnerId;

use super::{ApiRoutes, invalid};

/// Time for which a revocation waits for confirmations. Hosts that relied on the revoked host as a
/// relay need a moment to connect directly.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial interval between requests for confirmation.
const MIN_ASK_INTERVAL: Duration = Duration::from_millis(50);
/// Limit up to which that interval doubles.
const MAX_ASK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> ApiRoutes<NodeHandle> {
    ApiRoutes::new()
        .with(init)
        .with(lock)
        .with(recover)
        .with(revoke)
        .with(apply_revocation)
        .with(change_grants)
        .with(invite)
        .with(invitations)
        .with(withdraw)
        .with(change_password)
        .with(finish_password)
        .with(adopt)
        .with(confirm_restore)
}

fn recovery_key(secret: &Secret) -> Result<SecretKey, Error> {
    match <[u8; 32]>::try_from(secret.decode()?.as_slice()) {
        Ok(seed) => Ok(Hex(seed).into()),
        Err(_) => Err(invalid("a recovery key has 64 digits")),
    }
}

async fn init(node: NodeHandle, request: InitCluster) -> Result<Done, Error> {
    node.init_cluster(recovery_key(&request.recovery_key)?)
        .await?;
    Ok(Done {})
}

async fn lock(node: NodeHandle, request: LockCluster) -> Result<Locked, Error> {
    let mut locked = node.lock_cluster(request).await?;
    locked.unreachable = wait_for_hosts(&node, RosterChange::Lock, &locked.unreachable).await?;
    Ok(locked)
}

async fn recover(node: NodeHandle, request: Recover) -> Result<Recovered, Error> {
    Ok(node.recover(recovery_key(&request.recovery_key)?).await?)
}

async fn revoke(node: NodeHandle, request: RevokeHost) -> Result<Revoked, Error> {
    let key = request
        .recovery_key
        .as_ref()
        .map(recovery_key)
        .transpose()?;
    let mut revoked = node.revoke(request.host, key).await?;
    let key = revoked.key.parse().map_err(RequestError::internal)?;

    let change = RosterChange::Revocation(key);
    revoked.unconfirmed = wait_for_hosts(&node, change, &revoked.unconfirmed).await?;
    Ok(revoked)
}

/// Waits for the confirmations of a change, except from hosts that were already `absent`. Returns the
/// nicknames of all that have not confirmed it.
async fn wait_for_hosts(
    node: &NodeHandle,
    change: RosterChange,
    absent: &[String],
) -> Result<Vec<String>, Error> {
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    let mut interval = MIN_ASK_INTERVAL;
    loop {
        let unconfirmed = node.unconfirmed(change).await?;
        if unconfirmed.iter().all(|host| absent.contains(host)) || Instant::now() >= deadline {
            return Ok(unconfirmed);
        }

        sleep(interval).await;
        interval = MAX_ASK_INTERVAL.min(2 * interval);
    }
}

async fn apply_revocation(
    node: NodeHandle,
    request: ApplyRevocation,
) -> Result<AppliedRevocation, Error> {
    Ok(node.apply_revocation(request.record).await?)
}

async fn change_grants(node: NodeHandle, request: ChangeGrants) -> Result<HostGrants, Error> {
    let mut changed = node.change_grants(request).await?;
    let change = RosterChange::Grant(changed.key.parse().map_err(RequestError::internal)?);
    changed.unreachable = wait_for_hosts(&node, change, &changed.unreachable).await?;
    Ok(changed)
}

async fn invite(node: NodeHandle, request: Invitation) -> Result<Done, Error> {
    let id = request
        .id
        .parse()
        .map_err(|_| invalid("the ID is not a fingerprint"))?;
    node.invite(id, &request).await?;
    Ok(Done {})
}

async fn invitations(node: NodeHandle, _: ListInvitations) -> Result<InvitationList, Error> {
    Ok(node.invitations().await?)
}

async fn withdraw(node: NodeHandle, request: WithdrawInvitation) -> Result<Done, Error> {
    node.withdraw_invitation(request.id).await?;
    Ok(Done {})
}

async fn change_password(
    node: NodeHandle,
    request: ChangePassword,
) -> Result<PasswordProgress, Error> {
    let password = Password::new(request.password.decode()?.to_vec());
    Ok(node.change_password(password).await?)
}

async fn finish_password(
    node: NodeHandle,
    request: FinishPassword,
) -> Result<PasswordFinished, Error> {
    Ok(node.finish_password(request).await?)
}

async fn confirm_restore(node: NodeHandle, request: ConfirmRestore) -> Result<Done, Error> {
    node.confirm_restore(request.force).await?;
    Ok(Done {})
}

async fn adopt(node: NodeHandle, request: AdoptRing) -> Result<AdoptedRing, Error> {
    let adopted = node.adopt(request.peer.as_deref()).await?;
    Ok(AdoptedRing {
        kept: adopted.kept.into_iter().map(owned_address).collect(),
        lost: adopted.lost.into_iter().map(owned_address).collect(),
        waiting: adopted.waiting.into_iter().map(owned_address).collect(),
    })
}

fn owned_address((owner, cidr): (OwnerId, Cidr)) -> OwnedAddress {
    OwnedAddress {
        owner: owner.into(),
        address: cidr.into(),
    }
}
