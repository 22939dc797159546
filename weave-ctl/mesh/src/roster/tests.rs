#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::token::{Invitation, Token};
use super::*;

/// Number of the recovery key. Host 1 is the founder.
const ROOT: u8 = 0;

fn secret(number: u8) -> SecretKey {
    Hex([number; 32]).into()
}

fn key(number: u8) -> PublicKey {
    secret(number).public()
}

fn host(number: u8) -> Applicant {
    Applicant {
        name: PeerName::from_u64(number.into()).unwrap(),
        nickname: format!("host{number}"),
    }
}

fn admit(by: u8, number: u8, admin: bool) -> String {
    secret(by).sign(
        Purpose::Roster,
        &Statement::Admit {
            key: key(number),
            host: host(number),
            admin,
        },
    )
}

/// Returns the revocation that an honest host with this roster signs.
fn revoke(roster: &Roster, by: u8, number: u8) -> String {
    secret(by).sign(Purpose::Roster, &roster.revocation(key(number), BTreeSet::new()))
}

fn plus(roster: &Roster, lines: &[&String]) -> Roster {
    roster
        .with(lines.iter().map(|line| line.as_str()))
        .unwrap_or(roster.clone())
}

/// Returns a network with the admins 1 and 2, and the members 3 and 4, which 1 and 2 have admitted.
fn network() -> Roster {
    let founded = Roster::found(&secret(ROOT), (key(1), host(1)), true).unwrap();
    plus(
        &founded,
        &[&admit(1, 2, true), &admit(1, 3, false), &admit(2, 4, false)],
    )
}

fn members(roster: &Roster) -> Vec<u64> {
    roster.names().iter().map(|name| name.as_u64()).collect()
}

#[test]
fn only_admins_admit_and_revoke() {
    let roster = network();
    assert_eq!(members(&roster), [1, 2, 3, 4]);
    let promotion = admit(3, 3, true);
    for line in [
        admit(3, 9, false),
        admit(9, 9, true),
        revoke(&roster, 3, 4),
        promotion,
    ] {
        assert_eq!(roster.with([line.as_str()].into_iter()), None, "{line}");
    }
}

#[test]
fn a_changed_record_or_one_for_another_purpose_has_no_signer() {
    let line = admit(1, 5, false);
    assert_eq!(Purpose::Roster.signer(&line), Some(key(1)));
    assert_eq!(Purpose::Policy.signer(&line), None);
    for at in 0..line.len() {
        let mut bytes = line.clone().into_bytes();
        bytes[at] ^= 1;
        assert_eq!(
            Purpose::Roster.signer(&String::from_utf8(bytes).unwrap()),
            None,
            "byte {at}"
        );
    }
}

#[test]
fn what_a_revoked_admin_signs_later_or_backdates_is_void() {
    let before = network();
    let revocation = revoke(&before, 1, 2);
    let late = [
        admit(2, 8, true),
        admit(8, 9, false),
        revoke(&before, 2, 3),
        admit(2, 2, true),
    ];
    let late = Vec::from_iter(&late);
    // The order of arrival makes no difference.
    let after = plus(&plus(&before, &late), &[&revocation]);
    assert_eq!(after, plus(&plus(&before, &[&revocation]), &late));
    assert_eq!(members(&after), [1, 3, 4]);
    assert_eq!(
        Vec::from_iter(after.spared().map(|host| &host.nickname)),
        ["host3"]
    );
    assert_eq!(
        Vec::from_iter(after.expelled().iter().map(|name| name.as_u64())),
        [2, 8, 9]
    );
    // Another admission does not bring the key back either.
    assert_eq!(
        members(&plus(&after, &[&admit(1, 2, false), &admit(ROOT, 2, true)])),
        [1, 3, 4]
    );
}

#[test]
fn a_revocation_outlasts_the_admin_who_has_signed_it() {
    let roster = network();
    let roster = plus(&roster, &[&revoke(&roster, 2, 3)]);
    assert_eq!(members(&plus(&roster, &[&revoke(&roster, 1, 2)])), [1, 4]);
}

#[test]
fn the_recovery_key_makes_an_admin_when_two_have_revoked_each_other() {
    let roster = network();
    let roster = plus(&roster, &[&revoke(&roster, 1, 2), &revoke(&roster, 2, 1)]);
    assert_eq!(members(&roster), [3, 4]);
    let roster = plus(&roster, &[&admit(ROOT, 3, true), &admit(3, 5, false)]);
    assert!(roster.is_admin(key(3)) && roster.is_locked);
    assert_eq!(members(&roster), [3, 4, 5]);
}

