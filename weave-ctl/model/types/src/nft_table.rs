//! Desired content of an nftables table, and the script that takes the kernel from one version of
//! it to the next.
//!
//! Whatever grows with the number of containers, addresses or ports belongs in a set or map. A
//! packet then passes a fixed number of rules, and a change touches only the elements that differ.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{Debug, Display};

use crate::text::Append as _;

/// Chains, sets and maps of one table.
#[derive(Clone, Debug, Default)]
pub struct TableContent {
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, Set>,
    /// Numbers that [`Self::name`] has given out for this version, and for the one before.
    numbers: HashMap<String, u64>,
    earlier_numbers: HashMap<String, u64>,
    last_number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Chain {
    /// Type, hook and priority of a base chain.
    hook: Option<String>,
    rules: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    /// `set` or `map`.
    keyword: &'static str,
    /// Type and flags.
    declaration: String,
    /// The rest of each element by its key, which is empty except in a map.
    elements: BTreeMap<String, String>,
}

impl TableContent {
    /// Returns an empty content in which [`Self::name`] yields the same names as in this one.
    #[must_use]
    pub fn next_version(&self) -> Self {
        Self {
            earlier_numbers: self.numbers.clone(),
            last_number: self.last_number,
            ..Self::default()
        }
    }

    /// Returns whether there is no chain, so that the table would have no effect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Returns `prefix` with a number that no other `key` has ever had.
    pub fn name(&mut self, prefix: &str, key: impl Debug) -> String {
        let entry = self.numbers.entry(format!("{prefix} {key:?}"));
        let number = entry.or_insert_with_key(|key| {
            self.earlier_numbers.get(key).copied().unwrap_or_else(|| {
                self.last_number += 1;
                self.last_number
            })
        });

        format!("{prefix}{number}")
    }

    /// Adds a chain that is reached by jumps. `rules` has one on each line.
    pub fn chain(&mut self, name: &str, rules: impl Into<String>) {
        let (hook, rules) = (None, rules.into());
        self.chains.insert(name.to_owned(), Chain { hook, rules });
    }

    /// Adds a base chain that accepts by default. `kind` is `filter` or `nat`.
    pub fn base_chain(
        &mut self,
        name: &str,
        (kind, hook, priority): (&str, &str, i32),
        rules: impl Into<String>,
    ) {
        let chain = Chain {
            hook: Some(format!("type {kind} hook {hook} priority {priority};")),
            rules: rules.into(),
        };
        self.chains.insert(name.to_owned(), chain);
    }

    /// Adds a set whose elements may change, and returns the expression that refers to it.
    pub fn set(
        &mut self,
        name: &str,
        key_type: &str,
        keys: impl IntoIterator<Item = impl Display>,
    ) -> String {
        let elements = keys.into_iter().map(|key| (key.to_string(), String::new()));
        self.add_set("set", name, format!("type {key_type};"), elements)
    }

    /// Adds a map, and returns the expression that refers to it. `types` is `KEY : VALUE`.
    pub fn map(
        &mut self,
        name: &str,
        types: &str,
        entries: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> String {
        let entries = entries.into_iter();
        let elements = entries.map(|(key, value)| (key.to_string(), format!(" : {value}")));
        self.add_set("map", name, format!("type {types};"), elements)
    }

    /// Returns an expression that matches any of these ranges, which must not overlap; `None` if
    /// there are none. Rules with the same ranges share one set, and other ranges get a new one.
    pub fn ranges<T: Display + PartialEq>(
        &mut self,
        key_type: &str,
        ranges: impl IntoIterator<Item = (T, T)>,
    ) -> Option<String> {
        let text = |(first, last): (T, T)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        };
        let mut ranges: Vec<String> = ranges.into_iter().map(text).collect();
        if ranges.len() <= 1 {
            return ranges.pop();
        }

        // One string for all elements is faster to compare, and they are only ever added together.
        let all = ranges.join(", ");
        let name = self.name("ranges", &all);
        let declaration = format!("type {key_type}; flags interval;");
        Some(self.add_set("set", &name, declaration, [(all, String::new())]))
    }

    fn add_set(
        &mut self,
        keyword: &'static str,
        name: &str,
        declaration: String,
        elements: impl IntoIterator<Item = (String, String)>,
    ) -> String {
        let set = Set {
            keyword,
            declaration,
            elements: elements.into_iter().collect(),
        };
        self.sets.insert(name.to_owned(), set);

        format!("@{name}")
    }

