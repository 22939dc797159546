//! Host keys of a lab. They are issued in advance, so that a test can launch its hosts in any order
//! and with any peers.

use anyhow::{Context as _, Result};
use weave_membership::roster::{
    Applicant, Credentials, Roster, RosterStatement, SecretKey, SignaturePurpose,
};

use super::Host;

/// Gives each host the credentials that it would have after `init` on the host with the number
/// `admin`, and `join` on all others.
pub(super) fn issue(hosts: &mut [Host], admin: u8) -> Result<()> {
    let (mut admins, members): (Vec<_>, Vec<_>) =
        hosts.iter_mut().partition(|host| host.number() == admin);
    let Some(admin) = admins.pop() else {
        return Ok(());
    };

    let admin_key = SecretKey::generate();
    let created = Roster::create(
        &SecretKey::generate(),
        admin_key.public(),
        applicant(admin)?,
    )
    .context("cannot create a cluster")?;

    // Each host knows only its own admission, so that one which a test never launches is not missed
    // by the others.
    for member in members {
        let key = SecretKey::generate();
        let admission = RosterStatement::admit_member(key.public(), applicant(member)?);
        let line = admin_key.sign(SignaturePurpose::Roster, &admission);
        let roster = created.with(std::iter::once(line.as_str()));
        member.set_credentials(Credentials::new(
            key,
            roster.context("cannot admit a host")?,
        ));
    }

    admin.set_credentials(Credentials::new(admin_key, created));
    Ok(())
}

fn applicant(host: &Host) -> Result<Applicant> {
    Ok(Applicant {
        name: host.peer_name().parse()?,
        nickname: host.name(),
    })
}
