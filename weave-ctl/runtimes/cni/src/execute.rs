//! Executes the calls of container runtimes (control.md 5). Each call is translated into a request
//! about a container's interface, and the result is translated back into the runtime's format.
//!
//! `Cni` is the daemon's side of the plugin. It handles ADD, DEL, CHECK, GC and STATUS for CNI
//! runtimes, and their equivalents for netavark. Before each call it replays the detach requests
//! that the plugin saved while the daemon was not running.

mod add;
mod networks;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::sync::{Mutex, RwLock};
use weave_container_net::namespaces;
use weave_container_net::ps;
use weave_endpoints::{Endpoints, Record, Runtime, SavedNamespace};
use weave_netlink::{Netns, parse_mac, routes};
use weave_os::file::IfFound as _;
use weave_types::address::ipv4;

use crate::call::PluginCall;
use crate::error::{CniError, CniErrorCode};
use crate::interface_id::InterfaceId;
use crate::netavark::{self, NetavarkCall};
use crate::request::{CniCommand, CniRequest};
use crate::result::{AddResult, ExpectedInterface};
use crate::version::CniVersion;

/// Time limit for the check whether addresses can be allocated.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// File extension of the requests that the plugin saved while the daemon was not running.
const SAVED_EXTENSION: &str = "detach";
/// Number of saved requests that are executed at the same time, so that they share writes to the
/// disk.
const MAX_CONCURRENT: usize = 64;
/// Pause before the saved requests are listed again after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Daemon's side of the plugin. Clones share their state.
#[derive(Clone)]
pub struct Cni {
    endpoints: Endpoints,
    /// Directory with the detach requests that the plugin saved while the daemon was not running.
    /// Locked while they are executed.
    saved: Arc<Mutex<PathBuf>>,
    /// Held while the bridge gets an address.
    exposing: Arc<Mutex<()>>,
    /// Read-locked by every running ADD. This stops the cleanup of unused gateways from removing a
    /// gateway whose first container is still being attached.
    adding: Arc<RwLock<()>>,
}

/// Failed call.
#[derive(Debug)]
pub struct PluginFailure {
    /// Error in the runtime's format, for the plugin to print.
    pub json: String,
    code: CniErrorCode,
}

impl PluginFailure {
    fn for_cni(error: &CniError, version: CniVersion) -> Self {
        Self {
            json: error.to_json(version),
            code: error.code,
        }
    }

    fn for_netavark(error: CniError) -> Self {
        Self {
            json: netavark::error(&error),
            code: error.code,
        }
    }
}

/// Returns the files in `directory` that contain a saved request.
fn saved_requests(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)
        .if_found()?
        .into_iter()
        .flatten()
    {
        files.push(entry?.path());
    }

    files.retain(|file| file.extension().is_some_and(|end| end == SAVED_EXTENSION));
    Ok(files)
}

impl Cni {
    /// Creates the plugin. `saved` is the directory in which the plugin's program saves requests.
    #[must_use]
    pub fn new(endpoints: Endpoints, saved: PathBuf) -> Self {
        Self {
            endpoints,
            saved: Arc::new(Mutex::new(saved)),
            exposing: Arc::default(),
            adding: Arc::default(),
        }
    }

    /// Executes a call of the plugin's program, which runs as `process`. Returns what the program
    /// prints.
    ///
    /// # Errors
    /// If the call is invalid or fails.
    pub async fn run(&self, call: &[u8], process: Option<u32>) -> Result<String, PluginFailure> {
        self.clone().detach_pending().await;
        // The runtime may itself run in a container, so resolve its paths relative to the plugin's
        // root.
        let root = process.map_or_else(
            || "/".into(),
            |pid| PathBuf::from(format!("/proc/{pid}/root")),
        );
        self.execute(call, &root).await
    }

    /// Executes the detach requests that were saved while the daemon was not running (control.md
    /// 5.2). New calls wait until this has finished, because they may attach the same container
    /// again. A request stays saved if a later attempt may succeed.
    pub async fn detach_pending(self) {
        let directory = self.saved.lock().await;
        let files = loop {
            match saved_requests(&directory) {
                Ok(files) => break files,
                Err(error) => {
                    tracing::warn!(%error, "cannot list the saved requests of CNI; trying again")
                }
            }
            tokio::time::sleep(RETRY).await;
        };

        futures_util::stream::iter(files)
            .for_each_concurrent(MAX_CONCURRENT, |file| self.execute_saved(file))
            .await;
    }

