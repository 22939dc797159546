//! Manages datapaths of the kernel's Open vSwitch module through generic netlink
//! (linux/openvswitch.h).
//!
//! A *datapath* is a software switch with numbered ports and a table of *flows*, each of which
//! applies actions to the frames that match its key. An *upcall* passes a frame to userspace. Most
//! upcalls are *misses*, frames that match no flow.
//!
//! `OvsClient` sends the requests for one datapath, and `UpcallSocket` receives its upcalls. Both
//! belong to the network namespace of the thread that opens them.

pub mod genl;

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use genl::{Attributes, GenlSocket};
use libc::{SO_RCVBUFFORCE, SOL_SOCKET};
use weave_os::sockopt;

use crate::raw_netlink::{find, find_array, ignore_errno};

/// Whether a listing of flows includes their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowKeys {
    /// List the ID, the counters and the key of each flow.
    Include,
    /// List only the ID and the counters of each flow.
    Omit,
}

/// The generic netlink families of Open vSwitch. Each variant is an index into [`FAMILIES`].
#[derive(Clone, Copy)]
enum OvsFamily {
    Datapath,
    Port,
    Flow,
    Packet,
}

/// Names and versions of the families.
const FAMILIES: [(&str, u8); 4] = [
    ("ovs_datapath", 2),
    ("ovs_vport", 1),
    ("ovs_flow", 1),
    ("ovs_packet", 1),
];
/// Length of the generic netlink header and the datapath's index, in bytes.
const HEADERS_LEN: usize = 8;

// Generic netlink commands. `EXECUTE` belongs to the packet family, so it can share a number with
// `GET`.
const NEW: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;
const SET: u8 = 4;
const EXECUTE: u8 = 3;

// `enum ovs_datapath_attr`
const DATAPATH_NAME: u16 = 1;
const DATAPATH_UPCALLS: u16 = 2;
const DATAPATH_STATS: u16 = 3;
const DATAPATH_FEATURES: u16 = 5;
const DATAPATH_UPCALLS_BY_CPU: u16 = 8;
/// Datapath feature flags that allow unaligned attributes and give each port its own upcall
/// sockets. Weave Net 2 relies on the same two features.
const BY_PORT: u32 = 1 | 2;
/// Datapath feature flags that allow unaligned attributes and give each CPU its own upcall socket
/// (since Linux 5.15).
const BY_CPU: u32 = 1 | 8;

// `enum ovs_vport_attr`
const PORT_NUMBER: u16 = 1;
const PORT_TYPE: u16 = 2;
const PORT_NAME: u16 = 3;
const PORT_UPCALLS: u16 = 5;
const PORT_IFINDEX: u16 = 8;
/// Type of a port that is an existing network device.
const NETDEV: u32 = 1;
/// Number of the port that is the datapath's own network device.
pub const LOCAL_PORT: u32 = 0;

// `enum ovs_flow_attr`
const FLOW_KEY: u16 = 1;
const FLOW_ACTIONS: u16 = 2;
const FLOW_STATS: u16 = 3;
const FLOW_MASK: u16 = 7;
const FLOW_ID: u16 = 9;
const FLOW_OMIT: u16 = 10;
const OMIT_KEY: u32 = 1;
const OMIT_MASK_AND_ACTIONS: u32 = 2 | 4;

// `enum ovs_packet_attr`
const PACKET_FRAME: u16 = 1;
const PACKET_KEY: u16 = 2;
const PACKET_ACTIONS: u16 = 3;

/// Size of the kernel's queue for one upcall socket, in bytes.
const UPCALL_QUEUE: i32 = 1 << 20;

/// Counts the results of a datapath's flow lookups since it was created.
#[derive(Clone, Copy, Debug, Default)]
pub struct LookupCounters {
    /// Packets that matched a flow.
    pub hit: u64,
    /// Packets that matched no flow.
    pub missed: u64,
    /// Packets for userspace that were dropped, because the queue was full or no daemon ran.
    pub lost: u64,
}

