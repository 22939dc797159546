//! Checks of this host's daemon. If it has sent a report, they verify that it is the expected
//! daemon and is healthy. Otherwise they look for the reason why it doesn't answer or can't start,
//! such as an occupied port or a damaged data file.

use weave_api_types::Report;

use super::facts::{ControlResponse, DataFileState};
use super::{Finding, FindingCode, Fix, HostFacts, list};

/// Consequence of a missing daemon.
const NO_DAEMON: &str = "without a daemon no addresses are allocated, and changes in the cluster have no effect on this host";

pub(super) fn check(report: Option<&Report>, facts: &HostFacts) -> Vec<Finding> {
    let mut found = match report {
        Some(report) => check_with_report(report, facts),
        None => check_without_report(facts),
    };

    if report.is_some_and(|report| !report.ready) {
        found.push(
            Finding::warning(FindingCode::NotReady, "the daemon is still starting")
                .why("commands may fail until it is ready")
                .run("weave status, in a few seconds")
                .temporary(),
        );
    }

    if let DataFileState::Incompatible(why) = &facts.data {
        found.push(
            Finding::problem(FindingCode::DataIncompatible, why.clone())
                .why("the daemon cannot start with this data")
                .run("install the version of weave that wrote it")
                .run("or start over: weave reset --force, then weave init or weave join"),
        );
    }
    if let DataFileState::Bad(why) = &facts.data {
        found.push(
            Finding::problem(FindingCode::DataDamaged, why.clone())
                .why("the data file holds the peer name of this host, its part of the address range, and the addresses in use")
                .run("with a backup: weave stop; weave restore FILE")
                .run("without one: weave stop; move the file away, then: weave launch --resume. The host keeps its key or password")
                .run("or, to start over: weave reset --force, then weave join with a new token"),
        );
    }

    found
}

fn check_with_report(report: &Report, facts: &HostFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    let version = &report.version;
    let address = &facts.address;
    let Some(process) = &report.process else {
        let what = format!("the daemon at {address} is Weave Net {version}, not weave-ctl");
        let why = "its report has less information, so fewer checks are possible";
        return vec![Finding::warning(FindingCode::OtherDaemon, what).why(why)];
    };

    let pid = process.pid;
    match facts.lock_holder {
        Some(holder) if holder.unsigned_abs() != pid => found.push(
            Finding::problem(FindingCode::TwoDaemons, format!("process {pid} answers at {address}, but process {holder} holds the daemon's lock file"))
                .why("commands reach the wrong daemon")
                .run("set WEAVE_HTTP_ADDR, WEAVE_RUN_DIR and WEAVE_DATA_DIR to the values of the daemon that you want to check"),
        ),
        Some(_) => {}
        None => {
            let what = format!("the daemon (process {pid}) was launched with a different WEAVE_RUN_DIR");
            found.push(Finding::note(FindingCode::OtherRunDir, what).why("'weave stop' cannot find this daemon"));
        }
    }

    if let Some(failure) = process.disk_failure() {
        found.push(
            Finding::problem(FindingCode::NotSaved, failure)
                .why("addresses cannot be allocated, released or exposed, and peers cannot be added; everything else works")
                .run("fix the error above; the daemon then continues without a restart"),
        );
    }

    if let Some(restore) = &process.restore {
        found.push(
            Finding::problem(FindingCode::RestoreOnHold, restore.to_string())
                .why("its containers stay disconnected, because the backup may be out of date")
                .run(restore.advice()),
        );
    }

    if process.restarts > 0 {
        let what = format!("weave was started again {}", process.restarted());
        found.push(
            Finding::note(FindingCode::Restarted, what)
                .why("the daemon crashed, was killed, or lost power; traffic between containers continues during a restart")
                .run("read the last lines of the previous daemon: weave logs"),
        );
    }

    if *version != facts.version {
        let ours = &facts.version;
        let what = format!("the daemon is version {version}, but this command is version {ours}");
        found.push(
            Finding::warning(FindingCode::VersionDiffers, what)
                .why("the daemon was not restarted after an update")
                .run("weave restart"),
        );
    }

    for problem in &process.problems {
        found.push(
            Finding::warning(FindingCode::HostProblem, problem.clone())
                .why("the daemon is running, but may not work as configured until this is fixed")
                .run("weave status, to see whether the problem persists")
                .run("fix the error above, or change the options with 'weave options set'"),
        );
    }

    found
}

