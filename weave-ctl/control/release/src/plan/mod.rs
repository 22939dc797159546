//! The one function that decides what a command does.
//!
//! | To change | Go to |
//! |---|---|
//! | what is refused about the project, the cluster or the checkout | `checks` |
//! | which services a server gets | `deploy`, and `recall` for an earlier release |
//! | which image a service gets | `images` |
//! | where data lies, and what keeps it safe | `holdings`, `data`, `losses`, `keeping` |
//! | what a mount gets, and which files are written or deleted | `mounts`, `files` |
//! | whether a service's containers change | `changes` |
//! | whether clients wait, and where addresses go | `traffic` |
//! | the order of the steps | `order`, `steps`, `rollout` |
//! | what is recorded first, and what follows a failure | `safeguards` |

mod changes;
mod checks;
mod conclusion;
mod context;
mod data;
mod deploy;
mod files;
mod holdings;
mod images;
mod keeping;
mod losses;
mod mounts;
mod order;
mod output;
mod pull;
mod recall;
mod removal;
mod rollout;
mod run;
mod safeguards;
mod steps;
mod traffic;

use std::collections::BTreeMap;

use self::context::Context;
pub use self::output::{Plan, ServerSummary, ServiceSummary};
use crate::goal::{Goal, Request};
use crate::ledger::Ledger;
use crate::refusal::Refusal;
use crate::snapshot::{Query, Snapshot};

/// Why there is no plan.
#[derive(Debug)]
pub enum Halt {
    /// The snapshots of these servers lack facts. Add the answers, and plan again.
    Ask(BTreeMap<usize, Query>),
    Refuse(Box<Refusal>),
}

/// Returns the steps that lead from the servers' present state to a goal.
///
/// # Errors
/// If the goal can't be had safely, or more must be known to tell.
pub fn plan(
    request: &Request,
    goal: &Goal,
    history: &Ledger,
    snapshots: &[Snapshot],
) -> Result<Plan, Halt> {
    let context = Context::new(request, history, snapshots);

    let planned = match goal {
        Goal::Deploy(sources) => deploy::plan(&context, sources),
        Goal::Return(number) => recall::plan_return(&context, *number),
        Goal::Restore(destination) => recall::plan_restore(&context, destination),
        Goal::Conclude(destination, ending) => conclusion::plan(&context, destination, *ending),
        Goal::Remove(removal) => removal::plan(&context, removal),
        Goal::Pull {
            sources,
            ignores_failures,
        } => pull::plan(&context, sources, *ignores_failures),
        Goal::Run { sources, name } => run::plan(&context, sources, name),
    };

    // A result that rests on a fact that was not known counts for nothing.
    let queries = context.into_queries();
    if !queries.is_empty() {
        return Err(Halt::Ask(queries));
    }
    planned.map_err(|refusal| Halt::Refuse(Box::new(refusal)))
}

/// Fails if the servers run another project of the same name. For commands that need no plan.
///
/// # Errors
/// With that refusal.
pub fn check_project(
    request: &Request,
    history: &Ledger,
    snapshots: &[Snapshot],
) -> Result<(), Box<Refusal>> {
    checks::is_own_project(&Context::new(request, history, snapshots)).map_err(Box::new)
}