/// One entry in the kernel's list of a datapath's flows.
#[derive(Clone, Debug)]
pub struct ListedFlow {
    /// Unique flow identifier (UFID) chosen by the flow's creator; empty if the flow has none.
    pub id: Vec<u8>,
    /// The flow's key, as netlink attributes. May be empty if the listing used `FlowKeys::Omit`.
    pub key: Vec<u8>,
    /// Number of packets and number of bytes that have matched the flow, in that order.
    pub used: [u64; 2],
}

/// Client that manages one datapath, its ports and its flows. Its methods return the kernel's
/// errors unchanged.
pub struct OvsClient {
    socket: GenlSocket,
    families: [u16; 4],
    name: &'static str,
    /// Interface index of the datapath; 0 before [`OvsClient::direct_misses`].
    index: u32,
}

/// Reads an attribute as an array of 64-bit counters. Counters that are missing read as zero.
fn counters<const N: usize>(attributes: &[u8], kind: u16) -> [u64; N] {
    let (words, _) = find(attributes, kind).unwrap_or_default().as_chunks();
    std::array::from_fn(|at| words.get(at).copied().map_or(0, u64::from_ne_bytes))
}

impl OvsClient {
    /// Connects to the kernel. The datapath need not exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the kernel has no Open vSwitch.
    pub fn open(name: &'static str) -> io::Result<Self> {
        let mut socket = GenlSocket::open()?;
        let mut families = [0; 4];
        let missing = "the kernel has no Open vSwitch: install its module, so that `modprobe openvswitch` works";

        for (id, (family, _)) in families.iter_mut().zip(FAMILIES) {
            *id = socket
                .family(family)?
                .ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, missing))?;
        }

        Ok(Self {
            socket,
            families,
            name,
            index: 0,
        })
    }

    /// Sends a request, and passes the attributes of each reply to `read`.
    fn exchange(
        &mut self,
        family: OvsFamily,
        command: u8,
        attributes: &Attributes,
        mut read: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let replies = match (family, command) {
            (OvsFamily::Flow, GET) => genl::ExpectedReplies::Dump,
            _ => genl::ExpectedReplies::Single,
        };
        let id = self.families[family as usize];
        let (_, version) = FAMILIES[family as usize];
        let parts = [
            &[command, version, 0, 0],
            &self.index.to_ne_bytes(),
            attributes.as_ref(),
        ];

        self.socket.request(id, replies, &parts, |reply| {
            read(reply.get(HEADERS_LEN..).unwrap_or_default())
        })
    }

    /// Sends a request, and returns the attributes of the reply.
    fn request(
        &mut self,
        family: OvsFamily,
        command: u8,
        attributes: &Attributes,
    ) -> io::Result<Vec<u8>> {
        let mut reply = Vec::new();
        self.exchange(family, command, attributes, |attributes| {
            reply = attributes.to_vec()
        })?;

        Ok(reply)
    }

    /// Returns the attributes that name this datapath and set its feature flags.
    fn with_features(&self, features: u32) -> Attributes {
        Attributes::text(DATAPATH_NAME, self.name).with(DATAPATH_FEATURES, features.to_ne_bytes())
    }

    /// Creates the datapath, unless a device with its name already exists.
    ///
    /// # Errors
    /// If the kernel rejects the request.
    pub fn create(&mut self) -> io::Result<()> {
        let request = self.with_features(BY_PORT).with(DATAPATH_UPCALLS, [0; 4]);
        ignore_errno(
            self.request(OvsFamily::Datapath, NEW, &request),
            libc::EEXIST,
        )
    }

    /// Deletes the datapath and its ports, if it exists. Devices that were added as ports are kept.
    ///
    /// # Errors
    /// If the kernel rejects the request.
    pub fn delete(&mut self) -> io::Result<()> {
        let request = Attributes::text(DATAPATH_NAME, self.name);
        ignore_errno(
            self.request(OvsFamily::Datapath, DELETE, &request),
            libc::ENODEV,
        )
    }

    /// Sends the misses of the datapath's local port to the netlink socket with the address
    /// `upcalls`.
    ///
    /// This also looks up the datapath's index, which changes if the datapath is recreated. Call it
    /// before any request about ports, flows or packets, because those need the index.
    ///
    /// # Errors
    /// If the datapath is missing, or the kernel refuses its settings.
    pub fn direct_misses(&mut self, upcalls: u32) -> io::Result<()> {
        self.index = nix::net::if_::if_nametoindex(self.name)?;

        // `ovs-dpctl` may switch a datapath to per-CPU sockets, even if it only reads. Register the
        // socket for that mode as well, so that misses still arrive.
        let by_cpu = self
            .with_features(BY_CPU)
            .with(DATAPATH_UPCALLS_BY_CPU, upcalls.to_ne_bytes());
        ignore_errno(
            self.request(OvsFamily::Datapath, SET, &by_cpu),
            libc::EOPNOTSUPP,
        )?;
        self.check()?;

        let port = Attributes::of(PORT_NUMBER, LOCAL_PORT.to_ne_bytes());
        self.put_port(SET, port, upcalls)
    }

    /// Creates or changes a port, whose misses go to the socket with the address `upcalls`.
    fn put_port(&mut self, command: u8, port: Attributes, upcalls: u32) -> io::Result<()> {
        let port = port.with(PORT_UPCALLS, upcalls.to_ne_bytes());
        self.request(OvsFamily::Port, command, &port).map(drop)
    }

    /// Restores the features of the datapath if they have changed, and returns its statistics.
    ///
    /// # Errors
    /// If the datapath is missing, or the kernel refuses its settings.
    pub fn check(&mut self) -> io::Result<LookupCounters> {
        let reply = self.request(
            OvsFamily::Datapath,
            GET,
            &Attributes::text(DATAPATH_NAME, self.name),
        )?;
        if find_array(&reply, DATAPATH_FEATURES) != Some(BY_PORT.to_ne_bytes()) {
            self.request(OvsFamily::Datapath, SET, &self.with_features(BY_PORT))?;
        }

        let [hit, missed, lost] = counters(&reply, DATAPATH_STATS);
        Ok(LookupCounters { hit, missed, lost })
    }

    /// Attaches a device to the datapath as port `number`, and sends its misses to the netlink
    /// socket with the address `upcalls`. If the device is already that port, its traffic is not
    /// interrupted.
    ///
    /// # Errors
    /// If the kernel refuses to remove a stale port, or to add or change this one.
    pub fn set_port(
        &mut self,
        number: u32,
        name: &str,
        ifindex: u32,
        upcalls: u32,
    ) -> io::Result<()> {
        let by_number = Attributes::of(PORT_NUMBER, number.to_ne_bytes());
        let by_name = Attributes::text(PORT_NAME, name);

        #[expect(
            clippy::disallowed_methods,
            reason = "a port that is not found is created, which reports any lasting failure"
        )]
        let found = self
            .request(OvsFamily::Port, GET, &by_number)
            .unwrap_or_default();
        if find_array(&found, PORT_IFINDEX) == Some(ifindex.to_ne_bytes()) {
            return self.put_port(SET, by_number, upcalls);
        }

        // The kernel removes the port of a deleted device with a delay, so a stale port may still
        // have this number or name.
        for stale in [&by_number, &by_name] {
            ignore_errno(self.request(OvsFamily::Port, DELETE, stale), libc::ENODEV)?;
        }

        let port = by_name.with(PORT_NUMBER, number.to_ne_bytes());
        self.put_port(NEW, port.with(PORT_TYPE, NETDEV.to_ne_bytes()), upcalls)
    }

    /// Adds a flow, or replaces the actions of the flow with this `id` of up to 16 bytes.
    ///
    /// # Errors
    /// If the datapath is missing, or the kernel rejects the key, the mask or the actions.
    pub fn put_flow(
        &mut self,
        id: &[u8],
        key: &Attributes,
        mask: &Attributes,
        actions: &Attributes,
    ) -> io::Result<()> {
        let flow = Attributes::of(FLOW_ID, id)
            .with(FLOW_KEY, key)
            .with(FLOW_MASK, mask)
            .with(FLOW_ACTIONS, actions);

        let put = match self.request(OvsFamily::Flow, NEW, &flow) {
            // `ENOENT` here means that the flow already exists, but its key differs in fields that
            // the mask excludes. Update the existing flow instead.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {
                self.request(OvsFamily::Flow, SET, &flow)
            }
            added => added,
        };
        put.map(drop)
    }

    /// Deletes a flow, if it exists. `key` is needed only if `id` is empty.
    ///
    /// # Errors
    /// If the kernel rejects the request. A missing flow is not an error.
    pub fn delete_flow(&mut self, id: &[u8], key: &[u8]) -> io::Result<()> {
        let flow = match id {
            [] => Attributes::of(FLOW_KEY, key),
            _ => Attributes::of(FLOW_ID, id),
        };
        ignore_errno(self.request(OvsFamily::Flow, DELETE, &flow), libc::ENOENT)
    }

    /// Returns all flows.
    ///
    /// # Errors
    /// If the datapath is missing, or the netlink request fails.
    pub fn flows(&mut self, keys: FlowKeys) -> io::Result<Vec<ListedFlow>> {
        let omitted = match keys {
            FlowKeys::Include => OMIT_MASK_AND_ACTIONS,
            FlowKeys::Omit => OMIT_MASK_AND_ACTIONS | OMIT_KEY,
        };
        let request = Attributes::of(FLOW_OMIT, omitted.to_ne_bytes());

        let mut flows = Vec::new();
        self.exchange(OvsFamily::Flow, GET, &request, |flow| {
            let [id, key] =
                [FLOW_ID, FLOW_KEY].map(|kind| find(flow, kind).unwrap_or_default().to_vec());
            let used = counters(flow, FLOW_STATS);
            flows.push(ListedFlow { id, key, used });
        })?;

        Ok(flows)
    }

    /// Applies actions to one frame.
    ///
    /// # Errors
    /// If the datapath is missing, or the kernel rejects the frame, the key or the actions.
    pub fn execute(
        &mut self,
        frame: &[u8],
        key: &Attributes,
        actions: &Attributes,
    ) -> io::Result<()> {
        let packet = Attributes::of(PACKET_FRAME, frame)
            .with(PACKET_KEY, key)
            .with(PACKET_ACTIONS, actions);
        self.request(OvsFamily::Packet, EXECUTE, &packet).map(drop)
    }
}

