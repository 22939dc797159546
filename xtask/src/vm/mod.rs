//! Virtual machines with Debian's kernels (docs/development.md). A machine sees the files of this
//! host, and keeps its own changes in memory. Downloads are unpacked below `target/kernels`; no
//! kernel is installed.

mod arch;
mod debian;
mod guest;
mod machine;
pub mod servers;

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

pub use arch::Arch;
pub use debian::{DebianArchive, host_release, mirror};
pub use guest::{Guest, Kernel, unpack_open_vswitch};
pub use machine::{Machine, NANOSECONDS_PER_INSTRUCTION, quote};

/// Time limit of the commands of `cargo xtask vm`.
const LIMIT: Duration = Duration::from_secs(60 * 60);

/// `cargo xtask vm`: runs one shell command in a machine, or two commands in two connected machines
/// at the same time.
///
/// # Errors
/// If a machine does not boot, or a command fails.
pub fn run(kernel: Kernel, arch: Arch, commands: &[String]) -> Result<()> {
    let guest = Guest::prepare(kernel, arch)?;
    let machines = match commands {
        [_] => vec![Machine::boot(&guest)?],
        _ => Machine::boot_pair(&guest)?.into(),
    };

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, (mut machine, command)) in (1_u8..).zip(machines.into_iter().zip(commands)) {
            threads.push(scope.spawn(move || {
                let code = machine.stream(command, LIMIT, |line| println!("vm{number}: {line}"));
                // The machine stays up, as the other command may still need it.
                (code.with_context(|| format!("vm{number}")), machine)
            }));
        }

        let ended: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
        for result in ended {
            let code = result.map_err(|_| anyhow!("a thread has panicked"))?.0?;
            ensure!(code == 0, "a command ended with status {code}");
        }
        Ok(())
    })
}
