//! Reads the arguments of a command that is passed on to Compose. No I/O.

use std::collections::BTreeSet;

use weave_release::goal::Consent;

use crate::Failure;

/// Options of the forwarded commands whose value is the next argument.
const OPTIONS_WITH_VALUE: [&str; 28] = [
    "--cap-add",
    "--cap-drop",
    "--entrypoint",
    "--env",
    "--env-from-file",
    "--filter",
    "--format",
    "--index",
    "--label",
    "--name",
    "--policy",
    "--publish",
    "--pull",
    "--since",
    "--status",
    "--tail",
    "--timeout",
    "--until",
    "--user",
    "--volume",
    "--workdir",
    "-e",
    "-l",
    "-n",
    "-p",
    "-u",
    "-v",
    "-w",
];

/// The arguments of one command, without weave's own options.
#[derive(Clone, Debug, Default)]
pub(super) struct Arguments {
    pub words: Vec<String>,
    /// Positions of the words that name services.
    pub service_positions: Vec<usize>,
    /// Values of `--without`.
    pub without: BTreeSet<String>,
    /// Value of `--host`.
    pub host: Option<String>,
    /// The flags of `run` that lift a refusal.
    pub consent: Consent,
}

impl Arguments {
    pub fn parse(command: &str, given: &[String]) -> Result<Self, Failure> {
        let mut parsed = Self::default();
        let mut given = given.iter();

        while let Some(word) = given.next() {
            let (name, attached) = word
                .split_once('=')
                .map_or((word.as_str(), None), |(name, value)| (name, Some(value)));

            let mut value = || {
                let value = attached.or_else(|| given.next().map(String::as_str));
                value.ok_or_else(|| failure!("{name} needs a value."))
            };
            if name == "--host" {
                parsed.host = Some(value()?.to_owned());
                continue;
            }
            if let Some(list) = parsed.list_for(command, name) {
                list.extend(value()?.split(',').map(str::to_owned));
                continue;
            }

            parsed.words.push(word.clone());
            if takes_value(command, word) {
                parsed.words.extend(given.next().cloned());
            } else if !word.starts_with('-') {
                parsed.service_positions.push(parsed.words.len() - 1);

                // `exec` and `run` take a single service. The words after it are the command for the container.
                if matches!(command, "exec" | "run") {
                    parsed.words.extend(given.by_ref().cloned());
                }
            }
        }

        Ok(parsed)
    }

    /// Returns the list that one of weave's own options adds to.
    fn list_for(&mut self, command: &str, option: &str) -> Option<&mut BTreeSet<String>> {
        match (command, option) {
            (_, "--without") => Some(&mut self.without),
            ("run", "--keep") => Some(&mut self.consent.keep),
            ("run", "--downgrade") => Some(&mut self.consent.downgrade),
            ("run", "--overwrite") => Some(&mut self.consent.overwrite),
            ("run", "--new-volumes") => Some(&mut self.consent.new_volumes),
            ("run", "--unset") => Some(&mut self.consent.unset),
            _ => None,
        }
    }

    pub fn services(&self) -> impl Iterator<Item = &String> + Clone {
        self.service_positions
            .iter()
            .map(|position| &self.words[*position])
    }

    /// Returns the words that precede the first service.
    fn leading(&self) -> &[String] {
        &self.words[..self
            .service_positions
            .first()
            .copied()
            .unwrap_or(self.words.len())]
    }

    pub fn has_option(&self, name: &str) -> bool {
        self.leading().iter().any(|word| word == name)
    }

    /// Returns the values of an option that precede the service's name. `names` are its short and its
    /// long form.
    pub fn option_values(&self, names: [&str; 2]) -> Vec<&str> {
        let mut values = Vec::new();
        let mut words = self.leading().iter();

        while let Some(word) = words.next() {
            if names.contains(&word.as_str()) {
                values.extend(words.next().map(String::as_str));
            } else if let Some((_, value)) = word
                .split_once('=')
                .filter(|(name, _)| names.contains(name))
            {
                values.push(value);
            }
        }

        values
    }
}

fn takes_value(command: &str, option: &str) -> bool {
    matches!((command, option), ("restart" | "stop", "-t")) || OPTIONS_WITH_VALUE.contains(&option)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn services_and_servers_are_told_from_values_and_from_the_command_for_the_container() {
        // The line, and then its services, the servers that it names, and what Compose gets.
        for (line, expected) in [
            ("logs -t db", "db||-t db"),
            (
                "restart -t 5 db --without a,b web",
                "db web|a b|-t 5 db web",
            ),
            (
                "exec -u web --host=a db ping --host web",
                "db|a|-u web db ping --host web",
            ),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let parsed = Arguments::parse(&words[0], &words[1..]).unwrap();

            let join = crate::project::join;
            let found = [
                join(parsed.services().collect::<Vec<_>>(), " "),
                join(parsed.without.iter().chain(&parsed.host).collect(), " "),
                parsed.words.join(" "),
            ];
            assert_eq!(found.join("|"), expected);
        }
    }
}
