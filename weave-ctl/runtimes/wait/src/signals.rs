//! Signal handling while waiting. The first process of a container only receives signals for which
//! it has a handler, so without one, `docker stop` would wait for its full timeout.

use std::ffi::c_int;

/// Makes termination signals end the process with the usual exit status. `execve` resets the
/// handlers for the command.
pub(crate) fn exit_on_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: `sigaction` is plain data, for which zeros are valid; the handler calls only
        // async-signal-safe functions.
        unsafe {
            let mut old: libc::sigaction = std::mem::zeroed();
            let is_known = libc::sigaction(signal, std::ptr::null(), &raw mut old) == 0;

            // A signal that the parent process ignores stays ignored, also for the command.
            if !is_known || old.sa_sigaction == libc::SIG_IGN {
                continue;
            }

            let mut new: libc::sigaction = std::mem::zeroed();
            new.sa_sigaction = exit_handler as *const () as libc::sighandler_t;
            libc::sigaction(signal, &raw const new, std::ptr::null_mut());
        }
    }
}

extern "C" fn exit_handler(signal: c_int) {
    // SAFETY: `_exit` is async-signal-safe.
    unsafe { libc::_exit(128 + signal) }
}