    /// Executes one saved request, and removes its file unless a later attempt may succeed.
    async fn execute_saved(&self, file: PathBuf) {
        let body = match std::fs::read(&file) {
            Ok(body) => body,
            Err(error) => {
                return tracing::warn!(%error, file = %file.display(), "cannot read a saved request");
            }
        };

        if let Err(PluginFailure { json, code }) = self.execute(&body, Path::new("/")).await {
            let why = json.split_whitespace().collect::<Vec<_>>().join(" ");
            tracing::warn!(
                error = %why,
                file = %file.display(),
                "cannot release a container that ended while weave was not running"
            );
            if code == CniErrorCode::TryAgain {
                return;
            }
        }

        if let Err(error) = weave_os::file::remove(&file) {
            tracing::warn!(%error, "a saved request of CNI will be repeated");
        }
    }

    /// Executes a CNI or netavark call. `root` is the root directory of the plugin's process.
    async fn execute(&self, body: &[u8], root: &Path) -> Result<String, PluginFailure> {
        let call = PluginCall::parse(body).ok_or_else(|| {
            let error = CniErrorCode::Decode.error("the plugin's request is malformed");
            PluginFailure::for_cni(&error, CniVersion::default())
        })?;

        let of_netavark = netavark::parse(&call, weave_types::VERSION);
        match of_netavark
            .transpose()
            .map_err(PluginFailure::for_netavark)?
        {
            Some(NetavarkCall::Answer(text)) => return Ok(text),
            Some(NetavarkCall::Request(request)) => {
                let result = self
                    .dispatch(&request, root)
                    .await
                    .map_err(PluginFailure::for_netavark)?;
                let status =
                    result.map(|result| netavark::status_block(&result, self.nameserver(&result)));
                return Ok(status.unwrap_or_default());
            }
            None => {}
        }

        let request = match CniRequest::parse(&call) {
            Err((error, _))
                if error.code == CniErrorCode::Decode && call.variable("CNI_COMMAND") == "DEL" =>
            {
                // Without a readable configuration the network is unknown, so there is nothing that
                // can be released. Report success anyway.
                tracing::warn!(%error, "ignored a CNI request to detach a container");
                return Ok(String::new());
            }
            parsed => parsed.map_err(|(error, version)| PluginFailure::for_cni(&error, version))?,
        };

        let result = self.dispatch(&request, root).await;
        let result = result.map_err(|error| PluginFailure::for_cni(&error, request.version))?;
        Ok(result.map_or_else(String::new, |result| result.to_json(request.version)))
    }

    #[tracing::instrument(name = "cni", skip_all, fields(interface = %request.attachment))]
    async fn dispatch(
        &self,
        request: &CniRequest,
        root: &Path,
    ) -> Result<Option<AddResult>, CniError> {
        match request.command {
            CniCommand::Add => return self.add(request, root).await.map(Some),
            CniCommand::Del => self.del(request, root).await,
            CniCommand::Check => self.check(request, root).await,
            CniCommand::Gc => self.collect_garbage(request).await,
            CniCommand::Status => self.can_attach().await,
        }
        .map(|()| None)
    }

    fn open_namespace(&self, root: &Path, path: &str) -> Result<Netns, CniError> {
        let ns = Netns::open_below(root, path).map_err(|error| {
            CniErrorCode::Other.error(format!("error accessing namespace {path:?}: {error}"))
        })?;
        if ns.id() == self.endpoints.netlink().ns().id() {
            let text = "can not specify host network namespace as network namespace to which container should be added";
            return Err(CniErrorCode::Other.error(text));
        }

        Ok(ns)
    }

    /// Detaches a container and releases its addresses. Succeeds if there is nothing to do.
    async fn del(&self, request: &CniRequest, root: &Path) -> Result<(), CniError> {
        let container = &request.attachment.container;
        let ifname = &request.attachment.ifname;

        let slot = self.endpoints.lock(&request.attachment.to_string()).await;
        let is_known = slot.record().is_some();
        slot.detach(None).await?;
        if is_known {
            return Ok(());
        }

        // There is no record under this key, so the interface may date from Weave Net 2, which used
        // the bare container ID as the owner. Detach an adopted interface that matches the request.
        // Otherwise release that owner's addresses, unless it still has an interface with another
        // name.
        let describe = async {
            match namespaces::if_present(Netns::open_below(root, &request.netns))? {
                Some(ns) => SavedNamespace::of(&ns, &request.netns).await.map(Some),
                None => Ok(None),
            }
        };
        let namespace = describe.await.map_err(weave_endpoints::Error::from)?;
        let is_meant = |record: &Record| {
            let both = record.container.namespace.as_ref().zip(namespace.as_ref());
            let is_inside = both.is_some_and(|(own, given)| own.is(given));
            record.runtime == Runtime::Unknown
                && record.interface.name == *ifname
                && (is_inside || record.owner == container.as_str())
        };

        let adopted = self.endpoints.records(is_meant).await.pop();
        let key = adopted.as_ref().map_or(container.as_str(), Record::key);
        let slot = self.endpoints.lock(key).await;
        if adopted.is_some() || slot.record().is_none() {
            slot.detach(None).await?;
        }

        Ok(())
    }

