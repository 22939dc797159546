//! First program of containers started through the Docker API proxy: waits until the container's
//! interface is up, then executes the container's command (control.md 4.4).
//!
//! Mounted at `/w`. It must run in empty images, as any user and on a read-only file system, so it
//! is static and uses only the kernel. The file `way` in its directory selects what it waits for:
//! the interface only (`nomcast`), nothing (`noop`), or the interface and its multicast route (no
//! file).

#![no_main]

mod lookup;
mod network;
mod signals;

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use network::NetworkSubscription;

unsafe extern "C" {
    static environ: *const *const c_char;
}

/// Condition for the start of the command.
#[derive(PartialEq, Eq)]
enum WaitCondition {
    /// The interface is up and has a multicast route, which is the last step of attaching.
    InterfaceAndMulticast,
    /// The interface is up.
    InterfaceOnly,
    /// None: the command starts at once.
    Nothing,
}

/// Entry point that bypasses Rust's runtime setup. That setup ignores `SIGPIPE` and may open files,
/// and the container's command would inherit both.
#[unsafe(no_mangle)]
extern "C" fn main(argc: c_int, argv: *const *const c_char) -> c_int {
    let given = usize::try_from(argc).unwrap_or(0);

    // SAFETY: the C library gives `argc` strings that live as long as the process.
    let args: Vec<&CStr> = (0..given)
        .map(|n| unsafe { CStr::from_ptr(*argv.add(n)) })
        .collect();

    let (argv0, command) = match args.split_first() {
        Some((argv0, command)) => (argv0.to_bytes(), command),
        None => (&b""[..], &[][..]),
    };
    let Some(name) = command.first() else {
        return fail("No command specified");
    };

    if let Err(error) = wait(&condition(argv0)) {
        return fail(&error);
    }

    let program = match lookup::find_program(name.to_bytes()) {
        Ok(program) => program,
        Err(error) => return fail(&error),
    };

    // SAFETY: `argc` is at least 2 and `argv` ends with a null pointer, so `argv.add(1)` is a valid
    // list; both lists belong to the C library.
    unsafe {
        libc::execve(program.as_ptr(), argv.add(1), environ);
    }

    fail(&lookup::format_error(&std::io::Error::last_os_error()))
}

/// Reads the condition from the file `way` beside this program.
fn condition(argv0: &[u8]) -> WaitCondition {
    let directory = Path::new(OsStr::from_bytes(argv0)).parent();
    let mode = std::fs::read(directory.unwrap_or(Path::new("/w")).join("way"));
    match mode.as_deref().map(<[u8]>::trim_ascii) {
        Ok(b"nomcast") => WaitCondition::InterfaceOnly,
        Ok(b"noop") => WaitCondition::Nothing,
        _ => WaitCondition::InterfaceAndMulticast,
    }
}

fn wait(condition: &WaitCondition) -> Result<(), String> {
    if *condition == WaitCondition::Nothing {
        return Ok(());
    }

    signals::exit_on_signals();

    // Subscribe before the first check, so that no change is missed.
    let network =
        NetworkSubscription::subscribe().map_err(|e| format!("cannot watch the network: {e}"))?;

    loop {
        let is_ready = network::is_up()
            && (*condition == WaitCondition::InterfaceOnly || network.has_multicast_route()?);
        if is_ready {
            return Ok(());
        }

        network.wait_for_change()?;
    }
}

fn fail(text: &str) -> c_int {
    #[expect(
        clippy::let_underscore_must_use,
        reason = "there is nowhere left to report it"
    )]
    let _ = writeln!(std::io::stderr(), "{text}");
    1
}
