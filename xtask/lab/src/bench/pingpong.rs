//! Measures round trips of 64-byte messages over one TCP connection, and with a new connection for
//! each round trip.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

const MESSAGE: usize = 64;
const LIMIT: Duration = Duration::from_secs(10);

/// Round-trip times in microseconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RoundTrip {
    /// Median.
    pub p50: f64,
    /// 99th percentile.
    pub p99: f64,
    /// Connections per second that are opened, used for one round trip and closed, as in netperf's
    /// TCP_CRR.
    pub connections: f64,
}

/// Echoes every message, one connection after another, until killed.
pub fn serve(bind: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(bind)?;
    for stream in listener.incoming() {
        let mut stream = stream?;
        stream.set_nodelay(true)?;
        let mut message = [0; MESSAGE];
        while stream.read_exact(&mut message).is_ok() && stream.write_all(&message).is_ok() {}
    }
    Ok(())
}

/// Exchanges messages for the given time and prints [`RoundTrip`] as JSON.
pub fn measure(server: SocketAddr, milliseconds: u64) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, LIMIT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(LIMIT))?;

    let mut message = [0x55; MESSAGE];
    let mut nanoseconds = Vec::with_capacity(1 << 18);
    let end = Instant::now() + Duration::from_millis(milliseconds);
    loop {
        let sent = Instant::now();
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        nanoseconds.push(u64::try_from(sent.elapsed().as_nanos())?);
        if sent > end {
            break;
        }
    }
    drop(stream);

    // The first messages open the TCP window and warm up the caches.
    nanoseconds.drain(..nanoseconds.len().min(1000) / 2);
    nanoseconds.sort_unstable();

    println!(
        "{}",
        serde_json::to_string(&RoundTrip {
            p50: percentile_us(&nanoseconds, 50)?,
            p99: percentile_us(&nanoseconds, 99)?,
            connections: connections(server, milliseconds)?,
        })?
    );
    Ok(())
}

/// Returns a percentile of sorted times, in microseconds.
fn percentile_us(nanoseconds: &[u64], percent: usize) -> Result<f64> {
    let index = (nanoseconds.len() * percent / 100).min(nanoseconds.len() - 1);
    Ok(*nanoseconds.get(index).context("no round trip")? as f64 / 1000.0)
}

fn connections(server: SocketAddr, milliseconds: u64) -> Result<f64> {
    // Otherwise closed connections use up the ports of this network namespace, which belongs to the
    // lab.
    std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "1000")?;

    let (start, mut count, mut message) = (Instant::now(), 0.0, [0; MESSAGE]);
    while start.elapsed() < Duration::from_millis(milliseconds.min(500)) {
        let mut stream = TcpStream::connect_timeout(&server, LIMIT)?;
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        count += 1.0;
    }

    Ok(count / start.elapsed().as_secs_f64())
}
