//! `weave doctor`: finds problems on this host and in its cluster, suggests commands, and applies safe repairs.

use weave_doctor::Fix;
use weave_doctor::facts::Answer;
use weave_doctor::text::{self, Colour};
use weave_facts::{after_repairs, checked_twice, fix};

use super::terminal::Terminal;
use super::{Env, Failure, Outcome, out};

/// Exit status if the state cannot be determined.
const UNKNOWN: u8 = 2;

/// Find problems on this host and in its cluster, and say what to do
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status:\n  \
    0  nothing to repair (there may be notes)\n  \
    1  problems or warnings were found\n  \
    2  the state is unknown: the daemon hangs, another program answers in its place, or a host is silent\n\n\
    Examples:\n  weave doctor\n  weave doctor --all\n  weave doctor --fix\n  \
    weave doctor --json | jq -r '.findings[].id'\n\n\
    --fix applies only safe repairs, and prints each of them. It never takes over addresses of other peers:\n\
    use 'weave rmpeer' for that.")]
pub(crate) struct DoctorArgs {
    /// Apply safe repairs, then check again
    #[arg(long)]
    fix: bool,
    /// Check all hosts, and show the paths between them
    #[arg(long, conflicts_with = "fix")]
    all: bool,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

pub(super) async fn doctor(args: &DoctorArgs, env: &Env) -> Outcome {
    if args.all {
        return super::inspect::doctor_all(args.json, env).await;
    }
    if args.fix {
        super::need_root().map_err(|failure| failure.with_code(UNKNOWN))?;
    }
    let (mut observations, mut findings) = checked_twice(env).await;
    let mut steps = Vec::new();
    if args.fix {
        let fixes: Vec<Fix> = findings.iter().flat_map(|f| f.safe_fix.clone()).collect();
        for fix in &fixes {
            let step = fix::apply(fix, env).await;
            if !args.json {
                out(&format!("{step}\n"));
            }
            steps.push(step);
        }
        if !fixes.is_empty() {
            (observations, findings) = after_repairs(env).await;
        }
    }
    let text = match args.json {
        true => text::for_scripts(&findings, args.fix.then_some(&steps))
            .map_err(|e| Failure::new(UNKNOWN, e.to_string()))?,
        false => text::for_people(&findings, Colour(Terminal::from_process().colour)),
    };
    if !steps.is_empty() && !args.json {
        out("\n");
    }
    out(&text);
    match observations.facts.answer {
        Answer::Timeout | Answer::Other(_) => Err(Failure::silent(UNKNOWN)),
        _ if text::is_healthy(&findings) => Ok(()),
        _ => Err(Failure::silent(1)),
    }
}
