#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::token::{Invitation, JoinToken};
use super::*;

/// Number of the recovery key. Host 1 is the creator.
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
        SignaturePurpose::Roster,
        &RosterStatement::Admit {
            ephemeral: None,
            grants: Default::default(),
            key: key(number),
            host: host(number),
            admin,
            token: None,
        },
    )
}

/// Returns the revocation that an honest host with this roster signs.
fn revoke(roster: &Roster, by: u8, number: u8) -> String {
    secret(by).sign(
        SignaturePurpose::Roster,
        &roster.revocation(key(number), BTreeSet::new(), |_| false),
    )
}

fn plus(roster: &Roster, lines: &[&String]) -> Roster {
    roster
        .with(lines.iter().map(|line| line.as_str()))
        .unwrap_or(roster.clone())
}

fn plus_all(roster: &Roster, lines: &[String]) -> Roster {
    plus(roster, &lines.iter().collect::<Vec<_>>())
}

/// Returns a revocation by admin 2 that takes much room, because it lists 8000 records to keep.
fn large_revocation(number: u8) -> String {
    let keeps = (0..8000_u32)
        .map(|n| Digest::hash_of(&n.to_be_bytes()))
        .collect();
    secret(2).sign(
        SignaturePurpose::Roster,
        &RosterStatement::Revoke {
            key: key(number),
            keeps,
        },
    )
}

/// Returns a cluster with the admins 1 and 2, and the members 3 and 4, which 1 and 2 have admitted.
fn cluster() -> Roster {
    let created = Roster::create(&secret(ROOT), key(1), host(1)).unwrap();
    plus(
        &created,
        &[&admit(1, 2, true), &admit(1, 3, false), &admit(2, 4, false)],
    )
}

fn members(roster: &Roster) -> Vec<u64> {
    roster.names().iter().map(|name| name.as_u64()).collect()
}

