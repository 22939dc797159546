//! Client that sends many requests to the daemon's HTTP API over persistent connections. It uses a
//! single thread, so that it takes little processor time from the daemon.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use socket2::{SockAddr, Socket, Type};

/// TCP address of the daemon's HTTP API on each host, which only reads.
pub const CONTROL: &str = "127.0.0.1:6784";

/// Headers of all requests. The first selects JSON for the report; some servers refuse POST
/// requests without the second.
const HEADERS: &str = "Accept: application/json\r\nContent-Length: 0\r\n";

/// HTTP request without a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// HTTP method: `GET`, `POST`, …
    pub method: &'static str,
    /// Path, with its leading slash.
    pub path: String,
}

impl Request {
    /// Returns a request that allocates an address from the default subnet for `id`.
    pub fn allocate(id: &str) -> Self {
        Self {
            method: "POST",
            path: format!("/ip/{id}"),
        }
    }

    /// Returns a request that releases all addresses of `id`.
    pub fn free(id: &str) -> Self {
        Self {
            method: "DELETE",
            path: format!("/ip/{id}"),
        }
    }
}

/// Sends a single request and returns the body of the response.
///
/// # Errors
/// Like [`run`], and if there is no response or its status is not a success.
pub fn request(
    address: impl Into<SockAddr>,
    method: &'static str,
    path: &str,
    limit: Duration,
) -> Result<String> {
    let path = path.to_owned();
    let script = vec![Request { method, path }];
    let load = run(
        address,
        slice::from_ref(&script),
        limit,
        &AtomicUsize::new(0),
    )?;

    let answer = load.answers.into_iter().flatten().next();
    match answer {
        Some(TimedResponse { status, body, .. }) if (200..300).contains(&status) => Ok(body),
        other => bail!("{script:?}: {other:?}"),
    }
}

/// Sends a single GET request and returns the body of the response.
///
/// # Errors
/// As [`request`].
pub fn get(address: impl Into<SockAddr>, path: &str, limit: Duration) -> Result<String> {
    request(address, "GET", path, limit)
}

/// HTTP response.
#[derive(Debug, Clone, PartialEq)]
pub struct TimedResponse {
    /// Status code.
    pub status: u16,
    /// Body as text.
    pub body: String,
    /// Time from sending the request to the end of the response.
    pub microseconds: f64,
}

/// Result of [`run`].
#[derive(Debug, Default)]
pub struct LoadOutcome {
    /// Time from the first request to the last response.
    pub seconds: f64,
    /// Responses on each connection, in the order of its requests. There are fewer than requests if
    /// the connection was closed early.
    pub answers: Vec<Vec<TimedResponse>>,
}

/// Sends each list of requests over a separate connection. A request is sent when the previous one
/// is answered. Returns when all requests are answered, or the daemon has closed the connections.
/// `answered` is increased with each response.
///
/// # Errors
/// If the daemon is not reachable, a response is not HTTP, or everything takes longer than `limit`.
pub fn run(
    address: impl Into<SockAddr>,
    scripts: &[Vec<Request>],
    limit: Duration,
    answered: &AtomicUsize,
) -> Result<LoadOutcome> {
    let address = address.into();
    let mut clients = scripts
        .iter()
        .map(|script| LoadClient::connect(&address, script, limit))
        .collect::<Result<Vec<_>>>()?;

    let start = Instant::now();
    for client in &mut clients {
        client.send_next();
    }

    loop {
        let mut polled: Vec<libc::pollfd> = clients.iter().map(LoadClient::polled).collect();
        if polled.iter().all(|p| p.fd < 0) {
            break;
        }
        ensure!(
            start.elapsed() < limit,
            "the requests were not answered within the time limit"
        );

        let count = libc::nfds_t::try_from(polled.len())?;
        // SAFETY: the pointer and the length are those of one live vector.
        unsafe { libc::poll(polled.as_mut_ptr(), count, 1000) };
        for (client, polled) in clients.iter_mut().zip(&polled) {
            if polled.revents != 0 && client.receive()? {
                answered.fetch_add(1, Ordering::Relaxed);
                client.send_next();
            }
        }
    }

    Ok(LoadOutcome {
        seconds: start.elapsed().as_secs_f64(),
        answers: clients.into_iter().map(|client| client.answers).collect(),
    })
}

/// One connection with its requests and responses.
struct LoadClient<'a> {
    /// `None` after the last request, or when the daemon has closed the connection.
    stream: Option<Socket>,
    script: &'a [Request],
    sent: Instant,
    received: Vec<u8>,
    answers: Vec<TimedResponse>,
}

