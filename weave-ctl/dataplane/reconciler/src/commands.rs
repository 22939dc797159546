//! The queue through which other tasks reach the worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use weave_api_types::Report;
use weave_container_net::gwbridge::Confinement;
use weave_netlink::NetError;
use weave_netlink::link::Link;
use weave_node::policy::PolicyOutput;
use weave_node::{AddressUse, NodeReport, RequestError};
use weave_node_handle::NodeHandle;
use weave_os::channel::SendOrDiscard as _;
use weave_paths::KernelCommand;
use weave_paths::forwarding::ForwardingTables;
use weave_types::address::Cidr;

use crate::admission::request::{Admission, AdmissionResult};

/// Forwarding tables that the worker has not taken yet. Newer ones replace them.
pub(crate) type NewTables = Arc<Mutex<Option<ForwardingTables>>>;

/// Work for the worker.
pub(crate) enum WorkerCommand {
    Kernel(Box<KernelCommand>),
    Tables(NewTables),
    Policy(PolicyOutput),
    Admit(Box<Admission>, oneshot::Sender<AdmissionResult>),
    Confine(Box<Confinement>, oneshot::Sender<AdmissionResult>),
    /// Checks the host now, including the programs of all ports.
    Reconcile(oneshot::Sender<()>),
    ReleaseSecondary(Box<Link>, oneshot::Sender<Result<(), NetError>>),
    /// Applies the node's table of networks, which is complete.
    Networks,
    /// As [`Self::Networks`], and answers with Docker's bridge once that works as the gateway with
    /// this address.
    OpenGateway(Cidr, oneshot::Sender<anyhow::Result<Link>>),
    /// Applies the latest list of addresses that each host may use. Sending this through the
    /// command queue ensures that it takes effect before any later tables and ports that depend on
    /// it.
    Allowed,
    AddressUse(AddressUse),
    GiveUpLease(oneshot::Sender<anyhow::Result<()>>),
    /// Answers whether this host can isolate named networks from each other, and if not, why.
    CheckIsolation(oneshot::Sender<Result<(), String>>),
    Settle(oneshot::Sender<()>),
    Report(Arc<NodeReport>, oneshot::Sender<Report>),
    /// Ends the worker. With `true`, the kernel keeps forwarding.
    Stop(bool),
}

/// Sending end of the worker's queue. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerQueue {
    sender: mpsc::UnboundedSender<WorkerCommand>,
    backlog: Arc<AtomicUsize>,
}

/// Receiving end of the worker's queue.
pub(crate) struct WorkerInbox {
    receiver: mpsc::UnboundedReceiver<WorkerCommand>,
    backlog: Arc<AtomicUsize>,
}

/// Returns both ends of a new queue.
pub(crate) fn queue() -> (WorkerQueue, WorkerInbox) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let backlog = Arc::<AtomicUsize>::default();

    let inbox = WorkerInbox {
        receiver,
        backlog: Arc::clone(&backlog),
    };
    (WorkerQueue { sender, backlog }, inbox)
}

impl WorkerQueue {
    /// Queues a command. Does nothing after the worker has ended.
    pub(crate) fn send(&self, command: WorkerCommand) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        self.sender.send_or_discard(command);
    }

    /// Queues a command, and waits for its answer.
    pub(crate) async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> WorkerCommand,
    ) -> Result<T, RequestError> {
        let (answer, result) = oneshot::channel();
        self.send(command(answer));
        result.await.map_err(|_| RequestError::Stopping)
    }

    /// Returns the number of commands that the worker has not taken yet.
    pub(crate) fn backlog(&self) -> usize {
        self.backlog.load(Ordering::Relaxed)
    }

    /// Notifies the worker whenever the named networks change. Starts only once the node has loaded
    /// all networks.
    pub(crate) async fn follow_networks(self, node: NodeHandle) {
        let mut changes = node.network_changes();
        changes.mark_changed();
        if node.started().await.is_err() {
            return;
        }

        while changes.changed().await.is_ok() {
            self.send(WorkerCommand::Networks);
        }
    }
}

impl WorkerInbox {
    /// Waits for the next command; `None` once all senders are gone. Cancel-safe.
    pub(crate) async fn recv(&mut self) -> Option<WorkerCommand> {
        let command = self.receiver.recv().await?;
        self.backlog.fetch_sub(1, Ordering::Relaxed);
        Some(command)
    }
}
