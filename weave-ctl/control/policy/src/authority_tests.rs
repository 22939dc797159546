//! Records that a member which has been taken over sends.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use weave_membership::roster::{
    Applicant, Credentials, Digest, Hex, Roster, RosterStatement, SecretKey, SignaturePurpose,
};
use weave_mesh::records::OriginStanding;
use weave_mesh::records::Provenance;
use weave_types::name::PeerName;

use crate::records::{CheckedRecord, Endpoint, PolicyRecords};
use crate::workload::Workload;
use crate::yaml;

const ADMIN: u8 = 1;
const MEMBER: u8 = 2;
const OBSERVER: u8 = 3;

fn secret(number: u8) -> SecretKey {
    Hex([number; 32]).into()
}

fn name(number: u8) -> PeerName {
    PeerName::from_u64(number.into()).unwrap()
}

fn applicant(number: u8) -> Applicant {
    Applicant {
        name: name(number),
        nickname: String::new(),
    }
}

/// Returns the record in which the admin admits a host as a member.
fn admit_member(number: u8) -> String {
    let statement = RosterStatement::Admit {
        ephemeral: None,
        grants: Default::default(),
        key: secret(number).public(),
        host: applicant(number),
        admin: false,
        token: None,
    };
    secret(ADMIN).sign(SignaturePurpose::Roster, &statement)
}

/// Returns a roster in which the member and the observer are the only other hosts.
fn roster(is_locked: bool) -> Roster {
    let create = if is_locked {
        Roster::create
    } else {
        Roster::create_unlocked
    };
    let created = create(&secret(0), secret(ADMIN).public(), applicant(ADMIN)).unwrap();
    created
        .with(
            [admit_member(MEMBER), admit_member(OBSERVER)]
                .iter()
                .map(String::as_str),
        )
        .unwrap()
}

/// Returns the records of a host that calls itself `origin`, signs with the key `signer`, and obeys
/// no rule.
fn publisher(origin: u8, signer: Option<u8>) -> PolicyRecords {
    let mut records = PolicyRecords::restore(name(origin), 1, [].into_iter());
    if let Some(signer) = signer {
        records.set_credentials(Arc::new(Credentials::new(secret(signer), roster(false))));
    }
    records
}

/// Returns an observer that has been sent all these records.
fn observe(sent: &PolicyRecords) -> PolicyRecords {
    let mut records = PolicyRecords::restore(name(OBSERVER), 1, [].into_iter());
    records.set_credentials(Arc::new(Credentials::new(secret(OBSERVER), roster(true))));
    for entry in sent.entries.values() {
        let _may_be_refused = records.merge(
            CheckedRecord::decode(&entry.line, 1).unwrap(),
            Provenance::FirstHand,
        );
    }
    records
}

fn apply(records: &mut PolicyRecords) {
    let text = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: p}, spec: {podSelector: {}}}";
    records.apply(1, yaml::parse("p", text).unwrap()).unwrap();
}

#[test]
fn only_documents_that_an_admin_has_signed_count() {
    for (origin, signer, counts) in [
        (ADMIN, Some(ADMIN), true),
        (MEMBER, Some(MEMBER), false),
        (ADMIN, Some(MEMBER), false),
        (ADMIN, None, false),
    ] {
        let mut sent = publisher(origin, signer);
        apply(&mut sent);
        assert_eq!(
            observe(&sent).documents().count(),
            usize::from(counts),
            "{origin} {signer:?}"
        );
    }
}

#[test]
fn labels_count_only_from_their_host_and_for_its_own_addresses() {
    let prefix = |text: &str| text.parse().unwrap();
    let allowed = weave_types::allowed::AllowedAddresses {
        owners: [
            (prefix("10.32.0.1"), name(ADMIN)),
            (prefix("10.32.0.2"), name(MEMBER)),
        ]
        .into(),
        grants: [(name(MEMBER), prefix("192.0.2.2"))].into(),
        ..Default::default()
    };

    for (origin, signer, address, counts) in [
        (MEMBER, Some(MEMBER), "10.32.0.2", true),
        (MEMBER, Some(MEMBER), "10.32.0.1", false),
        (ADMIN, Some(MEMBER), "10.32.0.1", false),
        (ADMIN, None, "10.32.0.1", false),
        (MEMBER, Some(MEMBER), "192.0.2.1", false),
        (MEMBER, Some(MEMBER), "192.0.2.2", true),
    ] {
        let workload = Workload {
            name: "c".to_owned(),
            namespace: "default".to_owned(),
            ..Workload::default()
        };
        let endpoint = Endpoint {
            addresses: vec![address.parse().unwrap()],
            ..Endpoint::of_container(workload)
        };
        let mut sent = publisher(origin, signer);
        sent.set_endpoints(1, [(0, endpoint)].into_iter()).unwrap();

        let received = observe(&sent);
        let credible = received.credible_endpoints(
            1,
            |_| OriginStanding::Present,
            |_| None,
            Some(&allowed),
            |_| true,
        );
        let count = credible
            .iter()
            .flat_map(|endpoint| &endpoint.addresses)
            .count();
        assert_eq!(count, usize::from(counts), "{origin} {signer:?} {address}");
    }
}

