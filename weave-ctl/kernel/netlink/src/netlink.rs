//! Netlink connection to one network namespace.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;

use futures_util::StreamExt;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use netlink_packet_route::route::RouteMessage;
use rtnetlink::Handle;
use tokio::runtime;
use tokio::sync::Mutex;

use crate::link::ignore_errno;
use crate::link_table::LinkTable;
use crate::{NetError, Netns};

/// Header flag of a dump that changed while the kernel wrote it.
const NLM_F_DUMP_INTR: u16 = 0x10;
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
    handle: Handle,
    ns: Netns,
    /// Serialises dumps: the kernel allows one at a time per socket and refuses others with
    /// `EBUSY`.
    dumping: Arc<Mutex<()>>,
    /// See [`Self::with_link_table`].
    pub(crate) link_table: Option<Arc<Mutex<LinkTable>>>,
}

impl Netlink {
    /// Reads one object.
    pub async fn get(&self, action: &str, message: Message) -> Result<Vec<Message>, NetError> {
        Ok(self.request(action, 0, message).await?.answers)
    }

    /// Reads all objects that match. A dump whose objects changed meanwhile is repeated; after
    /// [`DUMP_ATTEMPTS`] the last one is returned as it is.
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

    /// Creates an object, which must not exist.
    pub async fn add(&self, action: &str, message: Message) -> Result<(), NetError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.request(action, flags, message).await.map(drop)
    }

    /// Creates an object, unless it exists.
    pub async fn create(&self, action: &str, message: Message) -> Result<(), NetError> {
        ignore_errno(self.add(action, message).await, libc::EEXIST)
    }

    /// Creates an object, or replaces the existing one.
    pub async fn replace(&self, action: &str, message: Message) -> Result<(), NetError> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.request(action, flags, message).await.map(drop)
    }

    /// Changes or removes an existing object.
    pub async fn change(&self, action: &str, message: Message) -> Result<(), NetError> {
        self.request(action, NLM_F_ACK, message).await.map(drop)
    }

    /// Returns the routes of one table, or with `RT_TABLE_UNSPEC` of all, for the family of `like`.
    pub async fn routes(&self, like: IpAddr, table: u8) -> Result<Vec<RouteMessage>, NetError> {
        let mut message = RouteMessage::default();
        message.header.address_family = crate::underlay::family(like);
        message.header.table = table;

        let answers = self.dump("list routes", Message::GetRoute(message)).await?;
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
            // The kernel applies the filters of dump requests only with the strict check.
            rtnetlink::new_connection_with_strict_check()
        };
        let opened = if Netns::current()?.id() == ns.id() {
            socket()
        } else {
            ns.run(socket).await?
        };

        let (connection, handle, _) =
            opened.map_err(|e| NetError::kernel("open a netlink socket", e))?;
        tokio::spawn(connection);

        Ok(Self {
            handle,
            ns: ns.clone(),
            dumping: Arc::default(),
            link_table: None,
        })
    }

    /// Keeps a copy of the devices, from which this connection and its clones list them. For a
    /// process that does so often.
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
        let mut handle = self.handle.clone();
        let mut stream = handle.request(request).map_err(|_| {
            NetError::kernel(action, io::Error::other("the netlink connection is closed"))
        })?;

        let mut answers = Vec::new();
        let mut interrupted = false;
        while let Some(message) = stream.next().await {
            interrupted |= message.header.flags & NLM_F_DUMP_INTR != 0;
            match message.payload {
                NetlinkPayload::InnerMessage(inner) => answers.push(inner),
                NetlinkPayload::Error(error) if error.raw_code() != 0 => {
                    let source = io::Error::from_raw_os_error(error.raw_code().saturating_abs());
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
    /// If the kernel refuses.
    pub async fn nsid_of(&self, other: &Netns) -> Result<Option<i32>, NetError> {
        let fd = u32::try_from(other.as_fd().as_raw_fd()).unwrap_or_default();
        let mut message = NsidMessage::default();
        message.attributes.push(NsidAttribute::Fd(fd));

        let action = "look up a network namespace";
        let answers = self.get(action, Message::GetNsId(message)).await?;
        Ok(answers.into_iter().find_map(|answer| match answer {
            Message::NewNsId(found) => found.attributes.into_iter().find_map(|a| match a {
                NsidAttribute::Id(id) if id >= 0 => Some(id),
                _ => None,
            }),
            _ => None,
        }))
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
        // More devices than fit into one datagram, so that replies overlap.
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
