//! The usual ways in which a program finds its container's address.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use socket2::SockRef;
use weave_tests::engine::Engine;
use weave_tests::lab::netns;

use super::scenario::PUBLISHED_PORT;

pub struct OwnAddress {
    of_host_name: Ipv4Addr,
    of_eth0: Ipv4Addr,
    /// Address of the published port, as `docker port` shows it.
    published: Option<SocketAddr>,
}

impl OwnAddress {
    /// `details` is from `docker inspect`, and `interfaces` from `ip -brief address` in the
    /// container.
    pub fn read(engine: &Engine<'_>, details: &Value, interfaces: &str) -> Result<Self> {
        let hosts = fs::read_to_string(details["HostsPath"].as_str().context("no hosts file")?)?;
        let name = details["Config"]["Hostname"]
            .as_str()
            .context("no host name")?;
        let port =
            details["NetworkSettings"]["Ports"][format!("{PUBLISHED_PORT}/tcp")][0]["HostPort"]
                .as_str();
        let port = port.map(str::parse::<u16>).transpose()?;
        let host = engine.host().ipv4()?;

        Ok(Self {
            of_host_name: first_address(&hosts, name)?,
            of_eth0: first_address(interfaces, "eth0@")?,
            published: port.map(|port| (host, port).into()),
        })
    }

    /// Returns each way with its result. `outside` is a server that the container reaches.
    /// Must be called in the container's network namespace.
    pub fn find(&self, outside: Option<Ipv4Addr>) -> Result<Vec<(&'static str, Ipv4Addr)>> {
        let mut found = vec![("its host name", self.of_host_name), ("eth0", self.of_eth0)];
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        if let Some(outside) = outside
            && socket.connect((outside, 9)).is_ok()
            && let IpAddr::V4(source) = socket.local_addr()?.ip()
        {
            found.push(("the default route", source));
        }
        Ok(found)
    }

    /// Listens on the host name, connects to the published port from `client_netns`, and returns
    /// the address that the server sees. Must be called in the container's network namespace.
    pub fn visit(&self, client_netns: &str, limit: Duration) -> Result<Option<IpAddr>> {
        let Some(published) = self.published else {
            return Ok(None);
        };

        let listener = TcpListener::bind((self.of_host_name, PUBLISHED_PORT))?;
        SockRef::from(&listener).set_read_timeout(Some(limit))?;
        let _client = netns::inside(client_netns, || {
            Ok(TcpStream::connect_timeout(&published, limit))
        })?;
        Ok(listener.accept().ok().map(|(_, client)| client.ip()))
    }
}

/// Returns the IPv4 address in the first line that contains `key`.
fn first_address(text: &str, key: &str) -> Result<Ipv4Addr> {
    let line = text
        .lines()
        .find(|line| line.contains(key))
        .unwrap_or_default();
    let address = line
        .split([' ', '\t', '/'])
        .find_map(|word| word.parse().ok());
    address.with_context(|| format!("{key} has no IPv4 address:\n{text}"))
}
