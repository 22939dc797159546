//! Text output of the `weave policy` commands, as `Display` implementations of the API's responses.
//! Warnings are left out, because the command prints them separately to standard error.

use std::collections::BTreeMap;
use std::fmt;

use weave_types::table;

use super::{
    AppliedDocument, ConnectionVerdict, ContainerRules, DenialList, DeniedConnection, DeniedEnd,
    DocumentName, ListedDocument, OverriddenFile, PolicyChange, PolicyList, Rule, Side,
};

const OVERRULED: &str = "but the kernel decides otherwise, which counts: see 'weave doctor'";

impl fmt::Display for DocumentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

impl fmt::Display for AppliedDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} applied", self.document)?;
        if self.is_audit && self.was_enforced {
            write!(f, " (audit only: NO LONGER ENFORCED)")?;
        } else if self.is_audit {
            write!(f, " (audit only)")?;
        }

        if let Some(selector) = &self.unmatched_selector {
            write!(f, "; it selects {selector}, and there are none yet")?;
        }
        Ok(())
    }
}

fn write_overridden(f: &mut fmt::Formatter<'_>, files: &[OverriddenFile]) -> fmt::Result {
    for OverriddenFile { document, source } in files {
        writeln!(
            f,
            "Note: a command has overridden {document} in {source}; change or apply that file to put it back in force."
        )?;
    }
    Ok(())
}

impl fmt::Display for PolicyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for applied in &self.applied {
            writeln!(f, "{applied}")?;
        }
        for document in &self.deleted {
            writeln!(f, "{document} deleted")?;
        }
        write_overridden(f, &self.overridden)
    }
}

fn row(listed: &ListedDocument) -> [String; 6] {
    let [mode, containers, denied] = match &listed.effect {
        None => ["-"; 3].map(str::to_owned),
        Some(effect) => {
            let mode = if effect.is_audit { "audit" } else { "enforce" };
            let passed = if effect.is_audit { " (passed)" } else { "" };
            let denied = format!("{}{passed}", effect.denied_packets);
            [mode.to_owned(), effect.containers.to_string(), denied]
        }
    };

    let DocumentName { kind, name } = listed.document.clone();
    [kind, name, mode, containers, denied, listed.source.clone()]
}

impl PolicyList {
    /// Returns the table for a screen of `width` columns.
    #[must_use]
    pub fn text(&self, width: usize) -> String {
        fmt::from_fn(|f| self.write(width, f)).to_string()
    }

    fn write(&self, width: usize, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.documents.is_empty() && !self.warnings.is_empty() {
            writeln!(f, "No policies.")?;
        } else if self.documents.is_empty() {
            writeln!(f, "No policies: all connections are allowed.")?;
        } else {
            let header = [
                "KIND",
                "NAME",
                "MODE",
                "CONTAINERS",
                "DENIED HERE",
                "SOURCE",
            ];
            f.write_str(&table::layout(width, header, self.documents.iter().map(row)).concat())?;
        }

        write_overridden(f, &self.overridden)
    }
}

fn pairs(labels: &BTreeMap<String, String>) -> String {
    labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(" ")
}

impl fmt::Display for ContainerRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        writeln!(f, "Container: {}", self.name)?;
        writeln!(f, "Namespace: {}", self.namespace)?;
        writeln!(f, "Addresses: {}", addresses.join(" "))?;
        writeln!(f, "   Labels: {}", pairs(&self.labels))?;
        if !self.ports.is_empty() {
            writeln!(f, "    Ports: {}", self.ports.join(" "))?;
        }

        if !self.ignored_labels.is_empty() {
            writeln!(
                f,
                "  Ignored: {}\n\n\
                 The ignored labels may come from the image. They grant nothing, but policies that isolate or deny by them apply.\n\
                 To make them count, create the container with '--label weave.trust-image=true'.",
                pairs(&self.ignored_labels)
            )?;
        }

        for other in &self.other_namespaces {
            writeln!(
                f,
                "The policies of namespace {other} restrict it, too. To end that, create it with '--label weave.namespace={}'.",
                self.namespace
            )?;
        }

        write_rules(f, "Ingress", "from", &self.ingress)?;
        write_rules(f, "Egress", "to", &self.egress)
    }
}

fn write_rules(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    preposition: &str,
    rules: &[Rule],
) -> fmt::Result {
    if rules.is_empty() {
        return writeln!(f, "\n{title}: open, no policy selects the container");
    }

    writeln!(f, "\n{title}: the first rule that matches decides")?;
    for rule in rules {
        let ports = match &rule.ports[..] {
            [] => "everything".to_owned(),
            ports => ports.join(", "),
        };
        let peers = match &rule.peers[..] {
            [] => "anywhere".to_owned(),
            peers => peers.join(", or "),
        };
        let audit = if rule.is_audit { ", audit only" } else { "" };
        let Rule { action, origin, .. } = rule;

        writeln!(
            f,
            "  {action:5} {ports} {preposition} {peers}  [{origin}{audit}]"
        )?;
    }

    Ok(())
}

impl Side {
    /// Returns one line that names this end of the connection and the rule that decided its
    /// verdict.
    #[must_use]
    pub fn summary(&self) -> String {
        let line = self.line("");
        if self.is_overruled {
            format!("{line}; {OVERRULED}")
        } else {
            line
        }
    }

    fn line(&self, place: &str) -> String {
        let direction = if self.is_egress { "egress" } else { "ingress" };
        let peer = match &self.translated_peer {
            Some(peer) if self.is_egress => format!(" to {peer}"),
            Some(peer) => format!(" from {peer}"),
            None => String::new(),
        };
        format!("{direction} of {}{place}{peer}: {}", self.name, self.reason)
    }
}

impl fmt::Display for ConnectionVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = if self.denied { "denied" } else { "allowed" };
        writeln!(f, "{result}: {} -> {} {}", self.from, self.to, self.port)?;
        if let Some(separation) = &self.separation {
            writeln!(f, "  {separation}")?;
        }

        for side in &self.sides {
            let place = if side.is_remote {
                " (on another host)"
            } else {
                ""
            };
            writeln!(f, "  {}", side.line(place))?;
            if let Some(miss) = &side.near_miss {
                writeln!(f, "    near miss: {miss}")?;
            }
            if side.is_overruled {
                writeln!(f, "    {OVERRULED}")?;
            }
        }

        if self.denied && self.has_several_backends {
            writeln!(
                f,
                "  Each connection to a Service is judged by the backend that it gets, so the others may work."
            )?;
        }

        Ok(())
    }
}

impl fmt::Display for DeniedEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.container {
            Some(name) => write!(f, "{} ({name})", self.address),
            None => f.write_str(&self.address),
        }
    }
}

impl fmt::Display for DeniedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = if self.is_audit { "audit" } else { "denied" };
        write!(
            f,
            "{action} {} {} -> {}: ",
            self.protocol, self.from, self.to
        )?;
        if !self.document.is_empty() {
            write!(f, "{}, ", self.document)?;
        }
        f.write_str(&self.rule)
    }
}

impl fmt::Display for DenialList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for denial in &self.denials {
            writeln!(f, "{} {denial}", denial.time)?;
        }
        Ok(())
    }
}
