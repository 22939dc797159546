//! Plugin that container runtimes call to attach containers: `weave-net` and `weave-ipam` for CNI
//! (containerd, podman 4, Nomad), and a plugin of netavark (podman 5). Passes each call to the
//! daemon and prints the response (control.md 5.2).
//!
//! The program runs whenever a container starts or stops, in whatever environment the runtime
//! provides, so it is small and statically linked.

mod daemon;
mod pending;

use std::env;
use std::ffi::OsStr;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::ExitCode;

use daemon::DaemonResponse;

/// Response to VERSION, which needs no daemon.
const VERSION: &str = r#"{"cniVersion":"1.1.0","supportedVersions":["0.1.0","0.2.0","0.3.0","0.3.1","0.4.0","1.0.0","1.1.0"]}"#;
/// Variables of CNI that the daemon needs.
const VARIABLES: [&str; 5] = [
    "CNI_COMMAND",
    "CNI_CONTAINERID",
    "CNI_NETNS",
    "CNI_IFNAME",
    "CNI_ARGS",
];

/// Error numbers of the CNI specification.
const TRY_AGAIN: u32 = 11;
const NOT_AVAILABLE: u32 = 50;
const OTHER: u32 = 100;

/// Call from a container runtime.
struct RuntimeCall {
    /// `ADD`, `DEL`, … of CNI, or `setup`, `teardown`, … of netavark.
    command: String,
    is_netavark: bool,
    /// Request for the daemon: variables as `NAME=VALUE` with a NUL after each, one more NUL, then
    /// standard input.
    body: Vec<u8>,
}

fn main() -> ExitCode {
    let (text, code) = match RuntimeCall::read() {
        Ok(Some(call)) if call.command == "VERSION" => (format!("{VERSION}\n"), ExitCode::SUCCESS),
        Ok(Some(call)) => call.run(),
        Ok(None) => {
            let text = "This program is a plugin of CNI and netavark, which container runtimes run; see \
                        'weave-ctl cni --help'.";
            #[expect(
                clippy::let_underscore_must_use,
                reason = "there is nowhere left to report it"
            )]
            let _ = writeln!(io::stderr(), "{text}");
            return ExitCode::FAILURE;
        }
        Err(error) => (
            cni_error(OTHER, &format!("cannot read standard input: {error}")),
            ExitCode::FAILURE,
        ),
    };

    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

impl RuntimeCall {
    /// Reads the call from arguments, environment and standard input; `None` if the program was not
    /// started by a runtime.
    fn read() -> io::Result<Option<Self>> {
        let args: Vec<_> = env::args_os().collect();
        let program = args.first().and_then(|path| Path::new(path).file_name());
        let mut variables = vec![("WEAVE_PROGRAM", program.unwrap_or_default().to_owned())];

        let cni = env::var_os("CNI_COMMAND");
        let is_netavark = cni.is_none();
        let command = if let Some(command) = cni {
            let given = VARIABLES
                .iter()
                .filter_map(|name| Some((*name, env::var_os(name)?)));
            variables.extend(given);
            command
        } else {
            let Some(command) = args
                .get(1)
                .filter(|arg| !os_str_bytes(arg).starts_with(b"-"))
            else {
                return Ok(None);
            };
            variables.push(("NETAVARK_COMMAND", command.clone()));
            variables.extend(args.get(2).map(|netns| ("NETAVARK_NETNS", netns.clone())));
            command.clone()
        };

        let mut body = Vec::new();
        for (name, value) in &variables {
            body.extend(name.as_bytes());
            body.push(b'=');
            body.extend(os_str_bytes(value));
            body.push(0);
        }
        body.push(0);

        if command != "info" {
            io::stdin().read_to_end(&mut body)?;
        }

        Ok(Some(Self {
            command: command.to_string_lossy().into_owned(),
            is_netavark,
            body,
        }))
    }

    fn is_detach(&self) -> bool {
        matches!(self.command.as_str(), "DEL" | "teardown")
    }

    /// Sends the call to the daemon. A daemon that is starting or stopping is treated as absent, so
    /// that a DEL gets saved for later. That is necessary because podman never repeats a failed
    /// DEL.
    fn request(&self) -> io::Result<DaemonResponse> {
        let response = daemon::request(&self.body)?;
        let is_postponed =
            self.is_detach() && response.body.contains(&format!("\"code\": {TRY_AGAIN}"));
        if response.status == 503 || is_postponed {
            return Err(io::Error::other(response.body));
        }

        Ok(response)
    }

    fn run(&self) -> (String, ExitCode) {
        let error = match self.request() {
            Ok(response) => return self.finish(response),
            Err(error) => error,
        };

        let unavailable = format!("weave is not running on this host, or does not answer: {error}");
        if self.is_detach() {
            return match pending::save(&self.body) {
                Ok(()) => {
                    // A daemon that started just now may have missed the saved file. Send the
                    // request once more, because any call makes the daemon look for saved requests.
                    if error.kind() != io::ErrorKind::WouldBlock {
                        #[expect(
                            clippy::let_underscore_must_use,
                            reason = "the saved request is enough"
                        )]
                        let _ = self.request();
                    }
                    (String::new(), ExitCode::SUCCESS)
                }
                Err(unsaved) => self.fail(
                    TRY_AGAIN,
                    &format!("{unavailable}; cannot save the request: {unsaved}"),
                ),
            };
        }

        let code = if self.command == "STATUS" {
            NOT_AVAILABLE
        } else {
            TRY_AGAIN
        };
        self.fail(code, &unavailable)
    }

    fn finish(&self, response: DaemonResponse) -> (String, ExitCode) {
        match response.status {
            200 | 204 => (response.body, ExitCode::SUCCESS),
            // The body is an error that is already in the runtime's format, so print it unchanged.
            422 => (response.body, ExitCode::FAILURE),
            status => {
                let text = format!(
                    "weave has refused the request (status {status}): {}",
                    response.body.trim()
                );
                self.fail(OTHER, &text)
            }
        }
    }

    fn fail(&self, code: u32, text: &str) -> (String, ExitCode) {
        let text = if self.is_netavark {
            format!("{{\"error\": \"{}\"}}\n", escape_json(text))
        } else {
            cni_error(code, text)
        };
        (text, ExitCode::FAILURE)
    }
}

fn os_str_bytes(value: &OsStr) -> &[u8] {
    std::os::unix::ffi::OsStrExt::as_bytes(value)
}

fn cni_error(code: u32, text: &str) -> String {
    format!(
        "{{\"cniVersion\": \"0.3.1\", \"code\": {code}, \"msg\": \"{}\"}}\n",
        escape_json(text)
    )
}

/// Escapes a text for JSON. Control characters become spaces.
fn escape_json(text: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        match letter {
            '"' | '\\' => escaped.extend(['\\', letter]),
            letter if letter.is_control() => escaped.push(' '),
            letter => escaped.push(letter),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_valid_json() {
        assert_eq!(escape_json("a \"b\" \\ \n"), "a \\\"b\\\" \\\\  ");
    }
}