#[test]
fn an_admin_can_answer_its_revocation_unless_the_recovery_key_has_signed_it() {
    let before = network();
    let revenge = [revoke(&before, 2, 1), revoke(&before, 2, 3), admit(2, 9, true)];
    let revenge = Vec::from_iter(&revenge);
    assert_eq!(
        members(&plus(&plus(&before, &[&revoke(&before, 1, 2)]), &revenge)),
        [4]
    );
    assert_eq!(
        members(&plus(&plus(&before, &[&revoke(&before, ROOT, 2)]), &revenge)),
        [1, 3, 4]
    );
}

#[test]
fn a_host_proves_its_membership_to_one_that_has_never_heard_of_it() {
    let old = network();
    let new = plus(&old, &[&admit(2, 5, true), &admit(5, 6, false)]);
    assert_eq!(old.check(key(6), &[]), Err(Refusal::NotMember));
    assert_eq!(old.check(key(7), &new.chain(key(6))), Err(Refusal::NotMember));
    assert_eq!(old.check(key(6), &new.chain(key(6))), Ok(Some(new.clone())));
    // A stranger's revocations are not read, and admissions by a revoked admin do not count.
    let smuggled = [new.chain(key(6)), vec![revoke(&old, 2, 1)]].concat();
    assert_eq!(old.check(key(6), &smuggled), Ok(Some(new.clone())));
    let revoked = plus(&old, &[&revoke(&old, 1, 2)]);
    assert_eq!(revoked.check(key(6), &smuggled), Err(Refusal::NotMember));
    assert_eq!(revoked.check(key(2), &smuggled), Err(Refusal::Revoked));
    assert_eq!(
        plus(&old, &Vec::from_iter(&revoked.proof_of_revocation(key(2)))),
        revoked
    );
}

#[test]
fn a_revoked_admin_cannot_fill_the_roster() {
    let roster = network();
    let mut roster = plus(&roster, &[&revoke(&roster, 1, 2)]);
    for number in 10..30 {
        let keeps = (0..8000_u32).map(|n| Hex::hash_of(&n.to_be_bytes())).collect();
        roster = plus(
            &roster,
            &[&secret(2).sign(
                Purpose::Roster,
                &Statement::Revoke {
                    key: key(number),
                    keeps,
                },
            )],
        );
    }
    assert!(Vec::from(roster.clone()).concat().len() <= ROOM / 4);
    assert_eq!(members(&plus(&roster, &[&admit(1, 5, false)])), [1, 3, 4, 5]);
}

#[test]
fn a_token_is_refused_unless_it_is_complete() {
    let hash = key(1).fingerprint();
    let token = |address: &str| Token {
        network: hash,
        issuer: hash,
        secret: hash,
        addresses: vec![address.to_owned(), "[::1]:1".to_owned()],
    };
    let text = token("host1").encode();
    assert!(text.parse() == Ok(token("host1")));
    assert!((0..text.len()).all(|length| text[..length].parse::<Token>().is_err()));
    assert!(token("--no-password").encode().parse::<Token>().is_err());
}

#[test]
fn ended_invitations_make_room_and_valid_ones_do_not() {
    let new = |expires| Invitation {
        id: key(1).fingerprint(),
        uses: 1,
        expires,
        is_admin: false,
    };
    let mut all = Vec::new();
    assert!((0..1000).all(|_| new(5).add_to(&mut all, 10)));
    assert_eq!(
        (0..1000).filter(|_| new(20).add_to(&mut all, 10)).count(),
        all.len()
    );
    assert_eq!(
        (new(5).check(5), new(5).check(4)),
        (Err(Refusal::ExpiredToken), Ok(()))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Hosts admit and revoke, each with what it has heard. In the end all hear everything, in any order.
    #[test]
    fn all_hosts_agree_and_the_revocations_of_a_member_hold(steps in prop::collection::vec((1..7_u8, 1..7_u8, 0..4_u8), 1..24)) {
        let mut views = vec![network(); 7];
        let mut revocations = Vec::new();
        for (by, other, kind) in steps {
            let view = &views[usize::from(by)];
            let lines = match kind {
                0 => vec![admit(by, other, true)],
                1 if view.is_admin(key(by)) && by != other => {
                    revocations.push((by, other));
                    vec![revoke(view, by, other)]
                }
                _ => views[usize::from(other)].clone().into(),
            };
            views[usize::from(by)] = plus(view, &Vec::from_iter(&lines));
        }
        let merge = |all: Roster, view: &Roster| plus(&all, &Vec::from_iter(&Vec::from(view.clone())));
        let all = views.iter().fold(network(), merge);
        prop_assert_eq!(&all, &views.iter().rev().fold(network(), merge));
        for (by, other) in revocations {
            prop_assert!(!all.is_admin(key(by)) || all.member(key(other)).is_none());
        }
    }
}
