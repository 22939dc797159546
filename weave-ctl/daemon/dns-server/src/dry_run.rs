//! Lookups on behalf of a container, for `weave policy check`. They open nothing, and appear in no flow.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use weave_names::containers::Asker;
use weave_names::zone;
use weave_policy::domains::Resolution;

use crate::answer::{Access, Client, ResponseBuilder, Verdict};
use crate::egress::resolutions;
use crate::server::{Handle, PORT};
use crate::shadowing::{self, OutsideNames};
use crate::upstream::{ServerSource, Upstream};
use crate::wire::{self, Response, Transport};

impl Handle {
    /// Returns what a name of the cluster means to the container with the address `client`, in each spelling of the name.
    #[must_use]
    pub fn resolve_locally(&self, client: IpAddr, name: &str) -> Vec<Resolution> {
        let shared = &self.0;
        let mut builder =
            ResponseBuilder::new(shared.local.clone().beside_docker(), SmallRng::seed_from_u64(0));
        let client = Client {
            transport: Transport::Tcp,
            subnet: None,
            access: Access::Full,
            asker: Asker::Address(client),
        };
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let qualified = format!("{name}.{}", wire::text(&shared.local.domain));
        let mut all = Vec::new();
        for name in [name, qualified] {
            let Some(encoded) = zone::wire(&name) else {
                continue;
            };
            for kind in [wire::A, wire::AAAA] {
                let mut out = Vec::new();
                let query = wire::query(&encoded, kind, None);
                let verdict = builder.answer(
                    &query,
                    &shared.zone.read(),
                    &OutsideNames::default(),
                    client,
                    &mut out,
                );
                if let (Verdict::Local, Some(answer)) = (verdict, Response::read(&out)) {
                    let spellings = shared.egress.spellings(name.clone());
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

    /// Returns an address that the upstream servers of that container have for a name, preferably of IPv4.
    pub async fn resolve_outside(&self, client: IpAddr, name: &str) -> Option<IpAddr> {
        let mut upstream = Arc::clone(self.0.upstream(true));
        let chosen = self
            .0
            .zone
            .read()
            .containers
            .nameservers(Asker::Address(client))
            .to_vec();
        if !chosen.is_empty() {
            let servers = chosen.into_iter().map(|ip| SocketAddr::new(ip, PORT)).collect();
            upstream = Arc::new(Upstream::new(ServerSource::Fixed(servers), upstream.timeout()));
        }
        shadowing::addresses(name, &upstream).await?.pop_first()
    }
}