impl<'a> LoadClient<'a> {
    fn connect(address: &SockAddr, script: &'a [Request], limit: Duration) -> Result<Self> {
        let stream = Socket::new(address.domain(), Type::STREAM, None)?;
        let connected = if address.is_unix() {
            stream.connect(address)
        } else {
            stream.set_tcp_nodelay(true)?;
            stream.connect_timeout(address, limit)
        };
        connected.with_context(|| format!("cannot reach {address:?}"))?;
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream: Some(stream),
            script,
            sent: Instant::now(),
            received: Vec::new(),
            answers: Vec::with_capacity(script.len()),
        })
    }

    fn polled(&self) -> libc::pollfd {
        libc::pollfd {
            // `poll` ignores negative descriptors.
            fd: self.stream.as_ref().map_or(-1, AsRawFd::as_raw_fd),
            events: libc::POLLIN,
            revents: 0,
        }
    }

    fn send_next(&mut self) {
        let Some(Request { method, path }) = self.script.get(self.answers.len()) else {
            self.stream = None;
            return;
        };

        let text = format!("{method} {path} HTTP/1.1\r\nHost: weave\r\n{HEADERS}\r\n");
        self.sent = Instant::now();
        // The request is so short that the socket accepts it at once.
        let written = self.stream.as_mut().map(|s| s.write_all(text.as_bytes()));
        if !matches!(written, Some(Ok(()))) {
            self.stream = None;
        }
    }

    /// Reads available data. Returns whether a response is complete.
    fn receive(&mut self) -> Result<bool> {
        let mut buffer = [0; 16 * 1024];
        let Some(stream) = &mut self.stream else {
            return Ok(false);
        };

        match stream.read(&mut buffer) {
            Ok(0) => self.stream = None,
            Ok(count) => self
                .received
                .extend_from_slice(buffer.get(..count).unwrap_or_default()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => self.stream = None,
        }

        let Some((status, body, end)) = parse(&self.received)? else {
            return Ok(false);
        };
        self.received.drain(..end);
        self.answers.push(TimedResponse {
            status,
            body,
            microseconds: self.sent.elapsed().as_secs_f64() * 1e6,
        });
        Ok(true)
    }
}

/// Returns status, body and length of the first response; `None` if it is incomplete.
fn parse(bytes: &[u8]) -> Result<Option<(u16, String, usize)>> {
    let Some(head_end) = bytes.windows(4).position(|w| w == b"\r\n\r\n") else {
        return Ok(None);
    };

    let (head, rest) = bytes.split_at(head_end + 4);
    let head = String::from_utf8_lossy(head).to_ascii_lowercase();
    let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    let Some(status) = status else {
        bail!("this is not an HTTP response: {head}")
    };

    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:"))
        .map_or(Ok(0), |length| length.trim().parse::<usize>())?;
    let Some(body) = rest.get(..length) else {
        return Ok(None);
    };
    let body = String::from_utf8_lossy(body).trim().to_owned();
    Ok(Some((status, body, head_end + 4 + length)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn responses_are_parsed_when_complete() {
        let whole = b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\nX: y\r\n\r\n10.32.0.1/12HTTP";
        for end in 0..whole.len() - 5 {
            assert_eq!(parse(&whole[..end]).unwrap(), None, "{end}");
        }
        let parsed = parse(whole).unwrap();
        assert_eq!(
            parsed,
            Some((200, "10.32.0.1/12".to_owned(), whole.len() - 4))
        );
        let empty = b"HTTP/1.1 204 No Content\r\n\r\n";
        assert_eq!(
            parse(empty).unwrap(),
            Some((204, String::new(), empty.len()))
        );
        assert!(parse(b"SSH-2.0\r\n\r\n").is_err());
    }

    #[test]
    fn run_ends_when_the_server_closes_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 4096];
            let count = stream.read(&mut request).unwrap();
            assert!(request[..count].starts_with(b"POST /ip/a HTTP/1.1\r\n"));
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nyes")
                .unwrap();
            let _ = stream.read(&mut request).unwrap();
        });
        let script = vec![Request::allocate("a"), Request::free("a")];
        let answered = AtomicUsize::new(0);
        let load = run(address, &[script], Duration::from_secs(60), &answered).unwrap();
        server.join().unwrap();
        assert_eq!(answered.into_inner(), 1);
        let answers = &load.answers[0];
        assert_eq!(
            (answers.len(), answers[0].status, answers[0].body.as_str()),
            (1, 200, "yes")
        );
    }
}
