//! Requests to the daemon, over its control socket. The plugin starts for each call of a runtime,
//! so it writes its one request by hand instead of starting tokio and hyper.

use std::env;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum time without data from the daemon. The daemon itself gives up earlier.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Response from the daemon.
pub(crate) struct DaemonResponse {
    /// HTTP status.
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// Returns a directory of the daemon, which an environment variable may override.
pub(crate) fn directory(variable: &str, default: &str) -> PathBuf {
    env::var_os(variable).map_or_else(|| default.into(), PathBuf::from)
}

/// Sends a request and returns the response.
///
/// # Errors
/// If the daemon does not run, ends before its response is complete, or (`WouldBlock`) does not
/// respond in time.
pub(crate) fn request(body: &[u8]) -> io::Result<DaemonResponse> {
    let mut stream =
        UnixStream::connect(directory("WEAVE_RUN_DIR", "/run/weave").join("control.sock"))?;
    stream.set_read_timeout(Some(TIMEOUT))?;

    let length = body.len();
    let head = format!(
        "POST /v1/cni HTTP/1.1\r\nHost: weave\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body].concat())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    parse(&response)
        .ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "the response is incomplete"))
}

fn parse(response: &str) -> Option<DaemonResponse> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length")
            .then(|| value.trim().parse::<usize>().ok())?
    });

    (body.len() == length.unwrap_or(0)).then(|| DaemonResponse {
        status,
        body: body.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_responses_are_recognised() {
        let whole = "HTTP/1.1 400 Bad Request\r\nContent-Length: 2\r\n\r\n{}";
        let parsed = parse(whole);
        assert!(parsed.is_some_and(|response| response.status == 400 && response.body == "{}"));

        for end in 0..whole.len() {
            assert!(
                whole.get(..end).is_some_and(|part| parse(part).is_none()),
                "{end}"
            );
        }
    }
}