    /// Checks that a container still has the interface, addresses and routes of its ADD (control.md
    /// 5.5).
    async fn check(&self, request: &CniRequest, root: &Path) -> Result<(), CniError> {
        if request.version < CniVersion::V0_4_0 {
            let text = format!("unknown CNI_COMMAND in version {}: CHECK", request.version);
            return Err(CniErrorCode::Environment.error(text));
        }

        let container = &request.attachment.container;
        let ifname = &request.attachment.ifname;
        let owner = request.attachment.to_string();
        let result = request.config.prev_result.as_ref();
        let result = result.ok_or(CniErrorCode::Config.error("CHECK needs prevResult"))?;
        let expected = ExpectedInterface::from_result(result, ifname);

        let slot = self.endpoints.lock(&owner).await;
        let owned = self.endpoints.control().lookup(&owner).await?;
        if let Some(released) = ipv4(&expected.addresses).find(|cidr| !owned.contains(cidr)) {
            return mismatch(format!(
                "{released} does not belong to container {container} any more"
            ));
        }
        if request.only_address {
            return Ok(());
        }

        let found = match slot.port().await? {
            Some(port) => ps::behind(self.endpoints.netlink(), &port).await?,
            None => None,
        };
        let Some(found) = found.filter(|found| found.ifname == *ifname) else {
            return mismatch(format!(
                "container {container} has lost its interface {ifname}"
            ));
        };

        let subject = format!("{ifname} of container {container}");
        if expected
            .mac
            .is_some_and(|mac| parse_mac(&mac) != Some(found.mac))
        {
            return mismatch(format!("{subject} has another MAC address"));
        }

        let addresses = found.addresses();
        if let Some(lost) = expected
            .addresses
            .iter()
            .find(|address| !addresses.contains(address))
        {
            return mismatch(format!("{subject} has lost its address {lost}"));
        }

        let present = routes::list(&self.open_namespace(root, &request.netns)?, None).await?;
        let present: Vec<_> = present.iter().map(|route| route.destination).collect();
        let mut routes = expected.routes.iter();
        match routes.find(|route| !present.contains(&(route.network(), route.prefix()))) {
            Some(lost) => mismatch(format!(
                "container {container} has lost its route to {lost}"
            )),
            None => Ok(()),
        }
    }

    /// Releases all interfaces on a network that the runtime no longer knows. A failure for one
    /// interface doesn't stop the others from being released.
    async fn collect_garbage(&self, request: &CniRequest) -> Result<(), CniError> {
        let valid = request.config.valid_attachments();
        let owners = self.endpoints.control().owners().await?;
        let owners = owners
            .iter()
            .filter_map(|(owner, _)| InterfaceId::from_owner(owner));

        let left_over = owners
            .filter(|id| id.is_left_over(&request.attachment.network, valid.unwrap_or_default()));
        let releases: Vec<_> = left_over
            .map(|id| self.release_left_over(request, id))
            .collect();
        let released = join_all(releases).await;
        released.into_iter().collect()
    }

    /// Detaches an interface that is missing from the runtime's list of valid attachments.
    async fn release_left_over(
        &self,
        request: &CniRequest,
        id: InterfaceId,
    ) -> Result<(), CniError> {
        let slot = self.endpoints.lock(&id.to_string()).await;

        // `cnitool gc` sends no list at all. In that case, only release interfaces that have
        // vanished, as that is the only sign that their containers have stopped.
        let has_list = request.config.valid_attachments().is_some();
        if has_list || (!request.only_address && slot.port().await?.is_none()) {
            tracing::info!(
                interface = %id,
                "releasing an interface that its container runtime does not know any more"
            );
            slot.detach(None).await?;
        }
        Ok(())
    }

    /// Checks that containers can be attached.
    async fn can_attach(&self) -> Result<(), CniError> {
        let node = &self.endpoints.control().node;
        let primed = node.prime();
        let why = match self.endpoints.settings().default_subnet {
            None => "address allocation is disabled".to_owned(),
            Some(_) => match tokio::time::timeout(STATUS_TIMEOUT, primed).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error.to_string(),
                Err(_) => {
                    "the address range is not divided yet; see 'weave status ipam'".to_owned()
                }
            },
        };

        Err(CniErrorCode::NotAvailable.error(why))
    }
}

/// Returns the result of a CHECK that has found a difference.
fn mismatch(text: String) -> Result<(), CniError> {
    Err(CniErrorCode::Other.error(text))
}
