//! `weave ping`: its arguments, output and exit status.

mod fault;
mod idle;
mod trace;

use futures_util::{StreamExt as _, stream};
use serde_json::json;
use weave_doctor::Severity;
use weave_inspect::messages::{ContainerState, Wanted};
use weave_policy::workload::Port;

use self::fault::PingFaultCause;
use self::trace::{ConnectionTrace, ECHO, LaterView, PingAttempt, UDP};
use super::{names, query_cluster, wrapped};
use crate::terminal::{Format, Terminal};
use crate::{Env, Failure, Outcome, kubectl, note, out};

/// Exit status if the connection does not work.
const FAILS: u8 = 2;

/// Number of replicas that are tested at once. A host answers at most eight queries at a time.
const CONCURRENCY: usize = 4;

/// Test a connection between containers or hosts, and explain faults
#[derive(Debug, clap::Args)]
#[command(
    allow_missing_positional = true,
    after_help = "Sends real packets from the container's network namespace, on whichever host it runs, and tests every replica \
    of a service. Between two hosts, it checks the path that their containers use.\n\n\
    Exit status:\n  0  every connection works\n  1  a connection could not be tested\n  2  a connection does not work\n\n\
    Examples:\n  weave ping host2\n  weave ping web db:5432\n  weave ping shop/web dns:53/udp\n  weave ping web example.org:443\n  weave ping web 10.32.0.7"
)]
pub(crate) struct PingArgs {
    /// Source: a container, service or host [default: this host]
    from: Option<String>,
    /// Destination: a container, service, Kubernetes Service, host, domain name or address; without
    /// a port, ICMP echo is used
    #[arg(value_name = "TO[:PORT[/udp]]", value_parser = destination)]
    to: (String, Port),
    #[command(flatten)]
    format: Format,
}

fn destination(text: &str) -> Result<(String, Port), String> {
    let (name, port) = names::destination(text).map_err(|failure| failure.text)?;
    let port = port.unwrap_or(ECHO);
    if ![ECHO.protocol, 6, UDP].contains(&port.protocol) {
        return Err("only TCP, UDP and ICMP can be tested".to_owned());
    }
    Ok((name, port))
}

impl PingAttempt {
    fn exit_status(&self) -> u8 {
        match &self.result {
            Ok(_) => 0,
            Err(fault)
                if matches!(
                    fault.cause,
                    PingFaultCause::NotTried | PingFaultCause::AmbiguousName
                ) =>
            {
                1
            }
            Err(_) => FAILS,
        }
    }

    fn text(&self) -> String {
        let mut text: String = self
            .steps
            .iter()
            .map(|(topic, text)| wrapped(&format!("{topic:<8}"), text))
            .collect();

        match &self.result {
            Ok(summary) => text += &wrapped("OK      ", summary),
            Err(fault) => {
                text += &Terminal::from_process()
                    .colour
                    .paint(Severity::Problem, &wrapped("FAILED  ", &fault.what));
                text.extend(
                    fault
                        .run
                        .iter()
                        .map(|step| wrapped("to do   ", &kubectl::advice(step))),
                );
            }
        }

        text
    }

    fn to_json(&self) -> serde_json::Value {
        let steps: Vec<_> = self
            .steps
            .iter()
            .map(|(step, text)| json!({"step": step, "text": text}))
            .collect();
        let result = self.result.as_ref();

        json!({"works": result.is_ok(), "steps": steps, "summary": result.ok(), "fault": result.err()})
    }
}

pub(crate) async fn ping(args: PingArgs, env: &Env) -> Outcome {
    let client = env.client();
    let wanted = Wanted {
        states: true,
        ..Wanted::default()
    };
    let mut view = query_cluster(&client, wanted).await?;
    for host in &mut view.hosts {
        host.containers
            .retain(|container| container.state != ContainerState::Stopped);
    }

    let this_host = view.hosts.first().map(|host| format!("host:{}", host.peer));
    let from = names::canonical(&args.from.or(this_host).unwrap_or_default(), &view, env).await;
    let (to, port) = args.to;
    let to = names::canonical(&to, &view, env).await;
    if port == ECHO && !args.format.json && view.host_called(&to).is_none() {
        note(
            "NOTE: without a port, this tests ICMP echo. To test a service, add :PORT to the destination.",
        );
    }

    let later = LaterView::default();
    let pairs = ConnectionTrace::new(&client, &view, &later)
        .pairs(&from, &to, port)
        .await;
    if let Ok(pairs) = &pairs {
        view = idle::open_paths(&client, view, wanted, pairs).await?;
    }

    let trace = ConnectionTrace::new(&client, &view, &later);
    let mut results = match pairs {
        Ok(pairs) => stream::iter(pairs)
            .map(|pair| trace.clone().attempt(pair))
            .buffered(CONCURRENCY)
            .left_stream(),
        Err(fault) => stream::iter([PingAttempt {
            steps: Vec::new(),
            result: Err(fault),
        }])
        .right_stream(),
    };

    let mut attempts = Vec::new();
    while let Some(attempt) = results.next().await {
        if !args.format.json {
            let separator = if attempts.is_empty() { "" } else { "\n" };
            out(&format!("{separator}{}", attempt.text()));
        }
        attempts.push(attempt);
    }

    conclude(&attempts, args.format)
}

/// Prints the JSON or the total for all attempts, and fails with the exit status of the worst one.
fn conclude(attempts: &[PingAttempt], format: Format) -> Outcome {
    let worst = attempts
        .iter()
        .min_by_key(|attempt| std::cmp::Reverse(attempt.exit_status()));
    let mut json = worst.map(PingAttempt::to_json).unwrap_or_default();
    json["attempts"] = attempts.iter().map(PingAttempt::to_json).collect();

    let working = attempts
        .iter()
        .filter(|attempt| attempt.result.is_ok())
        .count();
    let total = match attempts.len() {
        1 => String::new(),
        all => format!("\n{working} of {all} connections work\n"),
    };
    format.print(&json, &total);

    match worst.map_or(1, PingAttempt::exit_status) {
        0 => Ok(()),
        status => Err(Failure::silent(status)),
    }
}
