//! Searches the highest rate of 64-byte UDP packets at which less than 1 % is lost.
//!
//! The sender offers a rate and the receiver counts the packets that arrive. A TCP connection
//! beside the packets marks the start and end of each trial.

use std::io::{self, Read, Write};
use std::mem::zeroed;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

const PAYLOAD: usize = 64;
const BATCH: usize = 16;
const LOSS: f64 = 0.01;
/// Number of steps of the binary search, which follows a first trial at the sender's maximum rate.
const TRIALS: usize = 8;
const LIMIT: Duration = Duration::from_secs(10);

/// Result of the search.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct UdpRates {
    /// Received packets per second at the highest rate with less than 1 % loss.
    pub delivered: f64,
    /// Maximum number of packets per second that the sender can offer.
    pub offered: f64,
}

/// Counts packets until killed. Replies to each byte on the TCP connection with the current count,
/// once no more packets arrive.
pub fn receive(bind: SocketAddr) -> Result<()> {
    let socket = UdpSocket::bind(bind)?;
    enlarge_receive_buffer(&socket);

    let count = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&count);
    std::thread::spawn(move || {
        let mut buffers = [[0u8; PAYLOAD]; BATCH];
        loop {
            match batch(&socket, &mut buffers, Direction::Receive) {
                Ok(received) => counted.fetch_add(received, Ordering::Relaxed),
                Err(_) => return,
            };
        }
    });

    let listener = TcpListener::bind(bind)?;
    for stream in listener.incoming() {
        let mut stream = stream?;
        let mut request = [0];
        while stream.read_exact(&mut request).is_ok() {
            let seen = settled_count(&count);
            if stream.write_all(&seen.to_be_bytes()).is_err() {
                break;
            }
        }
    }

    Ok(())
}

/// Waits until no more packets arrive, and returns their number.
fn settled_count(count: &AtomicU64) -> u64 {
    let mut seen = count.load(Ordering::Relaxed);
    loop {
        std::thread::sleep(Duration::from_millis(20));
        let now = count.load(Ordering::Relaxed);
        if now == seen {
            return seen;
        }
        seen = now;
    }
}

/// Result of sending at one rate.
struct Trial {
    /// Packets sent per second.
    offered: f64,
    /// Packets received per second.
    delivered: f64,
    /// Share of the packets that were lost, from 0 to 1.
    loss: f64,
}

/// Searches with trials of the given duration and prints [`UdpRates`] as JSON.
pub fn search(receiver: SocketAddr, milliseconds: u64) -> Result<()> {
    let any = if receiver.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(receiver)?;

    let mut control = TcpStream::connect_timeout(&receiver, LIMIT)?;
    control.set_read_timeout(Some(LIMIT))?;
    let time = Duration::from_millis(milliseconds);

    let Trial {
        offered,
        mut delivered,
        loss,
    } = run_trial(&socket, &mut control, f64::INFINITY, time)?;
    if loss >= LOSS {
        delivered = 0.0;
        let (mut good, mut bad) = (0.0, offered);
        for _ in 0..TRIALS {
            let rate = f64::midpoint(good, bad);
            let mut result = run_trial(&socket, &mut control, rate, time)?;
            if result.loss >= LOSS {
                // Another process may have disturbed the trial, so it is repeated once.
                result = run_trial(&socket, &mut control, rate, time)?;
            }
            if result.loss < LOSS {
                good = rate;
                delivered = f64::max(delivered, result.delivered);
            } else {
                bad = rate;
            }
        }
    }

    println!(
        "{}",
        serde_json::to_string(&UdpRates { delivered, offered })?
    );
    Ok(())
}

/// Sends at one rate, and asks the receiver over `control` how many packets have arrived.
fn run_trial(
    socket: &UdpSocket,
    control: &mut TcpStream,
    rate: f64,
    time: Duration,
) -> Result<Trial> {
    let before = arrived(control)?;
    let (sent, seconds) = send_at_rate(socket, rate, time)?;
    let received = arrived(control)? - before;
    ensure!(
        received <= sent,
        "{received} packets arrived of {sent} sent"
    );

    let (sent, received) = (sent as f64, received as f64);
    Ok(Trial {
        offered: sent / seconds,
        delivered: received / seconds,
        loss: 1.0 - received / sent,
    })
}

fn arrived(control: &mut TcpStream) -> Result<u64> {
    control.write_all(&[0])?;
    let mut count = [0; 8];
    control
        .read_exact(&mut count)
        .context("the receiver does not answer")?;
    Ok(u64::from_be_bytes(count))
}

/// Sends `rate` packets per second for `time`. Returns the number of packets sent and the seconds
/// taken.
fn send_at_rate(socket: &UdpSocket, rate: f64, time: Duration) -> Result<(u64, f64)> {
    let mut buffers = [[0u8; PAYLOAD]; BATCH];
    let mut sent = 0;
    let start = Instant::now();
    loop {
        let elapsed = start.elapsed();
        if elapsed >= time {
            return Ok((sent, elapsed.as_secs_f64()));
        }
        // The loop sends while it is behind the rate, which may be infinite. Otherwise it spins, as
        // sleeping is not precise enough.
        if sent as f64 <= rate * elapsed.as_secs_f64() {
            sent += batch(socket, &mut buffers, Direction::Send)?;
        }
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Send,
    Receive,
}

/// Sends or receives up to [`BATCH`] packets in one system call and returns their number.
fn batch(
    socket: &UdpSocket,
    buffers: &mut [[u8; PAYLOAD]; BATCH],
    direction: Direction,
) -> io::Result<u64> {
    // SAFETY: all-zero is a valid value of both types: null pointers, no address, no control data.
    let (mut parts, mut messages) = unsafe {
        (
            zeroed::<[libc::iovec; BATCH]>(),
            zeroed::<[libc::mmsghdr; BATCH]>(),
        )
    };

    for ((part, message), buffer) in parts.iter_mut().zip(&mut messages).zip(buffers) {
        *part = libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: PAYLOAD,
        };
        message.msg_hdr.msg_iov = part;
        message.msg_hdr.msg_iovlen = 1;
    }

    let (fd, list) = (socket.as_raw_fd(), messages.as_mut_ptr());
    // SAFETY: `list` has BATCH headers, each with one part that points to a live buffer of its
    // size.
    let done = unsafe {
        match direction {
            Direction::Send => libc::sendmmsg(fd, list, BATCH as u32, 0),
            Direction::Receive => libc::recvmmsg(
                fd,
                list,
                BATCH as u32,
                libc::MSG_WAITFORONE,
                std::ptr::null_mut(),
            ),
        }
    };
    u64::try_from(done).map_err(|_| io::Error::last_os_error())
}

/// Gives a socket a receive buffer of 4 MB.
pub fn enlarge_receive_buffer(socket: &impl AsRawFd) {
    let size: libc::c_int = 4 << 20;
    // SAFETY: passes a valid int and its size; a refusal leaves the default, which only lowers the
    // result.
    unsafe {
        let (pointer, length) = ((&raw const size).cast(), size_of_val(&size) as u32);
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            pointer,
            length,
        );
    }
}
