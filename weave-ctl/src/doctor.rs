//! `weave doctor`: finds problems on this host and in its cluster, suggests commands, and applies
//! safe repairs.

use weave_doctor::Fix;
use weave_doctor::facts::ControlResponse;
use weave_doctor::text;
use weave_facts::{after_repairs, checked_twice, fix};

use super::terminal::{Format, Terminal};
use super::{Env, Failure, Outcome, out};

/// Exit status if the state cannot be determined.
const UNKNOWN: u8 = 2;
/// Time limit for all checks together. Checks that query another program also have their own limit.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Diagnose problems on this host or in the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status:\n  \
    0  nothing to repair (there may be notes)\n  \
    1  problems or warnings were found\n  \
    2  the state is unknown: the daemon hangs, another program answers in its place, or a host is silent\n\n\
    Examples:\n  weave doctor\n  weave doctor --all\n  weave doctor --fix\n  \
    weave doctor --json | jq -r '.findings[].id'\n\n\
    --fix applies only safe repairs, and prints each of them. It never takes over addresses of other peers: \
    use 'weave rmpeer' for that.")]
pub(crate) struct DoctorArgs {
    /// Apply safe repairs, then check again
    #[arg(long)]
    pub fix: bool,
    /// Check all hosts, and show the paths between them
    #[arg(long, conflicts_with = "fix")]
    pub all: bool,
    #[command(flatten)]
    pub format: Format,
}

pub(super) async fn doctor(args: &DoctorArgs, env: &Env) -> Outcome {
    if args.all {
        return super::inspect::doctor_all(args.format, env).await;
    }
    if args.fix {
        super::need_root().map_err(|failure| failure.with_code(UNKNOWN))?;
    }

    let checked = tokio::time::timeout(TIMEOUT, checked_twice(env)).await;
    let mut checked = checked.map_err(|_| Failure::new(UNKNOWN, "The checks timed out."))?;

    let mut steps = Vec::new();
    if args.fix {
        let (_, findings) = &checked;
        let fixes: Vec<Fix> = findings.iter().flat_map(|f| f.safe_fix.clone()).collect();
        for fix in &fixes {
            let step = fix::apply(fix, env).await;
            if !args.format.json {
                out(&format!("{step}\n"));
            }
            steps.push(step);
        }

        if !fixes.is_empty() {
            checked = after_repairs(env).await;
        }
    }

    let (observations, findings) = checked;
    let text = if args.format.json {
        text::for_scripts(&findings, args.fix.then_some(&steps))
            .map_err(|e| Failure::new(UNKNOWN, e.to_string()))?
    } else {
        text::for_people(&findings, Terminal::from_process().colour)
    };
    if !steps.is_empty() && !args.format.json {
        out("\n");
    }
    out(&text);

    match observations.facts.answer {
        ControlResponse::Timeout | ControlResponse::Other(_) => Err(Failure::silent(UNKNOWN)),
        _ if text::is_healthy(&findings) => Ok(()),
        _ => Err(Failure::silent(1)),
    }
}
