//! Minimal DNS client, and the upstream server of the lab.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;

use anyhow::{Context, Result};

/// The only name that the upstream server knows.
pub const OUTSIDE_NAME: &str = "outside.example.org";
const HEADER_LENGTH: usize = 12;
/// Type A and class IN.
const A_IN: [u8; 4] = [0, 1, 0, 1];
const NXDOMAIN: u8 = 3;

fn question(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    bytes.extend(A_IN);
    bytes
}

/// Returns what follows the name at the start of `bytes`.
fn after_name(bytes: &[u8]) -> Option<&[u8]> {
    match *bytes.first()? {
        0 => bytes.get(1..),
        0xc0.. => bytes.get(2..),
        length => after_name(bytes.get(1 + usize::from(length)..)?),
    }
}

fn after_question(message: &[u8]) -> Option<&[u8]> {
    after_name(message.get(HEADER_LENGTH..)?)?.get(A_IN.len()..)
}

fn addresses_in(response: &[u8]) -> Option<Vec<Ipv4Addr>> {
    let mut addresses = Vec::new();
    let mut rest = after_question(response).unwrap_or_default();
    let answer_count = *response.get(7)?;

    for _ in 0..answer_count {
        let (fields, tail) = after_name(rest)?.split_first_chunk::<10>()?;
        let length = u16::from_be_bytes([fields[8], fields[9]]);
        if fields.starts_with(&A_IN) {
            addresses.push(Ipv4Addr::from(*tail.first_chunk::<4>()?));
        }
        rest = tail.get(usize::from(length)..)?;
    }

    Some(addresses)
}

/// Asks the resolver of this thread's container for all names at once. A query's ID is the index of
/// its name.
pub fn ask(names: &[String]) -> Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    for (index, name) in names.iter().enumerate() {
        let mut query = vec![0, u8::try_from(index)?, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        query.extend(question(name));
        socket.send_to(&query, "127.0.0.11:53")?;
    }

    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns the responses to [`ask`] that have arrived, by the index of the name.
pub fn responses(socket: &UdpSocket) -> Result<BTreeMap<usize, Vec<Ipv4Addr>>> {
    let mut responses = BTreeMap::new();
    let mut buffer = [0; 1500];
    while let Ok(length) = socket.recv(&mut buffer) {
        let addresses = addresses_in(&buffer[..length]).context("malformed DNS response")?;
        responses.insert(usize::from(buffer[1]), addresses);
    }
    Ok(responses)
}

fn respond(query: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
    let end = query.len() - after_question(query)?.len();
    let asked = &query[HEADER_LENGTH..end];
    let mut response = vec![query[0], query[1], 0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0];
    response.extend(asked);

    if asked.eq_ignore_ascii_case(&question(OUTSIDE_NAME)) {
        // One answer: a pointer to the question's name, A, IN, a TTL of 1 s, and four bytes.
        response[7] = 1;
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
        response.extend(address.octets());
    } else {
        response[3] |= NXDOMAIN;
    }

    Some(response)
}

/// Answers queries until the process ends: [`OUTSIDE_NAME`] is `address`, and no other name exists.
pub fn serve(socket: UdpSocket, address: Ipv4Addr) {
    thread::spawn(move || {
        let mut buffer = [0; 1500];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            if let Some(response) = respond(&buffer[..length], address) {
                let _client_asks_again = socket.send_to(&response, client);
            }
        }
    });
}
