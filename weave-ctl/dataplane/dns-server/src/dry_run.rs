//! Lookups that weave makes on behalf of a container, for diagnosis. Unlike the container's own
//! lookups, they allow no addresses in its egress policy and do not appear in `weave flows`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use weave_names::containers::DnsClient;
use weave_names::zone;
use weave_policy::domains::{NameResolution, NameRules};
use weave_types::hostname::strip_domain;

use crate::answer::{ClientAccess, QueryClient, QueryVerdict, ResponseBuilder};
use crate::egress::resolutions;
use crate::server::{DnsServerHandle, DnsServerState};
use crate::shadowing::{self, OutsideNames};
use crate::wire::{self, DnsResponse, Query, Transport};

/// EDNS payload size, in bytes, that marks the queries of a dry run. No resolver uses it, and
/// forwarders pass it on.
pub(crate) const MARK: u16 = 1229;

/// Number of dry runs in progress. At other times the mark has no effect, so a container can't hide
/// its own queries with it.
#[derive(Default)]
pub(crate) struct DryRuns(AtomicUsize);

impl DryRuns {
    /// Returns whether a query belongs to a dry run.
    pub(crate) fn include(&self, request: &[u8]) -> bool {
        self.0.load(Ordering::Relaxed) > 0
            && Query::read(request).is_ok_and(|query| query.udp_size == Some(MARK))
    }
}

/// Guard that keeps the queries of [`crate::client::LookupMode::DryRun`] from having an effect,
/// until it is dropped.
pub struct DryRun<'a>(&'a DryRuns);

impl Drop for DryRun<'_> {
    fn drop(&mut self) {
        let Self(runs) = self;
        runs.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DnsServerState {
    /// Returns a name in `rules` that resolves to all the containers that `name` resolves to. A
    /// rule has to cover such synonyms, because one container has several names: its service, its
    /// aliases and its own name.
    pub(crate) fn listed_synonym(
        &self,
        querier: DnsClient,
        rules: &Arc<NameRules>,
        name: &str,
    ) -> Option<String> {
        let meant = self.local_addresses(querier, rules, name);
        if meant.is_empty() {
            return None;
        }

        rules
            .listed_names()
            .find(|listed| meant.is_subset(&self.local_addresses(querier, rules, listed)))
            .map(str::to_owned)
    }

    fn local_addresses(
        &self,
        querier: DnsClient,
        rules: &Arc<NameRules>,
        name: &str,
    ) -> BTreeSet<IpAddr> {
        self.resolve_locally(querier, rules, name)
            .iter()
            .map(|resolution| resolution.address)
            .collect()
    }

    /// Returns the addresses that `querier` gets for a name in the cluster, once for each spelling
    /// of the name (with and without the local domain).
    fn resolve_locally(
        &self,
        querier: DnsClient,
        rules: &Arc<NameRules>,
        name: &str,
    ) -> Vec<NameResolution> {
        let mut builder = ResponseBuilder::new(
            self.local.clone().beside_docker(),
            SmallRng::seed_from_u64(0),
        );
        builder.rules = Some(Arc::clone(rules));
        let client = QueryClient {
            transport: Transport::Tcp,
            subnet: None,
            access: ClientAccess::Full,
            querier,
        };

        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut all = Vec::new();
        // Only a name without a dot is also tried in the local domain. Otherwise a container
        // `example` in another host's project `dev` could pose as `example.dev`.
        for name in self.egress.spellings(name) {
            let Some(encoded) = zone::wire(&name) else {
                continue;
            };

            for kind in [wire::A, wire::AAAA] {
                let mut out = Vec::new();
                let query = wire::query(&encoded, kind, None);
                let verdict = builder.answer(
                    &query,
                    &self.zone.read(),
                    &OutsideNames::default(),
                    client,
                    &mut out,
                );
                if let (QueryVerdict::Local, Some(answer)) = (verdict, DnsResponse::read(&out)) {
                    let mut spellings = self.egress.spellings(name.clone());
                    spellings.retain(|name| !rules.has_as_outside(name, &self.egress.domain));
                    all.extend(
                        spellings
                            .iter()
                            .flat_map(|name| resolutions(name, &answer, verdict)),
                    );
                }
            }
        }

        all
    }
}

impl DnsServerHandle {
    /// Starts a dry run, in which the caller sends queries from the namespace of a container.
    #[must_use]
    pub fn dry_run(&self) -> DryRun<'_> {
        let runs = &self.0.egress.dry_runs;
        runs.0.fetch_add(1, Ordering::Relaxed);
        DryRun(runs)
    }

    /// Returns the addresses that the container at `client` gets for a name in the cluster. Each
    /// address is listed under every name by which the container's rules may refer to it.
    #[must_use]
    pub fn resolve_locally(
        &self,
        client: IpAddr,
        rules: &Arc<NameRules>,
        name: &str,
    ) -> Vec<NameResolution> {
        let mut all = self
            .0
            .resolve_locally(DnsClient::Address(client), rules, name);
        if let Some(listed) = self
            .0
            .listed_synonym(DnsClient::Address(client), rules, name)
        {
            all.extend(all.clone().into_iter().map(|resolution| NameResolution {
                name: listed.clone(),
                ..resolution
            }));
        }
        all
    }

    /// Returns whether a name is qualified with a domain other than the local one.
    #[must_use]
    pub fn is_outside(&self, name: &str) -> bool {
        name.contains('.') && strip_domain(name, &self.0.egress.domain).is_none()
    }

    /// Returns the DNS servers that were configured for a container with `--dns`.
    #[must_use]
    pub fn chosen_servers(&self, client: IpAddr) -> Vec<IpAddr> {
        let zone = self.0.zone.read();
        zone.containers
            .nameservers(DnsClient::Address(client))
            .to_vec()
    }

    /// Resolves a name with the upstream servers of the container at `client`. Returns one address,
    /// IPv4 if there is one.
    pub async fn resolve_outside(&self, client: IpAddr, name: &str) -> Option<IpAddr> {
        let mut upstream = Arc::clone(self.0.upstream(true));
        let chosen = self.chosen_servers(client);
        if !chosen.is_empty() {
            upstream = Arc::new(upstream.with_servers(&chosen));
        }
        shadowing::addresses(name, &upstream).await?.pop_first()
    }
}