/// Socket that receives upcalls: frames that match no flow, or that a flow sends to userspace.
pub struct UpcallSocket(GenlSocket);

impl UpcallSocket {
    /// Opens a socket.
    ///
    /// # Errors
    /// If a generic netlink socket cannot be opened.
    pub fn open() -> io::Result<Self> {
        let socket = GenlSocket::open()?;
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a user namespace does not permit it, and the default size will do"
        )]
        let _ = sockopt::set(&socket.as_fd(), SOL_SOCKET, SO_RCVBUFFORCE, UPCALL_QUEUE);
        Ok(Self(socket))
    }

    /// Returns the netlink address of the socket.
    #[must_use]
    pub fn address(&self) -> u32 {
        self.0.port
    }

    /// Returns the key attributes and the frame of the next upcall.
    ///
    /// # Errors
    /// `EAGAIN` if none is queued; `ENOBUFS`, once, if the kernel has dropped upcalls.
    pub fn receive(&mut self) -> io::Result<[&[u8]; 2]> {
        let message = self.0.receive()?.next();
        let upcall = message.and_then(|message| message.body.get(HEADERS_LEN..));
        Ok([PACKET_KEY, PACKET_FRAME]
            .map(|kind| find(upcall.unwrap_or_default(), kind).unwrap_or_default()))
    }
}

impl AsFd for UpcallSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
