//! Handle through which the HTTP API and background tasks run calls in the daemon's loop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use weave_api::backend::{Backend, BackendError};
use weave_dns::server;
use weave_docker::service::Status;
use weave_ipam::operations::RequestId;
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;

use super::calls::send;
use super::core::Daemon;
use super::event::{Answer, Call, CallPhase, Event, Events};
use super::exposure::Exposure;
use super::service::ServiceManager;
use crate::options::LaunchOptions;
use crate::store::Store;

/// Handle of the running daemon. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) events: Events,
    /// Default subnet of address allocation; `None` if disabled.
    pub(super) default_subnet: Option<Cidr>,
    /// Range of the containers' IPv6 addresses.
    pub(super) ipv6: Option<Ipv6Range>,
    /// Default port of peers.
    pub(super) port: u16,
    next_request: Arc<AtomicU64>,
    /// Whether the daemon has started completely.
    pub(super) ready: Arc<AtomicBool>,
    /// Docker's API endpoint, used to check that containers are alive (control.md 1.10).
    docker: Option<Arc<str>>,
    pub(super) exposure: Exposure,
    /// Exported, imported and routed ports.
    pub(super) services: ServiceManager,
    pub(super) dns: Option<Arc<NameService>>,
    /// State of the Docker API proxy and of the plugins.
    pub(super) docker_status: Status,
    pub(super) store: Arc<Store>,
}

/// State that a [`Handle`] shares with other parts of the daemon.
pub(crate) struct Shared {
    pub(crate) events: Events,
    pub(crate) exposure: Exposure,
    pub(crate) services: ServiceManager,
    pub(crate) docker_status: Status,
    /// Server of WeaveDNS; `None` if disabled.
    pub(crate) dns_server: Option<server::Handle>,
    pub(crate) store: Arc<Store>,
}

/// Constant properties of WeaveDNS.
pub(super) struct NameService {
    pub(super) domain: String,
    pub(super) server: Option<server::Handle>,
}

/// Cancels a request when its future is dropped because the client has disconnected.
struct CancelOnDrop<'a> {
    events: &'a Events,
    request: RequestId,
    armed: bool,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if self.armed {
            let request = self.request;
            let cancel: Call = Box::new(move |daemon| daemon.cancel(request));
            self.events.send_later(Event::Call(CallPhase::Started, cancel));
        }
    }
}

impl Handle {
    /// Creates a handle of the daemon that runs with these options.
    #[must_use]
    pub(crate) fn new(options: &LaunchOptions, shared: Shared) -> Self {
        let dns = options.dns.as_ref().map(|dns| NameService {
            domain: dns.domain.clone(),
            server: shared.dns_server,
        });
        Self {
            events: shared.events,
            default_subnet: options.ipam.as_ref().map(|ipam| ipam.default_subnet),
            ipv6: options.ipv6(),
            port: options.port,
            next_request: Arc::new(AtomicU64::new(1)),
            ready: Arc::default(),
            docker: (!options.docker_api.is_empty()).then(|| options.docker_api.as_str().into()),
            exposure: shared.exposure,
            services: shared.services,
            dns: dns.map(Arc::new),
            docker_status: shared.docker_status,
            store: shared.store,
        }
    }

    /// Fails with [`BackendError::Cancelled`] if `check` is set and Docker says that the container is not running.
    /// Succeeds if Docker is disabled or does not answer.
    pub(super) async fn ensure_alive(&self, id: &str, check: bool) -> Result<(), BackendError> {
        match &self.docker {
            Some(host) if check && weave_docker::has_ended(host, id).await => Err(BackendError::Cancelled),
            _ => Ok(()),
        }
    }

    /// Completes when the daemon answers requests about addresses and names.
    pub(super) async fn started(&self) -> Result<(), BackendError> {
        self.ask(|_, answer| send(answer, Ok(()))).await
    }

    /// Runs a call in the loop. If the disk fails, all pending calls are refused, even those that need no disk. The
    /// call is therefore repeated after an attempt to recover the store.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        self.ask_at(CallPhase::Started, call).await
    }

    /// Same as [`Self::ask`], but `when` determines whether the call waits until the daemon has started.
    pub(super) async fn ask_at<T: Send + 'static>(
        &self,
        when: CallPhase,
        call: impl FnOnce(&mut Daemon, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let mut tries = 0;
        loop {
            let result = self.events.ask(when, call.clone()).await;
            if !matches!(result, Err(BackendError::NotSaved(_))) {
                return result;
            }
            let store = Arc::clone(&self.store);
            let recovered = tokio::task::spawn_blocking(move || store.recover()).await;
            match recovered {
                Ok(Err(trouble)) if tries > 0 => return Err(BackendError::NotSaved(trouble.why)),
                _ if tries > 2 => return result,
                _ => tries += 1,
            }
        }
    }

    /// Runs a call that may take long; the request is cancelled if the client disconnects.
    pub(super) async fn ask_cancellable<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Daemon, RequestId, Answer<T>) + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let number = self.next_request.fetch_add(1, Ordering::Relaxed);
        let mut guard = CancelOnDrop {
            events: &self.events,
            request: number,
            armed: true,
        };
        let result = self.ask(move |daemon, answer| call(daemon, number, answer)).await;
        guard.armed = false;
        result
    }
}

impl Backend for Handle {}
