//! Firewall rules that let container traffic pass the host's firewall. Updated when interfaces or
//! exposed addresses change, and when another program has changed the firewall.

use std::sync::Arc;

use tokio::sync::Mutex;
use weave_firewall::dns_redirect::DnsRedirect;
use weave_firewall::gateway::GatewaySubnet;
use weave_firewall::iptables::{self, Backends, IptablesChains};
use weave_firewall::service::rules::Listener;
use weave_firewall::{AcceptedTraffic, blocking_chains, firewalld};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};

use crate::{Config, Repairs};

/// Admitted traffic and installed rules. Clones share the same state.
#[derive(Clone)]
pub struct TrafficRules {
    nl: Netlink,
    docker: Arc<str>,
    state: Arc<Mutex<TrafficRulesState>>,
}

struct TrafficRulesState {
    traffic: AcceptedTraffic,
    chains: IptablesChains,
    dns: DnsRedirect,
    /// Whether the latest update of all rules has failed.
    has_failed: bool,
    /// Whether the failure to install the rules has been logged.
    failure_logged: bool,
}

impl TrafficRules {
    /// Installs the rules, including those for exposed subnets. Errors are only logged.
    pub(crate) async fn install(
        nl: &Netlink,
        config: &Config,
        subnets: Vec<GatewaySubnet>,
    ) -> Self {
        let state = TrafficRulesState {
            traffic: AcceptedTraffic {
                subnets,
                ..config.traffic.clone()
            },
            chains: IptablesChains::default(),
            dns: DnsRedirect::new(config.dns_redirect),
            has_failed: false,
            failure_logged: false,
        };
        let rules = Self {
            nl: nl.clone(),
            docker: config.options.docker_bridge.as_str().into(),
            state: Arc::new(Mutex::new(state)),
        };

        match nl.links().await {
            Ok(links) => rules.adapt(&links).await,
            Err(error) => tracing::warn!(%error, "the firewall rules for DNS were not updated"),
        }

        let traffic = rules.state.lock().await.traffic.clone();
        match blocking_chains::find(nl, &traffic).await {
            Ok(obstacles) => {
                for obstacle in obstacles {
                    tracing::warn!(%obstacle, "the host's firewall blocks traffic");
                }
            }
            Err(error) => tracing::warn!(%error, "the host's firewall was not checked"),
        }

        rules
    }

    /// Admits DNS queries from containers at new bridges.
    pub(crate) async fn adapt(&self, links: &[Link]) {
        let mut state = self.state.lock().await;
        let before = state.traffic.dns_bridges.clone();
        state.traffic.set_dns_bridges(links, &self.docker);

        if state.traffic.dns_bridges != before {
            let result = state.update(&self.nl, Backends::All).await;
            state.log_failure(result.err());
        }
    }

    /// Admits forwarded traffic from and to these exposed subnets.
    ///
    /// # Errors
    /// Fails if the firewall refuses the rules.
    pub(crate) async fn expose(&self, subnets: Vec<GatewaySubnet>) -> Result<(), NetError> {
        let mut state = self.state.lock().await;
        if state.traffic.subnets != subnets {
            state.traffic.subnets = subnets;
            state.update(&self.nl, Backends::All).await?;
        }
        Ok(())
    }

    /// Admits the connections of these services.
    pub async fn admit_services(&self, services: Vec<Listener>) {
        let mut state = self.state.lock().await;
        if state.traffic.services != services {
            state.traffic.services = services;
            let result = state.update(&self.nl, Backends::All).await;
            state.log_failure(result.err());
        }
    }

    /// Reinstalls missing rules.
    pub(crate) async fn repair(&self, backends: Backends, repairs: &mut Repairs) {
        let mut state = self.state.lock().await;
        match state.update(&self.nl, backends).await {
            Ok(false) => state.failure_logged = false,
            Ok(true) => repairs.add("rules", REPAIRED.to_owned(), Ok::<_, NetError>(())),
            Err(error) => state.log_failure(Some(error)),
        }
    }

    /// Returns whether the latest installation has failed.
    pub(crate) async fn has_failed(&self) -> bool {
        self.state.lock().await.has_failed
    }

    /// Returns whether legacy iptables is in use, which has to be checked periodically.
    pub(crate) async fn needs_polling(&self) -> bool {
        iptables::has_legacy(self.nl.ns()).await
    }
}

/// Log text of a repair.
const REPAIRED: &str = "the firewall rules that admit container traffic had been changed";

impl TrafficRulesState {
    /// Installs missing rules. Returns whether another program had changed existing ones.
    async fn update(&mut self, nl: &Netlink, backends: Backends) -> Result<bool, NetError> {
        let chains = self
            .chains
            .reconcile(nl.ns(), &self.traffic, backends)
            .await;
        if backends == Backends::Legacy {
            return chains;
        }

        let dns = self.dns.reconcile(nl.ns(), &self.traffic).await;
        let zone = firewalld::add_bridge(nl.ns(), &self.traffic.bridge).await;
        self.has_failed = chains.is_err() || dns.is_err() || zone.is_err();
        Ok(chains? | dns? | zone?)
    }

    fn log_failure(&mut self, error: Option<NetError>) {
        let Some(error) = error else { return };

        if !self.failure_logged {
            self.failure_logged = true;
            tracing::warn!(%error, "The firewall of this host may drop traffic between containers");
        }
    }
}
