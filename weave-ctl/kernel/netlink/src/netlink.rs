//! A routing netlink connection to one network namespace.
//!
//! `Netlink` provides the generic requests: get, dump, add, replace and change. Other modules build
//! on them to manage devices, addresses, routes and filters. Each request takes an `action`, which
//! completes the error message "cannot …".

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;

use futures_util::StreamExt;
use netlink_packet_core::{
    DoneMessage, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_MULTIPART,
    NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::nsid::{NsIdAttribute, NsIdMessage};
use netlink_packet_route::route::RouteMessage;
use netlink_proto::{ConnectionHandle, NetlinkProtoError};
use netlink_sys::SocketAddr;
use tokio::runtime;
use tokio::sync::Mutex;

use crate::link::ignore_errno;
use crate::link_table::LinkTable;
use crate::{NetError, Netns};

/// Maximum number of attempts to get a consistent dump.
const DUMP_ATTEMPTS: usize = 5;

/// The kernel's response to one request.
struct NetlinkResponse {
    answers: Vec<Message>,
    /// Whether the objects of a dump changed while it was read.
    interrupted: bool,
}

/// Netlink connection to one network namespace. Cheap to clone; the last clone closes the
/// connection.
#[derive(Clone, Debug)]
pub struct Netlink {
    /// Not `rtnetlink::Handle`, which abandons a dump as soon as an object changes. The kernel would
    /// then refuse the next attempt with `EBUSY`, and a busy host might never get a complete list.
    handle: ConnectionHandle<Message>,
    ns: Netns,
    /// Serialises dumps: the kernel allows one at a time per socket and refuses others with
    /// `EBUSY`.
    dumping: Arc<Mutex<()>>,
    /// Cache of the namespace's devices, if [`Self::with_link_table`] has enabled it.
    pub(crate) link_table: Option<Arc<Mutex<LinkTable>>>,
}

impl Netlink {
    /// Requests a single object, such as a device or a route, and returns the kernel's reply.
    ///
    /// # Errors
    /// If the object does not exist, or the request fails. The message reads "cannot `action`: …".
    pub async fn get(&self, action: &str, message: Message) -> Result<Vec<Message>, NetError> {
        Ok(self.request(action, 0, message).await?.answers)
    }

    /// Lists all objects that match `message`. If objects change during the dump, it is retried a
    /// few times. The last attempt is returned even if it may be inconsistent.
    ///
    /// # Errors
    /// If the kernel rejects the request, or the connection is closed.
    pub async fn dump(&self, action: &str, message: Message) -> Result<Vec<Message>, NetError> {
        let _only_dump = self.dumping.lock().await;
        for _ in 1..DUMP_ATTEMPTS {
            let response = self.request(action, NLM_F_DUMP, message.clone()).await?;
            if !response.interrupted {
                return Ok(response.answers);
            }
        }
        Ok(self.request(action, NLM_F_DUMP, message).await?.answers)
    }

    /// Creates a new object, such as a device or a route.
    ///
    /// # Errors
    /// `EEXIST` if the object already exists; otherwise the kernel's error.
    pub async fn add(&self, action: &str, message: Message) -> Result<(), NetError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.request(action, flags, message).await.map(drop)
    }

    /// Creates an object, or does nothing if it already exists.
    ///
    /// # Errors
    /// If the kernel rejects the request, or the connection is closed.
    pub async fn create(&self, action: &str, message: Message) -> Result<(), NetError> {
        ignore_errno(self.add(action, message).await, libc::EEXIST)
    }

    /// Creates an object, or replaces the existing one.
    ///
    /// # Errors
    /// If the kernel rejects the request, or the connection is closed.
    pub async fn replace(&self, action: &str, message: Message) -> Result<(), NetError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.request(action, flags, message).await.map(drop)
    }

    /// Changes or removes an existing object.
    ///
    /// # Errors
    /// If the object does not exist, or the kernel rejects the request.
    pub async fn change(&self, action: &str, message: Message) -> Result<(), NetError> {
        self.request(action, NLM_F_ACK, message).await.map(drop)
    }

    /// Returns the routes in `table`, or in all tables if it is `RT_TABLE_UNSPEC`. The address
    /// `like` only selects between IPv4 and IPv6.
    ///
    /// # Errors
    /// If the routes cannot be listed.
    pub async fn routes(&self, like: IpAddr, table: u8) -> Result<Vec<RouteMessage>, NetError> {
        let mut message = RouteMessage::default();
        message.header.address_family = crate::underlay::family(like);
        message.header.table = table;

        let answers = match self.dump("list routes", Message::GetRoute(message)).await {
            // The kernel creates a table only when it gets its first route.
            Err(e) if e.errno() == Some(libc::ENOENT) => return Ok(Vec::new()),
            answers => answers?,
        };
        let routes = answers.into_iter().filter_map(|answer| match answer {
            Message::NewRoute(route) if [0, route.header.table].contains(&table) => Some(route),
            _ => None,
        });
        Ok(routes.collect())
    }

    /// Connects to the namespace of the calling thread. Requires a tokio runtime.
    ///
    /// # Errors
    /// If the thread's namespace or the netlink socket cannot be opened.
    pub async fn current() -> Result<Self, NetError> {
        Self::open(&Netns::current()?).await
    }

    /// Connects to the namespace `ns`. Requires a tokio runtime.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the netlink socket cannot be opened.
    pub async fn open(ns: &Netns) -> Result<Self, NetError> {
        let runtime = runtime::Handle::current();
        let socket = move || {
            // A netlink socket belongs to the namespace of the thread that created it.
            let _guard = runtime.enter();
            let (connection, handle, _) =
                netlink_proto::new_connection(libc::NETLINK_ROUTE).map_err(io_error)?;
            // Enable strict checking, without which the kernel ignores the filters in dump
            // requests.
            connection.set_netlink_strict_chk(true)?;
            io::Result::Ok((connection, handle))
        };
        let opened = if Netns::current()?.id() == ns.id() {
            socket()
        } else {
            ns.run(socket).await?
        };

        let (connection, handle) =
            opened.map_err(|e| NetError::kernel("open a netlink socket", e))?;
        tokio::spawn(connection);

        Ok(Self {
            handle,
            ns: ns.clone(),
            dumping: Arc::default(),
            link_table: None,
        })
    }

    /// Enables a cache of the namespace's devices, which this connection and its clones then use to
    /// list them. This pays off in a process that lists devices often.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the netlink socket cannot be opened.
    pub async fn with_link_table(mut self) -> Result<Self, NetError> {
        let table = self
            .ns
            .try_run("watch network devices", LinkTable::new)
            .await?;
        self.link_table = Some(Arc::new(Mutex::new(table)));
        Ok(self)
    }

    /// Returns the namespace of the connection.
    #[must_use]
    pub fn ns(&self) -> &Netns {
        &self.ns
    }

    /// Sends one request. Returns all messages of the reply, and whether it is a dump whose objects
    /// changed meanwhile. `action` is used in the error message "cannot ACTION: …".
    async fn request(
        &self,
        action: &str,
        flags: u16,
        message: Message,
    ) -> Result<NetlinkResponse, NetError> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut stream = self
            .handle
            .request(request, SocketAddr::new(0, 0))
            .map_err(|e| NetError::kernel(action, io_error(e)))?;

        let mut answers = Vec::new();
        let mut interrupted = false;
        while let Some(message) = stream.next().await {
            let message = match message {
                Ok(message) => message,
                // One object that the library cannot parse must not hide the others in a dump.
                Err(NetlinkProtoError::MalformedMessage { header, .. })
                    if header.flags & NLM_F_MULTIPART != 0 =>
                {
                    interrupted |= header.flags & NLM_F_DUMP_INTR != 0;
                    continue;
                }
                Err(e) => return Err(NetError::kernel(action, io_error(e))),
            };

            interrupted |= message.header.flags & NLM_F_DUMP_INTR != 0;
            match message.payload {
                NetlinkPayload::InnerMessage(inner) => answers.push(inner),
                NetlinkPayload::Error(error) if !error.is_ack() => {
                    return Err(NetError::kernel(action, error.to_io()));
                }
                // A dump that fails has the negated error number in its last message.
                NetlinkPayload::Done(DoneMessage {
                    code: Some(code @ ..0),
                    ..
                }) => {
                    let source = io::Error::from_raw_os_error(code.saturating_neg());
                    return Err(NetError::kernel(action, source));
                }
                _ => {}
            }
        }

        Ok(NetlinkResponse {
            answers,
            interrupted,
        })
    }

    /// Returns the ID that this namespace has assigned to `other`; `None` if no device connects the
    /// two.
    ///
    /// # Errors
    /// If the netlink request fails.
    pub async fn nsid_of(&self, other: &Netns) -> Result<Option<i32>, NetError> {
        let fd = u32::try_from(other.as_fd().as_raw_fd()).unwrap_or(0);
        let mut message = NsIdMessage::default();
        message.attributes.push(NsIdAttribute::Fd(fd));

        let action = "look up a network namespace";
        let answers = self.get(action, Message::GetNsId(message)).await?;
        Ok(answers.into_iter().find_map(|answer| match answer {
            Message::NewNsId(found) => found.attributes.into_iter().find_map(|a| match a {
                NsIdAttribute::Id(id) if id >= 0 => Some(id),
                _ => None,
            }),
            _ => None,
        }))
    }
}

/// Converts an error of the connection, and keeps the error number if it has one.
fn io_error(error: NetlinkProtoError) -> io::Error {
    match error {
        NetlinkProtoError::SocketIo(error) => error,
        error => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::future::join_all;

    use crate::testing::{ip, new_host};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs root"]
    async fn concurrent_dumps_are_complete() {
        let nl = new_host().await;
        // Create more devices than fit in one datagram, so that concurrent dumps overlap.
        for n in 0..60 {
            ip(nl.ns(), &format!("link add b{n} type bridge")).await;
        }

        let tasks = (0..8).map(|_| {
            let nl = nl.clone();
            tokio::spawn(async move {
                for _ in 0..20 {
                    assert_eq!(
                        nl.links().await.unwrap().len(),
                        61,
                        "60 bridges and loopback"
                    );
                }
            })
        });

        for result in join_all(tasks.collect::<Vec<_>>()).await {
            result.unwrap();
        }
    }
}
