//! Simulated NAT router. It tracks flows as Linux does, by the addresses and ports of both ends.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_types::Now;

use crate::underlay::{Dropped, Header, Protocol};

/// Lifetime of a mapping that has not seen packets in both directions.
const UNREPLIED_TIMEOUT: Duration = Duration::from_secs(30);

/// Behaviour of a NAT router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nat {
    /// Preserves ports, and drops unsolicited packets without a trace.
    Filtering,
    /// Preserves ports, but an unsolicited packet occupies its port for 30 s.
    Masquerade,
    /// Takes a new port for each destination.
    PortChanging,
    /// Passes everything to its only host.
    OneToOne,
}

/// Flow through a router. Those of ESP have the port 0.
struct NatMapping {
    /// Host and its port; `None` if the flow ends at the router.
    inside: Option<(usize, u16)>,
    port: u16,
    remote: SocketAddr,
    used_at: Now,
    is_replied: bool,
}

/// Router between a site and the Internet.
pub struct Router {
    /// Whether IP protocol 50 passes.
    pub passes_esp: bool,
    /// Lifetime of an unused mapping that has seen packets in both directions.
    pub timeout: Duration,
    pub(crate) ip: IpAddr,
    /// Host that stands for the site in the table of links.
    pub(crate) first_host: usize,
    nat: Nat,
    mappings: Vec<NatMapping>,
    port_offset: u16,
    changed_ports: u16,
}

impl Router {
    pub(crate) fn new(nat: Nat, ip: IpAddr, first_host: usize) -> Self {
        Self {
            passes_esp: false,
            timeout: Duration::from_secs(120),
            ip,
            first_host,
            nat,
            mappings: Vec::new(),
            port_offset: 0,
            changed_ports: 0,
        }
    }

    /// Forgets the mappings of UDP and ESP, and uses other ports from now on.
    pub fn rebind(&mut self) {
        self.mappings.clear();
        self.port_offset += 100;
    }

    fn admit(&mut self, now: Now, protocol: Protocol) -> Result<(), Dropped> {
        self.mappings.retain(|mapping| {
            let lifetime = if mapping.is_replied {
                self.timeout
            } else {
                UNREPLIED_TIMEOUT
            };
            now < mapping.used_at + lifetime
        });

        if protocol == Protocol::Esp && !self.passes_esp {
            return Err("the router drops protocol 50");
        }
        Ok(())
    }

    fn mapping(&mut self, port: u16, remote: SocketAddr) -> Option<&mut NatMapping> {
        self.mappings
            .iter_mut()
            .find(|mapping| mapping.port == port && mapping.remote == remote)
    }

    /// Returns the source port with which a host's packet leaves the site.
    pub(crate) fn outbound(
        &mut self,
        now: Now,
        host: usize,
        header: &Header,
    ) -> Result<u16, Dropped> {
        self.admit(now, header.protocol)?;
        let own_port = header.protocol.source_port();
        if self.nat == Nat::OneToOne || header.protocol == Protocol::Tcp {
            return Ok(own_port);
        }

        let inside = Some((host, own_port));
        let known = self
            .mappings
            .iter_mut()
            .find(|mapping| mapping.inside == inside && mapping.remote == header.to);
        if let Some(mapping) = known {
            mapping.used_at = now;
            return Ok(mapping.port);
        }

        let mut port = own_port + self.port_offset;
        if header.protocol == Protocol::Esp {
            port = 0;
            if self.mapping(port, header.to).is_some() {
                return Err("the router has another ESP flow with that address");
            }
        } else if self.nat == Nat::PortChanging || self.mapping(port, header.to).is_some() {
            self.changed_ports = (self.changed_ports + 7) % 10_000;
            port = 30_000 + self.changed_ports;
        }

        self.mappings.push(NatMapping {
            inside,
            port,
            remote: header.to,
            used_at: now,
            is_replied: false,
        });
        Ok(port)
    }

    /// Returns the host and port that get a packet from outside.
    pub(crate) fn inbound(
        &mut self,
        now: Now,
        source: SocketAddr,
        header: &Header,
    ) -> Result<(usize, u16), Dropped> {
        self.admit(now, header.protocol)?;
        let port = header.to.port();
        if self.nat == Nat::OneToOne {
            return Ok((self.first_host, port));
        }

        if let Some(mapping) = self.mapping(port, source) {
            mapping.used_at = now;
            mapping.is_replied = mapping.inside.is_some();
            return mapping.inside.ok_or("keeps the router's port occupied");
        }

        if self.nat == Nat::Masquerade && header.protocol != Protocol::Tcp {
            self.mappings.push(NatMapping {
                inside: None,
                port,
                remote: source,
                used_at: now,
                is_replied: false,
            });
            return Err("too early: occupies the router's port");
        }

        Err("no NAT mapping")
    }
}