    /// Returns the script that changes `earlier` into this content, which is empty if they are
    /// equal. `table` is the family and the name. A chain or set that both have must have the same
    /// hook or type in both.
    #[must_use]
    pub fn changes_since(&self, earlier: &Self, table: &str) -> String {
        let mut script = String::new();

        // Rules and verdict maps can only refer to chains that exist.
        for (name, chain) in &self.chains {
            match (earlier.chains.get(name), &chain.hook) {
                (Some(old), _) if old == chain => {}
                (Some(_), _) => writeln!(script, "flush chain {table} {name}"),
                (None, Some(hook)) => writeln!(script, "add chain {table} {name} {{ {hook} }}"),
                (None, None) => writeln!(script, "add chain {table} {name}"),
            }
        }
        for (name, set) in &self.sets {
            set.write_changes(
                &mut script,
                earlier.sets.get(name),
                &format!("{table} {name}"),
            );
        }

        for (name, chain) in &self.chains {
            if earlier.chains.get(name) != Some(chain) {
                let rules = chain.rules.lines().map(str::trim);
                for rule in rules.filter(|rule| !rule.is_empty()) {
                    writeln!(script, "add rule {table} {name} {rule}");
                }
            }
        }

        script + &self.removals_since(earlier, table)
    }

    /// Returns the commands that delete the chains and sets which only `earlier` has. Nothing may
    /// refer to either by then, so they are emptied first.
    fn removals_since(&self, earlier: &Self, table: &str) -> String {
        let chains = earlier.chains.keys();
        let chains = chains.filter(|name| !self.chains.contains_key(*name));
        let mut script = String::new();

        for name in chains.clone() {
            writeln!(script, "flush chain {table} {name}");
        }
        for (name, Set { keyword, .. }) in &earlier.sets {
            if !self.sets.contains_key(name) {
                if *keyword == "map" {
                    writeln!(script, "flush map {table} {name}");
                }
                writeln!(script, "delete {keyword} {table} {name}");
            }
        }
        for name in chains {
            writeln!(script, "delete chain {table} {name}");
        }

        script
    }
}

impl Set {
    fn write_changes(&self, script: &mut String, earlier: Option<&Self>, path: &str) {
        let added = self
            .lacking_in(earlier)
            .map(|(key, rest)| format!("{key}{rest}"));
        let added = added.collect::<Vec<_>>().join(", ");

        let Some(earlier) = earlier else {
            write!(
                script,
                "add {} {path} {{ {}",
                self.keyword, self.declaration
            );
            if !added.is_empty() {
                write!(script, " elements = {{ {added} }};");
            }
            return writeln!(script, " }}");
        };

        let removed = earlier.lacking_in(Some(self)).map(|(key, _)| key.as_str());
        let removed = removed.collect::<Vec<_>>().join(", ");
        for (command, elements) in [("delete", removed), ("add", added)] {
            if !elements.is_empty() {
                writeln!(script, "{command} element {path} {{ {elements} }}");
            }
        }
    }

    /// Returns the elements that `other` doesn't have, or maps to another value.
    fn lacking_in<'a>(
        &'a self,
        other: Option<&'a Self>,
    ) -> impl Iterator<Item = (&'a String, &'a String)> {
        let is_equal = other == Some(self);
        let elements = self.elements.iter().take_while(move |_| !is_equal);

        elements
            .filter(move |(key, rest)| other.and_then(|set| set.elements.get(*key)) != Some(rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(earlier: &TableContent, clients: &[u8], ports: &[(u16, u16)]) -> TableContent {
        let mut content = earlier.next_version();
        let clients = clients.iter().map(|last| format!("10.0.0.{last}"));
        let clients = content.set("clients", "ipv4_addr", clients);
        let ports = content.ranges("inet_service", ports.iter().copied());
        let rule = ports.map(|ports| format!("ip saddr {clients} tcp dport {ports} drop"));
        content.base_chain("input", ("filter", "input", 0), rule.unwrap_or_default());

        content
    }

    #[test]
    fn only_what_differs_is_written() {
        let ports = [(22, 22), (80, 90)];
        let first = version(&TableContent::default(), &[1, 2], &ports);
        assert_eq!(
            version(&first, &[1, 2], &ports).changes_since(&first, "ip t"),
            ""
        );

        let second = version(&first, &[2, 3], &ports);
        assert_eq!(
            second.changes_since(&first, "ip t"),
            "delete element ip t clients { 10.0.0.1 }\nadd element ip t clients { 10.0.0.3 }\n"
        );

        let third = version(&second, &[2, 3], &[(22, 22), (443, 443)]);
        assert_eq!(
            third.changes_since(&second, "ip t"),
            "flush chain ip t input\n\
             add set ip t ranges2 { type inet_service; flags interval; elements = { 22, 443 }; }\n\
             add rule ip t input ip saddr @clients tcp dport @ranges2 drop\n\
             delete set ip t ranges1\n"
        );
    }
}
