//! `weave policy`, and the labels of `weave attach` (control.md 6).
//!
//! The subcommands send documents to the daemon, which distributes them to all hosts, and ask it
//! for rules, verdicts and denials. This module reads the files and formats the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::time::Duration;

use encoding_rs_io::DecodeReaderBytes;
use serde_json::json;
use weave_api_types::v1::Operation;
use weave_api_types::v1::policy::{
    ApplyPolicies, CheckConnection, ConnectionVerdict, DeletePolicies, ListDenials, ListPolicies,
    PolicyChange, PolicyFile, PolicyList, ShowRules,
};
use weave_client::within;
use weave_doctor::Severity;
use weave_policy::workload::{self, Labels, NAMESPACE_LABEL, Port};
use weave_policy::yaml::MAX_FILE;

use super::client::DaemonClient;
use super::terminal::{Format, READ_TIMEOUT, Terminal, with_progress};
use super::{Env, Failure, Outcome, inspect, note, out, try_out};

/// Exit status of `check` for a denied connection.
const DENIED: u8 = 2;
/// Interval at which `watch` asks for denials.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Allow and deny connections between containers, and explain why
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = false,
    after_help = "Documents are NetworkPolicy, ClusterNetworkPolicy and Namespace as in Kubernetes, in YAML or JSON. \
    Without any, all connections are allowed.\n\n\
    'apply' and 'delete' wait until all hosts enforce the change. If some don't yet, they name them, and exit with status 2.\n\n\
    Examples:\n  weave policy apply -f allow-web.yaml\n  weave policy check web db:5432\n  \
    weave policy show db\n  weave policy delete shop/allow-web"
)]
pub(crate) struct PolicyArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add or replace documents on all hosts; if one is invalid, none is applied
    #[command(
        after_help = "Examples:\n  weave policy apply -f allow-web.yaml\n  weave policy apply --audit -f deny-all.yaml"
    )]
    Apply {
        /// File with documents, or - for standard input; may be repeated
        #[arg(
            short,
            long = "filename",
            alias = "file",
            value_name = "FILE",
            num_args = 1.., required = true
        )]
        files: Vec<String>,
        /// Do not enforce the documents: only report what they would deny in 'weave policy watch'
        #[arg(long)]
        audit: bool,
        /// Let audited documents replace enforced ones of the same name
        #[arg(long)]
        stop_enforcing: bool,
    },
    /// Delete documents from all hosts
    #[command(
        after_help = "Examples:\n  weave policy delete shop/allow-web\n  weave policy delete -f allow-web.yaml"
    )]
    Delete {
        /// Names as 'weave policy list' shows them
        #[arg(value_name = "[NAMESPACE/]NAME", required_unless_present = "files")]
        names: Vec<String>,
        /// Namespace of the names
        #[arg(short, long)]
        namespace: Option<String>,
        /// Delete the documents in this file; may be repeated
        #[arg(short, long = "filename", alias = "file", value_name = "FILE", num_args = 1..)]
        files: Vec<String>,
    },
    /// List all documents
    List {
        #[command(flatten)]
        format: Format,
    },
    /// Show the labels and the rules of a container
    Show {
        /// Container or service on any host, named as in 'weave ping'
        container: String,
        #[command(flatten)]
        format: Format,
    },
    /// Check whether a connection is allowed, and by which rule; the exit status is 2 if it is
    /// denied
    #[command(
        after_help = "Examples:\n  weave policy check web db:5432\n  weave policy check shop/web 10.0.0.53:53/udp\n  weave policy check web example.org:443\n  weave policy check web db:icmp"
    )]
    Check {
        /// Source: a container, service, host or address, as in 'weave ping'
        from: String,
        /// Destination, named in the same way or by a domain name, and its port
        #[arg(value_name = "TO:PORT[/udp]", value_parser = destination)]
        to: (String, Port),
        #[command(flatten)]
        format: Format,
    },
    /// Print the connections that this host denies, until interrupted (up to 20 per second per CPU)
    Watch {
        #[command(flatten)]
        format: Format,
    },
    Suggest(inspect::SuggestArgs),
}

impl PolicyArgs {
    /// Returns whether the command changes nothing, and is about the whole cluster.
    pub(super) fn reads_cluster(&self) -> bool {
        matches!(
            self.action,
            Action::List { .. } | Action::Show { .. } | Action::Check { .. } | Action::Suggest(_)
        )
    }
}

fn destination(text: &str) -> Result<(String, Port), String> {
    let (name, port) = inspect::destination(text).map_err(|failure| failure.text)?;
    Ok((
        name,
        port.ok_or("the port is missing: write it like db:5432 or dns:53/udp")?,
    ))
}