fn check_without_report(facts: &HostFacts) -> Vec<Finding> {
    let mut found: Vec<_> = no_report(facts).into_iter().collect();
    for user in &facts.port_users {
        let who = user.who.as_deref().unwrap_or("another process");
        found.push(
            Finding::problem(
                FindingCode::PortTaken,
                format!("{} is in use by {who}", user.port),
            )
            .why("the daemon cannot start while another program uses its port")
            .run("stop that process, or choose a different --port, --http-addr or --status-addr"),
        );
    }

    if !facts.stale_pins.is_empty() {
        let files = list(&facts.stale_pins);
        let what = format!("a previous daemon left these files behind: {files}");
        let mut finding = Finding::note(FindingCode::Leftovers, what).why(
            "they belong to interfaces that do not exist any more; the next launch removes them",
        );
        for path in &facts.stale_pins {
            finding = finding.fix(Fix::Remove { path: path.clone() });
        }
        found.push(finding);
    }

    found
}

/// Explains why the daemon has sent no report. Returns `None` if it has, or if another check
/// reports the reason.
fn no_report(facts: &HostFacts) -> Option<Finding> {
    let address = &facts.address;
    Some(match (&facts.answer, facts.lock_holder) {
        (ControlResponse::Report, _) => return None,
        (ControlResponse::NoConnection(_), None) if facts.restarting => {
            let what =
                "the daemon keeps crashing, and is restarting".to_owned() + &last_error(facts);
            Finding::problem(FindingCode::Restarting, what)
                .why(NO_DAEMON)
                .run("weave logs")
                .run("weave stop, to end the restarts")
        }
        (ControlResponse::NoConnection(_), None) => not_running(facts),
        // The host checks already report that the daemon is out of file descriptors.
        (ControlResponse::NoConnection(_) | ControlResponse::Timeout, _)
            if facts.is_out_of_files() =>
        {
            return None;
        }
        (ControlResponse::NoConnection(why), Some(pid)) => {
            let what = format!("the daemon is running (process {pid}), but does not answer: {why}");
            Finding::problem(FindingCode::DaemonNotAnswering, what)
                .why("commands do not work; traffic between containers continues")
                .run("set WEAVE_HTTP_ADDR, if the daemon was launched with a different --http-addr")
                .run("otherwise: weave stop && weave launch --resume")
        }
        (ControlResponse::Timeout, _) => {
            let what = format!("the daemon at {address} accepts connections, but does not respond");
            Finding::problem(FindingCode::DaemonNotAnswering, what)
                .why("the daemon is stuck: changes in the cluster have no effect on this host, but traffic continues")
                .run("weave restart (save the log first, and report the problem)")
        }
        (ControlResponse::Other(why), _) => {
            let what =
                format!("the program that answers at {address} is not a weave daemon: {why}");
            Finding::problem(FindingCode::NotWeave, what)
                .why("commands reach another program, and a weave daemon cannot use this address")
                .run("stop that program, or set WEAVE_HTTP_ADDR=127.0.0.1:OTHER for all commands")
        }
    })
}

fn last_error(facts: &HostFacts) -> String {
    let error = facts.last_error.as_ref();
    error.map_or_else(String::new, |text| {
        format!("; last error in its log: {text}")
    })
}

fn not_running(facts: &HostFacts) -> Finding {
    let mut what = "no weave daemon is running on this host".to_owned();
    let never_launched = !facts.is_set_up && facts.bridge.is_none();
    if never_launched {
        what.push_str(", and the host is in no cluster");
    } else if let Some(bridge) = &facts.bridge {
        let name = &facts.bridge_name;
        let ports = bridge.ports.len();
        what.push_str(&format!("; the bridge {name} has {ports} ports"));
    }
    what.push_str(&last_error(facts));

    let finding = Finding::problem(FindingCode::DaemonNotRunning, what).why(NO_DAEMON);
    if matches!(facts.data, DataFileState::Incompatible(_)) {
        return finding;
    }
    if never_launched {
        return finding
            .run("weave init, to create a cluster")
            .run("or: weave join, with a token from 'weave invite' on another host");
    }

    finding.run("weave launch --resume")
}
