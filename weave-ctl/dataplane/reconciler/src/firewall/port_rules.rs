//! Firewall rules that keep containers and unprivileged users away from the mesh ports. Installed
//! before the ports are opened, and updated when interfaces change or another program has changed
//! the rules.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use weave_firewall::clear_vxlan::EncryptedVxlan;
use weave_firewall::managed::ManagedTable;
use weave_firewall::mesh_ports::{self, MeshPorts};
use weave_netlink::Netlink;
use weave_netlink::link::Link;

use crate::{Config, Repairs};

/// Firewall rules that protect the mesh ports. Clones share the same state.
#[derive(Clone)]
pub(crate) struct PortRules {
    nl: Netlink,
    ports: Arc<Mutex<MeshPorts>>,
    installed: Arc<Mutex<InstalledPortRules>>,
    /// Neighbours that use ESP. Kept outside `ports`, so that they can be set without waiting for
    /// the firewall.
    encrypted: watch::Sender<BTreeSet<SocketAddr>>,
}

struct InstalledPortRules {
    table: ManagedTable,
    /// Whether the table was generated from the latest neighbours.
    is_current: bool,
    /// Whether the failure to install the rules has been logged.
    failure_logged: bool,
}

impl PortRules {
    /// Installs the rules. Errors are only logged.
    pub(crate) async fn install(nl: &Netlink, config: &Config) -> Self {
        let rules = Self {
            nl: nl.clone(),
            ports: Arc::new(Mutex::new(MeshPorts {
                mesh: config.options.port,
                bridge: config.options.weave_bridge.clone(),
                given: Vec::new(),
                has_tenants: config.is_kubernetes,
                behind: config.options.peers_behind.clone(),
                encrypted: if config.is_encrypted {
                    EncryptedVxlan::outside(config.options.trusted_subnets.clone())
                } else {
                    None
                },
            })),
            installed: Arc::new(Mutex::new(InstalledPortRules {
                table: ManagedTable::new(mesh_ports::TABLES),
                is_current: false,
                failure_logged: false,
            })),
            encrypted: watch::Sender::default(),
        };

        rules.update(&*rules.ports.lock().await).await;
        rules
    }

    async fn update(&self, ports: &MeshPorts) {
        match self.nl.links().await {
            Ok(links) => self.install_for(&links, ports).await,
            Err(error) => {
                self.installed.lock().await.is_current = false;
                tracing::warn!(%error, "the firewall rules for weave's ports were not updated")
            }
        }
    }

    /// Sets the neighbours that use ESP. The returned future installs the rules that drop
    /// unencrypted VXLAN from them, and resolves to whether the rules are in place. If this is
    /// called again in the meantime, the future uses the newer set.
    pub(crate) fn demand_encryption(
        &self,
        neighbours: BTreeSet<SocketAddr>,
    ) -> impl Future<Output = bool> + use<> {
        self.encrypted.send_replace(neighbours);
        let rules = self.clone();

        async move {
            let mut ports = rules.ports.lock().await;
            let Some(encrypted) = &mut ports.encrypted else {
                return false;
            };

            let wanted = rules.encrypted.borrow().clone();
            let earlier = std::mem::replace(&mut encrypted.neighbours, wanted);
            if earlier != encrypted.neighbours {
                rules.update(&ports).await;
            }

            let installed = rules.installed.lock().await;
            installed.is_current && installed.table.is_installed()
        }
    }

    /// Reinstalls the rules if they do not match the interfaces and the given peers, or could not
    /// be installed before.
    pub(crate) async fn adapt(&self, links: &[Link], given: Vec<SocketAddr>) {
        let mut ports = self.ports.lock().await;
        ports.given = given;
        self.install_for(links, &ports).await;
    }

    async fn install_for(&self, links: &[Link], ports: &MeshPorts) {
        let script = mesh_ports::script(&self.nl, links, ports).await;

        let mut installed = self.installed.lock().await;
        installed.is_current = true;
        match installed.table.set(self.nl.ns(), Some(script)).await {
            Ok(_) => installed.failure_logged = false,
            Err(_) if installed.failure_logged => {}
            Err(error) => {
                installed.failure_logged = true;
                tracing::warn!(
                    %error, "Containers and local users can reach the mesh ports of this and other hosts, and could impersonate this \
                     host"
                );
            }
        }
    }

    /// Reinstalls the rules if another program has changed or deleted them.
    pub(crate) async fn repair(&self, repairs: &mut Repairs) {
        let mut installed = self.installed.lock().await;
        if let Some(repaired) = installed.table.repair(self.nl.ns()).await {
            let what = "the firewall rules that protect the mesh ports had been changed";
            repairs.add("rules", what, repaired);
        }
    }
}
