//! Fingerprint of an nftables table, which shows whether another program has changed it.
//!
//! It is read through netlink, because `nft list` takes far longer than most changes. Counters
//! and the elements of dynamic sets are left out, because they change with the traffic.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io::{self, ErrorKind};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR};
use netlink_sys::Socket;
use weave_netlink::nfnetlink::{self, nfta};
use weave_netlink::raw_netlink::{self, attributes, find, find_array};

/// Attributes of `linux/netfilter/nf_tables.h`.
const CHAIN_COUNTERS: u16 = 8;
const EXPRESSION_NAME: u16 = 1;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_ELEMENTS: u16 = 3;

/// Flags of the sets whose elements either cannot change, or change with the traffic.
const UNCHECKED: i32 = libc::NFT_SET_CONSTANT | libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL;
/// Expressions whose state changes with the traffic.
const STATEFUL: [&[u8]; 3] = [b"counter\0", b"quota\0", b"last\0"];
/// Number of attempts to read a list while other programs keep changing their tables.
const ATTEMPTS: usize = 20;

/// Hash of everything in a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(u64);

impl Fingerprint {
    /// Reads a table in the calling thread's namespace. Returns `None` if it doesn't exist.
    pub(crate) fn read(family: u8, name: &str) -> io::Result<Option<Self>> {
        let socket = Socket::new(NETLINK_NETFILTER)?;
        let reader = TableReader {
            socket,
            family,
            name: [name.as_bytes(), &[0]].concat(),
        };

        let table = reader.dump(libc::NFT_MSG_GETTABLE, None)?;
        if table.is_empty() {
            return Ok(None);
        }

        let mut hasher = DefaultHasher::new();
        table.hash(&mut hasher);
        for chain in reader.dump(libc::NFT_MSG_GETCHAIN, None)? {
            let fixed = attributes(&chain).filter(|(kind, _)| *kind != CHAIN_COUNTERS);
            fixed.for_each(|attribute| attribute.hash(&mut hasher));
        }
        for rule in reader.dump(libc::NFT_MSG_GETRULE, None)? {
            hash_rule(&rule, &mut hasher);
        }
        for set in reader.dump(libc::NFT_MSG_GETSET, None)? {
            reader.hash_set(&set, &mut hasher)?;
        }

        Ok(Some(Self(hasher.finish())))
    }
}

fn hash_rule(rule: &[u8], hasher: &mut DefaultHasher) {
    for (kind, value) in attributes(rule) {
        if kind != nfta::RULE_EXPRESSIONS {
            value.hash(hasher);
            continue;
        }

        for (_, expression) in attributes(value) {
            let name = find(expression, EXPRESSION_NAME).filter(|name| STATEFUL.contains(name));
            name.unwrap_or(expression).hash(hasher);
        }
    }
}

struct TableReader {
    socket: Socket,
    family: u8,
    /// Name of the table, with its terminating zero.
    name: Vec<u8>,
}

impl TableReader {
    fn hash_set(&self, set: &[u8], hasher: &mut DefaultHasher) -> io::Result<()> {
        let name = find(set, SET_NAME);
        name.hash(hasher);
        if find_array(set, SET_FLAGS).map_or(0, i32::from_be_bytes) & UNCHECKED != 0 {
            return Ok(());
        }

        // While the kernel resizes a set, it changes the order of the elements and may repeat some.
        let lists = self.dump(libc::NFT_MSG_GETSETELEM, name)?;
        let lists = lists.iter().filter_map(|list| find(list, SET_ELEMENTS));
        let elements: HashSet<&[u8]> = lists.flat_map(attributes).map(|(_, one)| one).collect();

        let sum = elements.into_iter().fold(0, |sum: u64, element| {
            let mut hasher = DefaultHasher::new();
            hasher.write(element);
            sum.wrapping_add(hasher.finish())
        });
        hasher.write_u64(sum);
        Ok(())
    }

    /// Returns the attributes of each of the table's objects of one kind.
    fn dump(&self, kind: i32, set: Option<&[u8]>) -> io::Result<Vec<Vec<u8>>> {
        let mut filter = vec![nfnetlink::attribute(nfta::TABLE, &self.name)];
        filter.extend(set.map(|name| nfnetlink::attribute(SET_NAME, name)));
        let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | kind) as u16;
        let request = nfnetlink::message(kind, NLM_F_DUMP, self.family, 0, &filter);

        for _ in 0..ATTEMPTS {
            let mut objects = Vec::new();
            let mut is_complete = true;
            raw_netlink::exchange(&self.socket, &request, |message| {
                is_complete &= message.flags() & NLM_F_DUMP_INTR == 0;
                // The attributes follow `struct nfgenmsg`. Not all kinds are filtered by the kernel.
                let object = message.body.get(4..).unwrap_or_default();
                if find(object, nfta::TABLE) == Some(&self.name) {
                    objects.push(object.to_vec());
                }
            })?;

            if is_complete {
                return Ok(objects);
            }
        }

        Err(ErrorKind::Interrupted.into())
    }
}