pub(super) async fn policy(args: PolicyArgs, env: &Env) -> Outcome {
    let client = env.client();
    match args.action {
        Action::Apply {
            files,
            audit,
            stop_enforcing,
        } => {
            let request = ApplyPolicies {
                files: read(files)?,
                audit,
                stop_enforcing,
            };
            return print_change(&ask(&client, &request).await?);
        }
        Action::Delete {
            names,
            namespace,
            files,
        } => {
            let prefix = namespace
                .map(|namespace| namespace + "/")
                .unwrap_or_default();
            let request = DeletePolicies {
                files: read(files)?,
                names: names.iter().map(|name| format!("{prefix}{name}")).collect(),
            };
            return print_change(&ask(&client, &request).await?);
        }
        Action::List { format } => {
            let list = within(READ_TIMEOUT, client.send(&ListPolicies)).await?;
            warn(&list.warnings);
            format.print(
                &json!(list),
                &list_text(&list, Terminal::from_process().table_width()),
            );
        }
        Action::Show { container, format } => {
            let container = inspect::ClusterNameResolver::new(env)
                .address(container)
                .await?;
            format.show(&within(READ_TIMEOUT, client.send(&ShowRules { container })).await?);
        }
        Action::Check {
            from,
            to: (to, port),
            format,
        } => {
            let connections = inspect::ClusterNameResolver::new(env)
                .connections(&from, &to, port)
                .await?;
            check(&client, connections, format).await?;
        }
        Action::Suggest(args) => inspect::suggest(args, env).await?,
        Action::Watch { format } => watch(&client, format).await?,
    }

    Ok(())
}

/// Returns the table of documents, or a short paragraph for each if the table is wider than
/// `width`.
fn list_text(list: &PolicyList, width: usize) -> String {
    let table = list.text(usize::MAX);
    let mut rows = table.lines().skip(1).take(list.documents.len());
    if rows.all(|row| row.chars().count() <= width) {
        return table;
    }

    let mut text = String::new();
    for listed in &list.documents {
        let effect = listed.effect.as_ref().map(|effect| {
            let mode = if effect.is_audit { "audit" } else { "enforce" };
            let passed = if effect.is_audit { " (passed)" } else { "" };
            format!(
                "{mode}, containers: {}, denied here: {}{passed}, ",
                effect.containers, effect.denied_packets
            )
        });
        text += &format!("{}\n", listed.document);
        text += &inspect::wrapped("  ", &(effect.unwrap_or_default() + &listed.source));
    }

    let notes = PolicyChange {
        overridden: list.overridden.clone(),
        ..PolicyChange::default()
    };
    format!("{text}{notes}")
}

/// Prints the verdicts on connections, and fails if any is denied.
async fn check(
    client: &DaemonClient,
    connections: Vec<CheckConnection>,
    format: Format,
) -> Outcome {
    let mut verdicts = Vec::new();
    let mut warnings = BTreeSet::new();
    for request in connections {
        let verdict = within(inspect::TIMEOUT, ask(client, &request)).await?;
        warnings.extend(verdict.warnings.iter().cloned());
        verdicts.push(verdict);
    }

    warn(&warnings.into_iter().collect::<Vec<_>>());

    let denied = verdicts.iter().find(|verdict| verdict.denied);
    let mut json = json!(denied.or(verdicts.first()));
    json["verdicts"] = json!(verdicts);
    format.print(&json, &verdicts_text(&verdicts, Terminal::from_process()));

    if denied.is_some() {
        return Err(Failure::silent(DENIED));
    }
    Ok(())
}

/// Formats the verdicts, with identical ones merged and denials last.
fn verdicts_text(verdicts: &[ConnectionVerdict], terminal: Terminal) -> String {
    let mut groups = BTreeMap::new();
    for verdict in verdicts {
        let rules = verdict
            .sides
            .iter()
            .map(|side| (side.denied, side.is_overruled, &side.reason));
        let key = (verdict.denied, rules.collect::<Vec<_>>());
        let (_, count) = groups.entry(key).or_insert((verdict, 0_usize));
        *count += 1;
    }

    let mut text = String::new();
    for (verdict, count) in groups.into_values() {
        let mut lines = verdict.to_string();
        if verdicts.len() > 1 {
            lines += &format!(
                "  This applies to {count} of {} connections.\n",
                verdicts.len()
            );
        }
        if terminal.is_terminal {
            lines = lines.lines().map(wrap_indented).collect();
        }

        let severity = if verdict.denied {
            Severity::Problem
        } else {
            Severity::Note
        };
        text += &terminal.colour.paint(severity, &lines);
    }

    text
}

/// Wraps a line, and keeps its indentation.
fn wrap_indented(line: &str) -> String {
    let (indent, words) = line.split_at(line.len() - line.trim_start().len());
    inspect::wrapped(indent, words)
}

fn read(names: Vec<String>) -> Result<Vec<PolicyFile>, Failure> {
    names.into_iter().map(read_file).collect()
}

