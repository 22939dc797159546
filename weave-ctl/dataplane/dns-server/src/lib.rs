//! WeaveDNS server: answers from the zone that `weave-names` computes, and forwards other queries
//! (control.md 2).
//!
//! # Design
//!
//! The table of live names (`zone.rs`) is in wire format; the daemon writes it, the DNS server
//! reads it. A separate thread reads up to 32 queries with one system call. It answers those for
//! local names, addresses, missing names and cached records (`answer.rs`). Tokio tasks handle the
//! queries that need other servers.
//!
//! - **Order of answers.** Addresses of unreachable hosts are left out, unless there are no others.
//!   Queries over the weave bridge first receive the addresses in the client's own subnet.
//!   The addresses on this host come next. Each group is shuffled. On named networks the whole
//!   answer is shuffled, without these groups.
//! - **Restarts.** Names of a vanished peer are still answered for a minute
//!   (`weave-ctl/control/names/src/names/retained.rs`). A starting daemon knows from its store
//!   which names to expect (`weave-ctl/control/node/src/names/remote.rs`), and delays the
//!   queries that depend on them.
//! - **Networks and projects.** A name's network and Compose project are part of its entry's
//!   container ID, so they always arrive with the name. The querier's network and project come from
//!   a table of this host's containers (`containers.rs`). That table also has the names on Docker's
//!   other networks, because Docker's own server would answer from whichever network sorts first.
//! - **Clients.** The server recognises containers and this host by source address and interface
//!   (`client_networks.rs`). The number of queries that wait for other servers is limited, and each
//!   client can have only a part of them, so that none can block the others.
//! - **Listening addresses.** The server listens at the address of Docker's bridge as soon as that
//!   exists, at all addresses of the weave bridge (which containers reach after `weave expose`),
//!   and without Docker at 127.0.0.1. If another program uses port 53 of an address, the daemon
//!   leaves out this address and logs the reason. A host with a host key binds port 6753 instead,
//!   and stateless firewall rules redirect the queries there
//!   (`weave-ctl/kernel/firewall/src/dns_redirect.rs`).
//! - **Upstream servers.** They are asked in their order (`upstream.rs`). Identical queries share
//!   one answer. Each query is forwarded unchanged with a new ID, from a port that is used for at
//!   most a second. The answer must match server, ID and question. Answers are cached for their TTL
//!   (4 MB in total). The cache key is the whole query without ID and letter case, so that options
//!   and sizes always match.
#![forbid(unsafe_code)]

pub mod answer;
#[cfg(test)]
mod answer_tests;
mod batch;
mod cache;
pub mod client;
pub mod client_networks;
mod clients;
pub(crate) mod counters;
mod cpu_budget;
mod delayed;
pub mod dry_run;
pub mod egress;
pub mod fallback;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;

pub mod lookups;
mod other_servers;
mod quota;
mod resolv;
pub mod server;
#[cfg(test)]
mod server_tests;
mod shadowing;
mod socket_pool;
mod tcp;
mod udp;
pub mod upstream;
mod wire;