#[test]
fn the_creator_keeps_its_earlier_policies() {
    let mut records = publisher(ADMIN, None);
    apply(&mut records);

    let host = Applicant {
        name: name(ADMIN),
        nickname: String::new(),
    };
    let alone = Roster::create(&secret(0), secret(ADMIN).public(), host).unwrap();
    records.set_credentials(Arc::new(Credentials::new(secret(ADMIN), alone)));
    assert_eq!(observe(&records).documents().count(), 1);
}

fn directory(
    records: &mut PolicyRecords,
    now: u64,
    has_file: bool,
) -> Result<(), crate::error::PolicyError> {
    let text = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: p}, spec: {podSelector: {}}}";
    let file = has_file.then(|| {
        (
            "p.yaml".to_owned(),
            Some(yaml::parse("p.yaml", text).unwrap()),
        )
    });
    records.set_directory(now, &file.into_iter().collect())
}

fn copy(from: &PolicyRecords, to: &mut PolicyRecords) {
    for entry in from.entries.values() {
        to.merge(
            CheckedRecord::decode(&entry.line, u64::MAX).unwrap(),
            Provenance::FirstHand,
        )
        .unwrap();
    }
}

#[test]
fn a_file_that_has_moved_to_an_admin_leaves_no_policy_behind() {
    let mut member = publisher(MEMBER, Some(MEMBER));
    let mut admin = publisher(ADMIN, Some(ADMIN));
    directory(&mut member, 1, true).unwrap();

    let lock = secret(ADMIN).sign(
        SignaturePurpose::Roster,
        &RosterStatement::Lock {
            keeps: member.unauthorised(&roster(false)),
        },
    );
    let locked = roster(false).with([lock.as_str()].into_iter()).unwrap();
    member.set_credentials(Arc::new(Credentials::new(secret(MEMBER), locked.clone())));
    admin.set_credentials(Arc::new(Credentials::new(secret(ADMIN), locked)));

    copy(&member, &mut admin);
    directory(&mut member, 2, false).unwrap();
    assert_eq!(admin.documents().count(), 1);

    directory(&mut admin, 3, true).unwrap();
    directory(&mut admin, 4, false).unwrap();
    assert_eq!(admin.documents().count(), 0);
}

#[test]
fn an_answer_to_a_revocation_removes_no_policy() {
    let mut sent = publisher(ADMIN, Some(ADMIN));
    apply(&mut sent);
    let mut observer = observe(&sent);

    let sign = |by, statement| secret(by).sign(SignaturePurpose::Roster, &statement);
    let key = secret(MEMBER).public();
    let host = Applicant {
        name: name(MEMBER),
        nickname: String::new(),
    };
    let lines = [
        sign(
            0,
            RosterStatement::Admit {
                ephemeral: None,
                grants: Default::default(),
                key,
                host,
                admin: true,
                token: None,
            },
        ),
        sign(
            ADMIN,
            RosterStatement::Revoke {
                key,
                keeps: [].into(),
            },
        ),
        sign(
            MEMBER,
            RosterStatement::Revoke {
                key: secret(ADMIN).public(),
                keeps: roster(true)
                    .chain(secret(OBSERVER).public())
                    .iter()
                    .map(|line| Digest::hash_of(line.as_bytes()))
                    .collect(),
            },
        ),
    ];

    let contested = roster(true).with(lines.iter().map(String::as_str)).unwrap();
    observer.set_credentials(Arc::new(Credentials::new(secret(OBSERVER), contested)));
    assert_eq!(observer.documents().count(), 1);
}

#[test]
fn records_are_asked_for_again_only_after_some_have_become_void() {
    let mut records = publisher(MEMBER, None);
    apply(&mut records);
    let locked = Arc::new(Credentials::new(secret(MEMBER), roster(true)));
    assert!(records.set_credentials(Arc::clone(&locked)));
    assert!(!records.set_credentials(locked));
}