#[test]
fn only_admins_admit_and_revoke() {
    let roster = cluster();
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
fn a_revoked_admin_stays_listed_but_not_as_an_admin() {
    let roster = plus(&cluster(), &[&revoke(&cluster(), 1, 2)]);
    assert_eq!(roster.hosts()[&key(2)].role, HostRole::Revoked);
    assert_eq!(
        roster
            .admins()
            .map(|admin| &admin.nickname)
            .collect::<Vec<_>>(),
        ["host1"]
    );
}

#[test]
fn a_nickname_that_is_too_long_or_controls_a_terminal_is_refused() {
    let longest = "x".repeat(MAX_NICKNAME);
    for (nickname, is_valid) in [
        (format!("{longest}x"), false),
        (longest, true),
        ("\x1b[2J".to_owned(), false),
    ] {
        let creator = Applicant {
            nickname,
            ..host(1)
        };
        assert_eq!(
            Roster::create(&secret(ROOT), key(1), creator).is_some(),
            is_valid
        );
    }
}

#[test]
fn debug_output_shows_only_the_start_of_a_key() {
    assert_eq!(
        format!("{:?}", PublicKey::from_bytes([0xab; 32])),
        "abababab…"
    );
}

#[test]
fn a_changed_record_or_one_for_another_purpose_has_no_signer() {
    let line = admit(1, 5, false);
    assert_eq!(SignaturePurpose::Roster.signer(&line), Some(key(1)));
    assert_eq!(SignaturePurpose::Policy.signer(&line), None);
    for at in 0..line.len() {
        let mut bytes = line.clone().into_bytes();
        bytes[at] ^= 1;
        assert_eq!(
            SignaturePurpose::Roster.signer(&String::from_utf8(bytes).unwrap()),
            None,
            "byte {at}"
        );
    }
}

#[test]
fn what_a_revoked_admin_signs_later_or_backdates_is_void() {
    let before = cluster();
    let revocation = revoke(&before, 1, 2);
    let late = [
        admit(2, 8, true),
        admit(8, 9, false),
        revoke(&before, 2, 3),
        admit(2, 2, true),
    ];
    let late: Vec<_> = late.iter().collect();

    // The order of arrival makes no difference.
    let after = plus(&plus(&before, &late), &[&revocation]);
    assert_eq!(after, plus(&plus(&before, &[&revocation]), &late));
    assert_eq!(members(&after), [1, 3, 4]);
    assert_eq!(
        after
            .spared()
            .map(|host| &host.nickname)
            .collect::<Vec<_>>(),
        ["host3"]
    );
    assert_eq!(
        after
            .evicted()
            .iter()
            .map(|name| name.as_u64())
            .collect::<Vec<_>>(),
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
    let roster = cluster();
    let roster = plus(&roster, &[&revoke(&roster, 2, 3)]);
    assert_eq!(members(&plus(&roster, &[&revoke(&roster, 1, 2)])), [1, 4]);
}

#[test]
fn the_recovery_key_makes_an_admin_when_two_have_revoked_each_other() {
    let roster = cluster();
    let roster = plus(&roster, &[&revoke(&roster, 1, 2), &revoke(&roster, 2, 1)]);
    assert_eq!(members(&roster), [3, 4]);

    let roster = plus(&roster, &[&admit(ROOT, 3, true), &admit(3, 5, false)]);
    assert!(roster.is_admin(key(3)) && roster.is_locked);
    assert_eq!(members(&roster), [3, 4, 5]);
}

#[test]
fn an_admin_can_answer_its_revocation_unless_the_recovery_key_has_signed_it() {
    let before = cluster();
    let revenge = [
        revoke(&before, 2, 1),
        revoke(&before, 2, 3),
        admit(2, 9, true),
    ];
    let revenge: Vec<_> = revenge.iter().collect();

    assert_eq!(
        members(&plus(&plus(&before, &[&revoke(&before, 1, 2)]), &revenge)),
        [4]
    );
    assert_eq!(
        members(&plus(
            &plus(&before, &[&revoke(&before, ROOT, 2)]),
            &revenge
        )),
        [1, 3, 4]
    );
}

#[test]
fn a_host_proves_its_membership_to_one_that_has_never_heard_of_it() {
    let old = cluster();
    let new = plus(&old, &[&admit(2, 5, true), &admit(5, 6, false)]);
    assert_eq!(old.check(key(6), &[]), Err(AdmissionRefusal::NotMember));
    assert_eq!(
        old.check(key(7), &new.chain(key(6))),
        Err(AdmissionRefusal::NotMember)
    );
    assert_eq!(old.check(key(6), &new.chain(key(6))), Ok(Some(new.clone())));

    // A stranger's revocations are not read, and admissions by a revoked admin do not count.
    let smuggled = [new.chain(key(6)), vec![revoke(&old, 2, 1)]].concat();
    assert_eq!(old.check(key(6), &smuggled), Ok(Some(new.clone())));

    let revoked = plus(&old, &[&revoke(&old, 1, 2)]);
    assert_eq!(
        revoked.check(key(6), &smuggled),
        Err(AdmissionRefusal::NotMember)
    );
    assert_eq!(
        revoked.check(key(2), &smuggled),
        Err(AdmissionRefusal::Revoked)
    );
    assert_eq!(
        plus(
            &old,
            &revoked
                .proof_of_revocation(key(2))
                .unwrap()
                .lines
                .iter()
                .collect::<Vec<_>>()
        ),
        revoked
    );
}

#[test]
fn a_revoked_admin_cannot_fill_the_roster() {
    let roster = cluster();
    let mut roster = plus(&roster, &[&revoke(&roster, 1, 2)]);
    for number in 10..30 {
        roster = plus(&roster, &[&large_revocation(number)]);
    }

    assert!(Vec::from(roster.clone()).concat().len() <= ROOM / 4);
    assert_eq!(
        members(&plus(&roster, &[&admit(1, 5, false)])),
        [1, 3, 4, 5]
    );
}

#[test]
fn revoking_an_admin_that_has_filled_the_roster_makes_room() {
    let junk = |number: u8| [admit(2, number, false), large_revocation(number)];
    let filling: Vec<_> = (10..25).flat_map(junk).collect();
    let full = plus_all(&cluster(), &filling);
    assert_eq!(plus_all(&full, &junk(30)), full);

    let revocation = full.revocation(key(2), BTreeSet::new(), |name| name.as_u64() == 4);
    let after = plus(
        &full,
        &[&secret(1).sign(SignaturePurpose::Roster, &revocation)],
    );
    assert_eq!(members(&after), [1, 3, 4]);
    assert!(size(after.records.values()) < 10_000);
}

#[test]
fn an_admin_that_is_taken_over_cannot_undo_what_it_has_confirmed() {
    let roster = cluster();
    let roster = plus(&roster, &[&admit(1, 5, true), &revoke(&roster, 1, 3)]);
    let roster = plus(
        &roster,
        &[&secret(2).sign(
            SignaturePurpose::Roster,
            &roster.confirmation(key(2)).unwrap(),
        )],
    );
    assert_eq!(roster.confirmation(key(2)), None);

    let erasure = secret(2).sign(
        SignaturePurpose::Roster,
        &RosterStatement::Revoke {
            key: key(1),
            keeps: BTreeSet::new(),
        },
    );

    // Host 3 stays out, and host 5 an admin, whose revocation of host 2 then stands.
    assert_eq!(members(&plus(&roster, &[&erasure])), [2, 4, 5]);
    assert_eq!(
        members(&plus(&roster, &[&erasure, &revoke(&roster, 5, 2)])),
        [1, 4, 5]
    );
}

#[test]
fn the_roster_counts_the_uses_of_a_token_and_a_revocation_ends_it() {
    let id = key(9).fingerprint();
    let invitation = |uses| Invitation {
        absence: None,
        grants: Default::default(),
        id,
        uses,
        expires: 1,
        is_admin: false,
    };
    let used = RosterStatement::Admit {
        ephemeral: None,
        grants: Default::default(),
        key: key(5),
        host: host(5),
        admin: false,
        token: Some(id),
    };

    let roster = plus(
        &cluster(),
        &[&secret(1).sign(SignaturePurpose::Roster, &used)],
    );
    assert_eq!(
        [1, 3].map(|uses| invitation(uses).check(0, &roster)),
        [Err(AdmissionRefusal::UsedToken), Ok(2)]
    );

    let roster = plus(&roster, &[&revoke(&roster, 2, 5)]);
    assert_eq!(
        invitation(3).check(0, &roster),
        Err(AdmissionRefusal::BurntToken)
    );
}

#[test]
fn a_token_is_refused_unless_it_is_complete() {
    let hash = key(1).fingerprint();
    let token = |address: &str| JoinToken {
        cluster: hash,
        issuer: hash,
        secret: Hex(*hash.as_bytes()),
        addresses: vec![address.to_owned(), "[::1]:1".to_owned()],
        settings: Vec::new(),
    };
    let text = token("host1").encode();
    assert!(text.parse() == Ok(token("host1")));
    assert!((0..text.len()).all(|length| text[..length].parse::<JoinToken>().is_err()));
    assert!(
        token("--no-password")
            .encode()
            .parse::<JoinToken>()
            .is_err()
    );

    // Settings follow the last address.
    let with = |settings: &str| {
        let mut forged = token("host1");
        forged.addresses.push(format!("host2 {settings}"));
        forged.encode().parse::<JoinToken>()
    };
    let all = "port=7000 ipalloc-range=10.2.0.0/16 ipalloc-default-subnet=10.2.1.0/24 ipalloc-range6=fd00::/64 \
               dns-domain=a.test. trusted-subnets=10.0.0.0/8,fd01::/64";
    let complete = with(all).unwrap();
    assert!(complete.encode().parse() == with(all));
    assert_ne!(complete.proof(), with("port=7001").unwrap().proof());

    let settings = complete.settings;
    assert_eq!(
        settings
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" "),
        all
    );

    for forged in [
        "-H=tcp://:1",
        "http-addr=:1",
        "port=1\n-H",
        "dns-domain=$(id)",
        "port",
    ] {
        assert!(with(forged).is_err(), "{forged}");
    }
}

#[test]
fn ended_invitations_make_room_and_valid_ones_do_not() {
    let new = |expires| Invitation {
        absence: None,
        grants: Default::default(),
        id: key(1).fingerprint(),
        uses: 1,
        expires,
        is_admin: false,
    };
    let mut all = Vec::new();
    let roster = cluster();
    assert!((0..1000).all(|_| new(5).add_to(&mut all, 10, &roster)));

    let mut added = 0;
    for _ in 0..1000 {
        added += usize::from(new(20).add_to(&mut all, 10, &roster));
    }
    assert_eq!(added, all.len());

    assert_eq!(
        (new(5).check(5, &roster), new(5).check(4, &roster)),
        (Err(AdmissionRefusal::ExpiredToken), Ok(1))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Hosts admit and revoke, each with what it has heard. In the end all hear everything, in any
    /// order.
    #[test]
    fn all_hosts_agree_and_the_revocations_of_a_member_hold(steps in prop::collection::vec((1..7_u8, 1..7_u8, 0..4_u8), 1..24)) {
        let mut views = vec![cluster(); 7];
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
            views[usize::from(by)] = plus_all(view, &lines);
        }
        let merge = |all: Roster, view: &Roster| plus_all(&all, &Vec::from(view.clone()));
        let all = views.iter().fold(cluster(), merge);
        prop_assert_eq!(&all, &views.iter().rev().fold(cluster(), merge));

        for (by, other) in revocations {
            prop_assert!(!all.is_admin(key(by)) || all.member(key(other)).is_none());
        }
    }
}

#[test]
fn a_chosen_peer_name_brings_only_the_addresses_of_a_host_with_the_same_rights() {
    let before = cluster();
    let roster = plus(&before, &[&revoke(&before, 1, 2), &revoke(&before, 1, 3)]);
    let inherits = |is_admin, project: Option<&str>| {
        let invitation = Invitation {
            id: Fingerprint::from_bytes(Digest::hash_of(b"token").prefix()),
            uses: 1,
            expires: 0,
            is_admin,
            absence: None,
            grants: Grants {
                projects: project.map(str::to_owned).into_iter().collect(),
                ..Grants::default()
            },
        };
        // A former admin, a former member, and a host that never had a key.
        [2, 3, 9].map(|number| invitation.may_inherit(&roster, host(number).name))
    };
    assert_eq!(inherits(true, None), [true, true, true]);
    assert_eq!(inherits(false, None), [false, true, true]);
    assert_eq!(inherits(false, Some("ci")), [false, false, false]);
}
