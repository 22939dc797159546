//! TCP traffic whose content is checked on arrival.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::lab::netns;
use crate::process::{LIMIT, wait_for};

/// TCP port of the receiver.
const PORT: u16 = 5999;
/// Maximum time without progress.
const STALL_LIMIT: Duration = Duration::from_secs(60);

/// Sends `bytes` bytes over one TCP connection between two network namespaces, and checks all of
/// them on arrival. Unlike pings, this also tests large segments, checksum offload and the MTU.
///
/// # Errors
/// If the connection fails, stalls, or a byte differs.
pub fn bulk_tcp(from: &str, to: &str, address: impl Into<IpAddr>, bytes: usize) -> Result<()> {
    bulk_tcp_with_callback(from, to, address, bytes, || Ok(()))
}

/// Like [`bulk_tcp`], but calls `halfway` when half of the data has arrived. The receiver does not
/// read during this call.
///
/// # Errors
/// Like [`bulk_tcp`], and if `halfway` fails.
pub fn bulk_tcp_with_callback(
    from: &str,
    to: &str,
    address: impl Into<IpAddr>,
    bytes: usize,
    halfway: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let address = address.into();
    // The listener of the last transfer may still be open in a process that another thread is
    // starting.
    let listener = wait_for("the port to be free", STALL_LIMIT, || {
        let listener = netns::inside(to, || {
            Ok(TcpListener::bind(SocketAddr::from((address, PORT)))?)
        });
        match listener {
            Err(error) if in_use(&error) => Ok(None),
            other => other.map(Some),
        }
    })
    .context("the receiver cannot listen")?;

    let pattern = pattern();
    std::thread::scope(|scope| {
        let receiver = scope.spawn(|| receive(&listener, &pattern, bytes, halfway));
        let sent = netns::inside(from, || send(address, &pattern, bytes));
        if sent.is_err() {
            // This connection ends the receiver's wait if the sender has not connected.
            let _fails_if_connected =
                netns::inside(to, || Ok(TcpStream::connect((address, PORT))?));
        }

        let received = receiver
            .join()
            .map_err(|_| anyhow!("the receiving thread panicked"))?;
        sent.context("cannot send")?;
        received.context("cannot receive")
    })
}

fn in_use(error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<std::io::Error>();
    error.is_some_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

fn send(address: IpAddr, pattern: &[u8], bytes: usize) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, PORT)), STALL_LIMIT)?;
    stream.set_write_timeout(Some(STALL_LIMIT))?;

    let mut left = bytes;
    while left > 0 {
        let part = pattern.get(..left).unwrap_or(pattern);
        stream.write_all(part)?;
        left -= part.len();
    }
    Ok(())
}

fn receive(
    listener: &TcpListener,
    pattern: &[u8],
    bytes: usize,
    halfway: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut halfway = Some(halfway);
    let (mut stream, _) = listener.accept()?;
    stream.set_read_timeout(Some(STALL_LIMIT))?;

    let mut buffer = vec![0; pattern.len()];
    let mut received = 0;
    while received < bytes {
        let want = pattern.len().min(bytes - received);
        let (buffer, expected) = (buffer.get_mut(..want), pattern.get(..want));
        let buffer = buffer.context("the requested part is larger than the pattern")?;
        stream
            .read_exact(buffer)
            .with_context(|| format!("the connection failed after {received} bytes"))?;
        ensure!(
            Some(&*buffer) == expected,
            "bytes {received}.. differ from what was sent"
        );

        received += want;
        if received * 2 >= bytes
            && let Some(halfway) = halfway.take()
        {
            halfway()?;
        }
    }
    Ok(())
}

/// TCP connection that carries numbered messages until [`NumberedTcpStream::finish`].
#[derive(Debug)]
pub struct NumberedTcpStream {
    stop: Arc<AtomicBool>,
    received: Arc<AtomicU64>,
    gap: Arc<AtomicU64>,
    sender: JoinHandle<Result<u64>>,
    receiver: JoinHandle<Result<u64>>,
}

impl NumberedTcpStream {
    /// Connects two network namespaces and starts to send messages.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn start(from: &str, to: &str, address: impl Into<IpAddr>) -> Result<Self> {
        let end = SocketAddr::from((address.into(), PORT + 1));
        let listener = netns::inside(to, || Ok(TcpListener::bind(end)?))?;
        let mut output =
            netns::inside(from, || Ok(TcpStream::connect_timeout(&end, STALL_LIMIT)?))?;
        output.set_nodelay(true)?;
        output.set_write_timeout(Some(STALL_LIMIT))?;
        let (mut input, _) = listener.accept()?;
        input.set_read_timeout(Some(STALL_LIMIT))?;

        let (stop, received) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let gap = Arc::new(AtomicU64::new(0));
        let (should_stop, counted, longest) =
            (Arc::clone(&stop), Arc::clone(&received), Arc::clone(&gap));

        let sender = std::thread::spawn(move || {
            let mut number = 0u64;
            while !should_stop.load(Ordering::SeqCst) {
                output
                    .write_all(&number.to_be_bytes())
                    .with_context(|| format!("message {number} was not sent"))?;
                number += 1;
                std::thread::sleep(Duration::from_millis(2));
            }
            Ok(number)
        });

        let receiver = std::thread::spawn(move || {
            let mut message = [0; 8];
            let mut expected = 0u64;
            let mut last = Instant::now();
            loop {
                match input.read_exact(&mut message) {
                    Ok(()) => {}
                    Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                        return Ok(expected);
                    }
                    Err(error) => {
                        return Err(error)
                            .with_context(|| format!("message {expected} did not arrive"));
                    }
                }

                ensure!(
                    u64::from_be_bytes(message) == expected,
                    "message {expected} was expected, but another one arrived"
                );
                expected += 1;
                let gap = u64::try_from(last.elapsed().as_millis()).unwrap_or(u64::MAX);
                longest.fetch_max(gap, Ordering::SeqCst);
                last = Instant::now();
                counted.store(expected, Ordering::SeqCst);
            }
        });

        Ok(Self {
            stop,
            received,
            gap,
            sender,
            receiver,
        })
    }

    /// Waits until `count` more messages have arrived.
    ///
    /// # Errors
    /// If this does not happen within the time limit.
    pub fn wait_more(&self, count: u64) -> Result<()> {
        let goal = self.received.load(Ordering::SeqCst) + count;
        wait_for(&format!("{count} more messages over TCP"), LIMIT, || {
            Ok((self.received.load(Ordering::SeqCst) >= goal).then_some(()))
        })
    }

    /// Returns the maximum time between two messages since the last call.
    pub fn longest_gap(&self) -> Duration {
        Duration::from_millis(self.gap.swap(0, Ordering::SeqCst))
    }

    /// Ends the connection and checks that all messages have arrived.
    ///
    /// # Errors
    /// If messages are missing, or the connection has failed.
    pub fn finish(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        let sent = self
            .sender
            .join()
            .map_err(|_| anyhow!("the sending thread panicked"))??;
        let received = self
            .receiver
            .join()
            .map_err(|_| anyhow!("the receiving thread panicked"))??;
        ensure!(sent == received, "{sent} messages sent, {received} arrived");
        Ok(())
    }
}

/// Returns 1 MiB of data in which all groups of 8 bytes differ, so that lost, duplicated and
/// swapped segments are detected.
fn pattern() -> Vec<u8> {
    (0..131_072u64)
        .flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes())
        .collect()
}
