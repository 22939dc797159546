//! A command line.

use std::collections::BTreeSet;
use std::fmt;

use weave_release::Services;
use weave_release::goal::Consent;
use weave_release::ledger::ReleaseNumber;

use crate::server::host_name;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// For one service with its dependencies, or else for all.
    Up(Option<String>),
    Rollback(Option<ReleaseNumber>),
    Down {
        service: Option<String>,
        has_volumes: bool,
    },
    Pull,
}

/// The directory in which a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directory {
    Own,
    /// That of another project, with the same name.
    Namesake,
    /// A clone of the project, with another name.
    RenamedClone,
}

#[derive(Clone, Debug)]
pub struct Invocation {
    pub verb: Verb,
    pub directory: Directory,
    pub is_dry_run: bool,
    pub without: BTreeSet<usize>,
    pub consent: Consent,
}

impl From<Verb> for Invocation {
    fn from(verb: Verb) -> Self {
        Self {
            verb,
            directory: Directory::Own,
            is_dry_run: false,
            without: BTreeSet::new(),
            consent: Consent::default(),
        }
    }
}

impl Invocation {
    /// Returns what follows `weave compose`.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let (verb, operand, has_volumes) = match &self.verb {
            Verb::Up(service) => ("up", service.clone(), false),
            Verb::Rollback(number) => ("rollback", number.map(|number| number.to_string()), false),
            Verb::Down {
                service,
                has_volumes,
            } => ("down", service.clone(), *has_volumes),
            Verb::Pull => ("pull", None, false),
        };
        let mut arguments = vec![verb.to_owned()];

        let consent = &self.consent;
        let without: Services = self.without.iter().map(|host| host_name(*host)).collect();
        for (option, values) in [
            ("--without", &without),
            ("--new-volumes", &consent.new_volumes),
            ("--downgrade", &consent.downgrade),
            ("--keep", &consent.keep),
            ("--overwrite", &consent.overwrite),
            ("--unset", &consent.unset),
        ] {
            for value in values {
                arguments.extend([option.to_owned(), value.clone()]);
            }
        }

        for (flag, is_set) in [
            ("--volumes", has_volumes),
            ("--dry-run", self.is_dry_run),
            ("--allow-behind", consent.allows_behind),
        ] {
            arguments.extend(is_set.then(|| flag.to_owned()));
        }
        arguments.extend(operand);
        arguments
    }
}

impl fmt::Display for Invocation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.arguments().join(" "))?;

        match self.directory {
            Directory::Own => Ok(()),
            other => write!(formatter, " in {other:?}"),
        }
    }
}
