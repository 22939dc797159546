//! Test in which two virtual machines are two hosts with a password: each has its own kernel, and a
//! network card instead of a veth pair. `two_machines.sh` has the commands of each step.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::kernels::TIMEOUT;
use crate::vm::{Guest, Machine, quote};

/// Name of the test on the command line.
pub const NAME: &str = "two_machines";
/// Functions of the script. Both machines finish one before either begins the next.
const STEPS: [&str; 9] = [
    "launch",
    "wait_for_esp",
    "start_pings",
    "change_password",
    "finish_password_change",
    "restart_with_new_password",
    "check_no_loss",
    "reset",
    "check_capture",
];

/// Checks that containers exchange packets of both families as ESP only, and lose none while
/// password and keys change. The hosts use IPv4 first, and then IPv6.
pub fn run(guest: &Guest, programs: &Path) -> Result<()> {
    let mut machines = Machine::boot_pair(guest)?;
    let programs = quote(&programs.to_string_lossy());

    for network in ["172.30.0.", "2001:db8::"] {
        println!("  hosts at {network}1 and {network}2");
        let result = STEPS
            .into_iter()
            .try_for_each(|step| run_step(&mut machines, &programs, network, step));
        if let Err(error) = result {
            // The machine that has failed may no longer answer.
            let _incomplete = run_step(&mut machines, &programs, network, "diagnose");
            return Err(error);
        }
    }

    Ok(())
}

/// Runs one function of the script on each machine in turn. `programs` is a directory, quoted for
/// the shell.
fn run_step(machines: &mut [Machine; 2], programs: &str, network: &str, step: &str) -> Result<()> {
    println!("    {}", step.replace('_', " "));

    for (own, machine) in (1..).zip(machines) {
        let script = format!(
            "PATH={programs}:$PATH network={network} own={own} other={}\n{}\n{step}",
            3 - own,
            include_str!("two_machines.sh")
        );
        let code = machine
            .stream(&script, TIMEOUT, |line| println!("      vm{own}: {line}"))
            .with_context(|| format!("vm{own}"))?;
        ensure!(code == 0, "the step {step} has failed on vm{own}");
    }

    Ok(())
}