/// Reads a file with documents; `-` means standard input.
fn read_file(name: String) -> Result<PolicyFile, Failure> {
    let (text, name) = match name.as_str() {
        "-" => (read_limited(io::stdin()), "standard input".to_owned()),
        path => (fs::File::open(path).and_then(read_limited), name),
    };

    match text {
        Ok(text) if text.len() <= MAX_FILE => Ok(PolicyFile { name, text }),
        Ok(_) => Err(failure!(
            "{name} is larger than {} MiB: divide it",
            MAX_FILE >> 20
        )),
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => Err(failure!(
            "{name} is a directory: list its files, as in -f {name}/*.yaml"
        )),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(failure!(
            "{name} is not UTF-8 text. It may be Latin-1: save it as UTF-8"
        )),
        Err(error) => Err(failure!("cannot read {name}: {error}")),
    }
}

/// Reads at most one byte more than the size limit, which is enough for the caller to detect an
/// oversized file.
fn read_limited(source: impl Read) -> io::Result<String> {
    io::read_to_string(DecodeReaderBytes::new(source).take(MAX_FILE as u64 + 1))
}

async fn watch(client: &DaemonClient, format: Format) -> Outcome {
    let mut cursor = within(READ_TIMEOUT, client.send(&ListDenials { cursor: None }))
        .await?
        .cursor;
    note(
        "Watching the denials on this host (ingress is denied on the receiver's host); press Ctrl-C to stop.",
    );

    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let reply = within(
            READ_TIMEOUT,
            client.send(&ListDenials {
                cursor: Some(cursor),
            }),
        )
        .await?;
        cursor = reply.cursor;

        let text = if format.json {
            reply
                .denials
                .iter()
                .map(|denial| format!("{}\n", json!(denial)))
                .collect::<String>()
        } else {
            reply.to_string()
        };
        if try_out(&text).is_err() {
            return Ok(());
        }
    }
}

fn print_change(change: &PolicyChange) -> Outcome {
    out(&change.to_string());
    warn(&change.warnings);
    crate::hosts::confirmed(change.warnings.is_empty())
}

async fn ask<O: Operation>(client: &DaemonClient, request: &O) -> Result<O::Response, Failure> {
    let message = Some("Waiting until the hosts enforce the policy ...");
    with_progress(message, client.send(request)).await
}

/// Prints the warnings of a response.
pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        note(&format!("WARNING: {warning}"));
    }
}

/// Options of `weave attach` for containers that Docker does not know.
#[derive(Debug, clap::Args)]
pub(crate) struct LabelArgs {
    /// Namespace of the container in network policies [default: default]
    #[arg(long, value_parser = |text: &str| workload::check_name(text).map(|()| text.to_owned()))]
    namespace: Option<String>,
    /// Label of the container in network policies; may be repeated. Attaching again replaces
    /// namespace and labels
    #[arg(long, value_name = "KEY=VALUE", value_parser = workload::parse_label)]
    label: Vec<(String, String)>,
}

impl LabelArgs {
    /// Returns the labels; `None` if no option is given, so that the container keeps its labels.
    pub(super) fn given(&self) -> Option<Labels> {
        let mut labels: Labels = self.label.iter().cloned().collect();
        let namespace = self.namespace.clone();
        labels.extend(namespace.map(|name| (NAMESPACE_LABEL.to_owned(), name)));
        (!labels.is_empty()).then_some(labels)
    }
}

#[cfg(test)]
mod tests {
    use weave_api_types::v1::policy::{DocumentName, ListedDocument};

    use super::*;

    #[test]
    fn equal_verdicts_are_printed_once() {
        let verdicts = [false, true, false].map(|denied| ConnectionVerdict {
            looked_up: None,
            denied,
            from: "web".to_owned(),
            to: "db".to_owned(),
            port: "80/tcp".to_owned(),
            separation: None,
            sides: Vec::new(),
            has_several_backends: false,
            warnings: Vec::new(),
        });

        let text = verdicts_text(&verdicts, Terminal::from_process());

        assert_eq!(text.matches("allowed:").count(), 1);
        assert!(
            text.contains("2 of 3") && text.contains("denied:"),
            "{text}"
        );
    }

    #[test]
    fn a_long_name_stays_beside_its_kind() {
        let name = "n".repeat(50);
        let listed = ListedDocument {
            document: DocumentName {
                kind: "NetworkPolicy".to_owned(),
                name: name.clone(),
            },
            source: "applied on h1".to_owned(),
            effect: None,
        };
        let list = PolicyList {
            documents: vec![listed],
            overridden: Vec::new(),
            warnings: Vec::new(),
        };

        assert_eq!(
            list_text(&list, 80),
            format!("NetworkPolicy {name}\n  applied on h1\n")
        );
        assert!(list_text(&list, usize::MAX).starts_with("KIND"));
    }
}
