//! Clients that keep their sockets through all faults of [`super::packaged`].

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use crate::lab::netns;
use crate::process::{LIMIT, wait_for};

/// Pause between two requests.
const PAUSE: Duration = Duration::from_millis(100);
/// Time after which an answer counts as missing.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for requests that must always be answered, even on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// Outcome of a request that has not got a wrong answer.
enum RequestOutcome {
    Right,
    Missing,
}

#[derive(Default)]
struct AnswerTally {
    /// Start of the latest request with a right answer.
    answered: Option<Instant>,
    /// First wrong answer.
    wrong: Option<anyhow::Error>,
}

/// Thread that repeats a request, and ends soon after this value is dropped.
pub(super) struct Client {
    name: String,
    tally: Arc<Mutex<AnswerTally>>,
}

fn lock(tally: &Mutex<AnswerTally>) -> MutexGuard<'_, AnswerTally> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    fn start(
        name: String,
        mut request: impl FnMut() -> Result<RequestOutcome> + Send + 'static,
    ) -> Self {
        let tally = Arc::default();
        let shared = Arc::downgrade(&tally);

        std::thread::spawn(move || {
            while let Some(tally) = shared.upgrade() {
                let start = Instant::now();
                match request() {
                    Ok(RequestOutcome::Right) => lock(&tally).answered = Some(start),
                    Ok(RequestOutcome::Missing) => {}
                    Err(error) => {
                        lock(&tally).wrong.get_or_insert(error);
                    }
                }
                std::thread::sleep(PAUSE);
            }
        });

        Self { name, tally }
    }

    /// Asks nginx in the network namespace for the page of `backend`. Its errors count as missing
    /// answers, because sleeve carries no traffic without the daemon.
    pub(super) fn of_proxy(namespace: String, backend: &str) -> Self {
        Self::start(format!("nginx in front of {backend}"), move || {
            let page = get_page(&namespace, (Ipv4Addr::LOCALHOST, 81).into(), TIMEOUT);
            Ok(page.map_or(RequestOutcome::Missing, |()| RequestOutcome::Right))
        })
    }

    /// Asks a web server that has nothing to do with weave, and so must answer every request.
    pub(super) fn of_bystander(namespace: String, server: SocketAddr) -> Result<Self> {
        wait_for("the container on Docker's bridge", LIMIT, || {
            get_page(&namespace, server, TIMEOUT).map(Some)
        })?;
        Ok(Self::start(
            format!("the container on Docker's bridge at {server}"),
            move || get_page(&namespace, server, LONG_TIMEOUT).map(|()| RequestOutcome::Right),
        ))
    }

    /// Increments a counter in Redis over one connection, which must not break.
    pub(super) fn of_database(namespace: &str, server: Ipv4Addr) -> Result<Self> {
        let stream = wait_for("Redis", LIMIT, || {
            netns::inside(namespace, || {
                Ok(Some(TcpStream::connect_timeout(
                    &(server, 6379).into(),
                    TIMEOUT,
                )?))
            })
        })?;
        stream.set_read_timeout(Some(2 * LIMIT))?;

        let mut stream = BufReader::new(stream);
        let mut count = 0;
        Ok(Self::start(
            format!("the connection to Redis at {server}"),
            move || {
                stream.get_mut().write_all(b"INCR requests\r\n")?;
                count += 1;

                let mut line = String::new();
                stream.read_line(&mut line)?;
                ensure!(
                    line == format!(":{count}\r\n"),
                    "request {count} has got {line:?}"
                );
                Ok(RequestOutcome::Right)
            },
        ))
    }

    /// Asks the container's nameserver for a name without dots, always from the same UDP socket.
    pub(super) fn of_nameserver(namespace: &str, name: &str, expected: Ipv4Addr) -> Result<Self> {
        const SERVER_FAILURE: u8 = 2;

        let socket = netns::inside(namespace, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.connect("127.0.0.11:53")?;
        socket.set_read_timeout(Some(TIMEOUT))?;

        let header = [0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, name.len().try_into()?];
        let mut query = [&header, name.as_bytes(), &[0, 0, 1, 0, 1]].concat();
        let mut id = 0_u16;
        Ok(Self::start(
            format!("the UDP socket that asks for {name}"),
            move || {
                id = id.wrapping_add(1);
                query[..2].copy_from_slice(&id.to_be_bytes());
                if socket.send(&query).is_err() {
                    return Ok(RequestOutcome::Missing);
                }

                // Late answers to earlier queries must be right too.
                let mut response = [0; 512];
                loop {
                    let length = match socket.recv(&mut response) {
                        Ok(length) => length,
                        Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                        Err(_) => return Ok(RequestOutcome::Missing),
                    };

                    let answer = match response[3] & 15 {
                        0 if response[..length].ends_with(&expected.octets()) => {
                            RequestOutcome::Right
                        }
                        SERVER_FAILURE => RequestOutcome::Missing,
                        code => bail!("response code {code} without the address {expected}"),
                    };
                    if response[..2] == query[..2] {
                        return Ok(answer);
                    }
                }
            },
        ))
    }

    /// Waits for the right answer to a request that was made after `since`.
    pub(super) fn wait_answer(&self, since: Instant) -> Result<()> {
        wait_for(&format!("an answer for {}", self.name), LIMIT, || {
            let tally = lock(&self.tally);
            ensure!(
                tally.answered > Some(since),
                "first wrong answer: {:?}",
                tally.wrong
            );
            Ok(Some(()))
        })
    }

    /// Fails if there has been a wrong answer since the last call.
    pub(super) fn take_wrong_answer(&self) -> Result<()> {
        let wrong = lock(&self.tally).wrong.take();
        wrong.map_or(Ok(()), |error| Err(error.context(self.name.clone())))
    }
}

fn get_page(namespace: &str, server: SocketAddr, timeout: Duration) -> Result<()> {
    let mut stream = netns::inside(namespace, || {
        Ok(TcpStream::connect_timeout(&server, timeout)?)
    })?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response:?}");
    Ok(())
}
