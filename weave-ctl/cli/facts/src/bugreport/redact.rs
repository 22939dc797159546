//! Removes secrets from a bug report. They can appear in messages when a user has put them in the
//! wrong place, for example by giving a token as a peer address.

use std::cmp::Reverse;
use std::fs;

use regex::Regex;
use weave_client::Env;
use weave_os::file::IfFound as _;
use weave_types::file_names::{PASSWORD, PREVIOUS_PASSWORD};

const REDACTED: &str = "[redacted]";
/// Shorter passwords are not redacted. They may occur in ordinary text, where a reader could guess
/// them from the redacted gaps.
const MIN_PASSWORD_LENGTH: usize = 10;

/// Patterns of secrets. The first capture group is the text to keep before the secret, and the
/// optional second group is the text to keep after it.
const PATTERNS: [&str; 7] = [
    r"((?i-u:WEAVE[0-9]+-|WEAVE-RECOVERY-))[A-Za-z0-9_-]{32,}",
    r#"(://)[^ \n"]+(@)"#,
    r"((?i-u:(?:password|secret|token)=|bearer )).+",
    // systemd quotes the lines of /etc/default/weave that it cannot use.
    r"(environment assignment).+",
    // JSON Web Tokens, such as those of Kubernetes service accounts.
    r"()eyJ[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+",
    r"(-----BEGIN [A-Z ]*PRIVATE KEY-----)[^-]+",
    // IPsec keys, in case a version of `ip` ignores `nokeys`.
    r"(0x)[0-9a-f]{32,}",
];

/// Returns the passwords of this host.
pub(super) fn passwords(env: &Env) -> Vec<String> {
    let mut all = vec![env.password.as_bytes().to_vec()];
    for directory in [&env.paths.data_dir, &env.paths.run_dir] {
        for file in [PASSWORD, PREVIOUS_PASSWORD].map(|name| directory.join(name)) {
            match fs::read(&file).if_found() {
                Ok(password) => all.extend(password),
                // Only root has access to the passwords.
                Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {}
                Err(error) => weave_client::output::note(&format!(
                    "WARNING: cannot read {} ({error}): check that the archive does not contain that password.",
                    file.display()
                )),
            }
        }
    }

    let texts = all
        .iter()
        .map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
    texts.collect()
}

/// Filter for all text in the archive.
pub(super) struct Redactor {
    passwords: Vec<String>,
    patterns: Vec<Regex>,
}

impl Redactor {
    pub(super) fn new(mut passwords: Vec<String>) -> Result<Self, regex::Error> {
        passwords.retain(|password| password.len() >= MIN_PASSWORD_LENGTH);
        let escaped: Vec<_> = passwords
            .iter()
            .map(|password| password.replace('\\', r"\\").replace('"', "\\\""))
            .collect();
        passwords.extend(escaped);
        // Redact the longest password first, because one password may contain another.
        passwords.sort_by_key(|password| Reverse(password.len()));

        let patterns = PATTERNS
            .into_iter()
            .map(Regex::new)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            passwords,
            patterns,
        })
    }

    pub(super) fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for password in &self.passwords {
            text = text.replace(password, REDACTED);
        }
        for pattern in &self.patterns {
            text = pattern
                .replace_all(&text, format!("$1{REDACTED}$2"))
                .into_owned();
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_go_and_the_text_around_them_stays() -> Result<(), regex::Error> {
        let passwords = ["weave", "long enough", "long enough\"2"];
        let redactor = Redactor::new(passwords.map(str::to_owned).into())?;
        let key = "0a".repeat(20);

        for (text, secret) in [
            ("weave: peer # is unknown", "long enough\\\"2"),
            ("peer weave1-#:6783", &key),
            ("WEAVE-RECOVERY-#", &key),
            ("tcp://#@proxy:3128/ failed", "me:p@ss/word"),
            ("WEAVE_PASSWORD=#\nnext", "\"a b\""),
            ("Authorization: Bearer #", "abc"),
            ("got #, refused", "eyJh.eyJp.c2ln"),
            ("-----BEGIN EC PRIVATE KEY-----#-----END", "\nMHc+\nAQ==\n"),
            ("spi 0x00000100 aead rfc4106(gcm(aes)) 0x# 128", &key),
        ] {
            assert_eq!(
                redactor.redact(&text.replace('#', secret)),
                text.replace('#', REDACTED)
            );
        }

        Ok(())
    }
}
