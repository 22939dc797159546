//! Body of the fuzz target for the roster in `tests/fuzz/`. It takes any bytes, and must not panic.

use weave_types::name::PeerName;

use crate::roster::setting::ClusterSetting;
use crate::roster::token::JoinToken;
use crate::roster::{Applicant, Digest, Hex, Roster, RosterStatement, SecretKey, SignaturePurpose};

/// Returns the recovery key of [`roster`], and three hosts.
fn keys() -> [SecretKey; 4] {
    [0, 1, 2, 3].map(|seed| Hex([seed; 32]).into())
}

fn applicant(number: u8) -> Applicant {
    Applicant {
        name: PeerName::from_bytes(&[2, 0, 0, 0, 0, number])
            .unwrap_or_else(|| unreachable!("it is not zero")),
        nickname: String::new(),
    }
}

/// Signs the statement that follows the first byte of a line, with the key that this byte selects.
fn sign_line(keys: &[SecretKey; 4], line: &str) -> Option<String> {
    let statement: RosterStatement = serde_json::from_str(line.get(1..)?).ok()?;
    Some(keys[usize::from(line.as_bytes()[0] % 4)].sign(SignaturePurpose::Roster, &statement))
}

/// Reads lines as records of a roster and as a token. No fuzzer finds a signature, so those that
/// are statements are signed first, by the key that their first byte selects. The result must not
/// depend on their order.
pub fn roster(data: &[u8]) {
    static KEYS: std::sync::LazyLock<[SecretKey; 4]> = std::sync::LazyLock::new(keys);
    static CREATED: std::sync::LazyLock<Option<Roster>> =
        std::sync::LazyLock::new(|| Roster::create(&KEYS[0], KEYS[1].public(), applicant(1)));

    let (text, Some(created)) = (String::from_utf8_lossy(data), &*CREATED) else {
        return;
    };

    let lines: Vec<_> = text
        .lines()
        .take(8)
        .map(|line| sign_line(&KEYS, line).unwrap_or(line.to_owned()))
        .collect();

    let next = created.with(lines.iter().map(String::as_str));
    assert_eq!(next, created.with(lines.iter().rev().map(String::as_str)));
    if let Some(next) = next {
        assert_eq!(Roster::try_from(Vec::from(next.clone())), Ok(next));
    }

    if let Ok(token) = text.parse::<JoinToken>() {
        assert!(token.encode().parse() == Ok(token));
    }
}

/// Returns valid inputs of [`roster`].
#[must_use]
pub fn roster_inputs() -> Vec<Vec<u8>> {
    let [_, first, second, _] = keys().map(|key| key.public());
    let keeps = [Digest::from_bytes(*first.as_bytes())].into();
    let hash = first.fingerprint();
    let statements = [
        (
            1,
            RosterStatement::Admit {
                ephemeral: None,
                grants: Default::default(),
                key: second,
                host: applicant(2),
                admin: true,
                token: None,
            },
        ),
        (
            1,
            RosterStatement::Revoke {
                key: second,
                keeps: [].into(),
            },
        ),
        (2, RosterStatement::Revoke { key: first, keeps }),
    ];
    let lines = statements.map(|(by, statement)| format!("{by}{}\n", serde_json::json!(statement)));

    let token = JoinToken {
        cluster: hash,
        issuer: hash,
        secret: Hex(*hash.as_bytes()),
        addresses: vec!["host1:6783".to_owned()],
        settings: vec![ClusterSetting::Port(7000), ClusterSetting::Range(None)],
    };
    let hello = format!(
        r#"{{"join":["{hash}",{}]}}"#,
        serde_json::json!(applicant(2))
    );

    vec![lines.concat().into(), token.encode().into(), hello.into()]
}
