//! Keeps nftables tables as weave wrote them, although other programs may flush or change them at
//! any time.
//!
//! [`NftTables`] names the tables that one script replaces. A [`ManagedTable`] runs that script and
//! remembers a fingerprint of the result, so that it can detect a change and repair it. An
//! [`IncrementalTable`] is one that can grow large, and gets only the differences.

use weave_netlink::{NetError, Netns};
use weave_types::nft_table::TableContent;

use crate::fingerprint::Fingerprint;
use crate::nft;

/// Tables that one script replaces, in one transaction.
#[derive(Clone, Copy, Debug)]
pub struct NftTables {
    /// Family and name of each table.
    names: &'static [(&'static str, &'static str)],
}

impl NftTables {
    /// Describes the tables with these families and names, without touching the kernel.
    pub const fn new(names: &'static [(&'static str, &'static str)]) -> Self {
        Self { names }
    }

    /// Returns the rules in the format of `nft list`; `None` if no table exists.
    ///
    /// # Errors
    /// If a table may exist, and `nft` fails.
    pub async fn list(self, ns: &Netns) -> Result<Option<String>, NetError> {
        let mut all = String::new();
        for &(family, name) in self.names {
            if !nft::lacks_table(ns, family, name).await {
                let args = ["--stateless", "list", "table", family, name];
                all += &nft::run_program(ns, "nft", &args, String::new()).await?;
            }
        }
        Ok((!all.is_empty()).then_some(all))
    }

    /// Returns the fingerprints of those tables that exist.
    async fn fingerprints(self, ns: &Netns) -> Result<Vec<Fingerprint>, NetError> {
        ns.try_run("read the rules of nftables", move || {
            let mut all = Vec::new();
            for &(family, name) in self.names {
                if nft::has_table_here(family, name)? {
                    all.extend(Fingerprint::read(nft::family_number(family)?, name)?);
                }
            }
            Ok(all)
        })
        .await
    }

    /// Deletes the tables, whether or not they exist.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn remove(self, ns: &Netns) -> Result<(), NetError> {
        for &(family, name) in self.names {
            nft::remove_table(ns, family, name).await?;
        }
        Ok(())
    }
}

/// Last known state of the kernel's tables.
#[derive(Debug)]
enum ManagedTableState {
    /// The tables may differ from the script.
    Unknown,
    /// The tables have been removed.
    Absent,
    /// The script has run. Contains the fingerprints from right afterwards, or none if reading
    /// failed or the tables had already been flushed.
    Installed(Vec<Fingerprint>),
}

/// [`NftTables`] together with the script that defines their desired content.
#[derive(Debug)]
pub struct ManagedTable {
    tables: NftTables,
    script: Option<String>,
    state: ManagedTableState,
}

impl ManagedTable {
    /// Starts managing these tables, without touching the kernel yet.
    #[must_use]
    pub fn new(tables: NftTables) -> Self {
        Self {
            tables,
            script: None,
            state: ManagedTableState::Unknown,
        }
    }

    /// Adopts the tables that an earlier daemon left, and assumes that they are correct until the
    /// next [`Self::set`]. Returns whether any exist.
    pub async fn adopt(&mut self, ns: &Netns) -> bool {
        match self.tables.fingerprints(ns).await {
            Ok(found) if found.is_empty() => {}
            // Tables that cannot be read may exist all the same.
            found => self.record(found),
        }
        self.is_installed()
    }

    fn record(&mut self, fingerprints: Result<Vec<Fingerprint>, NetError>) {
        self.state = ManagedTableState::Installed(fingerprints.unwrap_or_else(|error| {
            tracing::debug!(%error, "the next check will write these tables again");
            Vec::new()
        }));
    }

    /// Runs a script that replaces the tables, or removes them for `None`. Does nothing and returns
    /// false if the tables are known to be in that state already.
    ///
    /// # Errors
    /// If `nft` is missing or fails. The next call tries again.
    pub async fn set(&mut self, ns: &Netns, script: Option<String>) -> Result<bool, NetError> {
        let is_current = match self.state {
            ManagedTableState::Unknown => false,
            ManagedTableState::Absent => script.is_none(),
            ManagedTableState::Installed(_) => script.is_some() && script == self.script,
        };
        if is_current {
            return Ok(false);
        }

        // Forget the state first: `nft` may change the tables even if it fails or is cancelled.
        self.invalidate();
        self.script.clone_from(&script);
        if let Some(script) = script {
            self.run(ns, script).await?;
        } else {
            self.tables.remove(ns).await?;
            self.state = ManagedTableState::Absent;
        }

        Ok(true)
    }

    async fn run(&mut self, ns: &Netns, script: String) -> Result<(), NetError> {
        self.invalidate();
        nft::run_script(ns, script).await?;
        self.record(self.tables.fingerprints(ns).await);
        Ok(())
    }

    /// Returns whether another program may have changed installed tables. The next [`Self::set`]
    /// then writes them again.
    pub async fn was_changed(&mut self, ns: &Netns) -> bool {
        let ManagedTableState::Installed(known) = &self.state else {
            return false;
        };
        let now = self.tables.fingerprints(ns).await;
        if !known.is_empty() && now.is_ok_and(|now| now == *known) {
            return false;
        }

        self.invalidate();
        true
    }

    /// Runs the latest script again if the tables [have changed](Self::was_changed), and then
    /// returns the result.
    pub async fn repair(&mut self, ns: &Netns) -> Option<Result<(), NetError>> {
        if !self.was_changed(ns).await {
            return None;
        }
        Some(self.set(ns, self.script.clone()).await.map(drop))
    }

    /// Makes the next [`Self::set`] write the tables even if the script is unchanged.
    pub fn invalidate(&mut self) {
        self.state = ManagedTableState::Unknown;
    }

    /// Returns whether the latest script has run, and no change has been found since.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        matches!(self.state, ManagedTableState::Installed(_))
    }
}

/// One table whose changes take time only for what differs.
#[derive(Debug)]
pub struct IncrementalTable {
    table: ManagedTable,
    /// Latest content, and whether it has reached the kernel.
    content: TableContent,
    is_written: bool,
}

impl IncrementalTable {
    /// Starts managing the one table of `tables`, without touching the kernel yet.
    #[must_use]
    pub fn new(tables: NftTables) -> Self {
        Self {
            table: ManagedTable::new(tables),
            content: TableContent::default(),
            is_written: false,
        }
    }

    /// Returns the empty content that the caller fills for [`Self::set`].
    #[must_use]
    pub fn draft(&self) -> TableContent {
        self.content.next_version()
    }

    /// Gives the table this content, or removes it if the content is empty. Returns false if the
    /// table is known to be in that state already.
    ///
    /// # Errors
    /// If `nft` is missing or fails. The next call tries again.
    pub async fn set(&mut self, ns: &Netns, content: TableContent) -> Result<bool, NetError> {
        let earlier = std::mem::replace(&mut self.content, content);
        let was_written = std::mem::take(&mut self.is_written) && self.table.is_installed();
        let (&[(family, name)], false) = (self.table.tables.names, self.content.is_empty()) else {
            return self.table.set(ns, None).await;
        };

        let path = format!("{family} {name}");
        let changes = was_written.then(|| self.content.changes_since(&earlier, &path));
        if changes.as_ref().is_some_and(String::is_empty) {
            self.is_written = true;
            return Ok(false);
        }

        // Differences would leave another program's changes in place.
        let script = match changes {
            Some(changes) if !self.table.was_changed(ns).await => changes,
            _ => {
                let everything = self.content.changes_since(&TableContent::default(), &path);
                nft::replace_table(family, name, "") + &everything
            }
        };
        self.table.run(ns, script).await?;
        self.is_written = true;

        Ok(true)
    }

    /// See [`ManagedTable::adopt`].
    pub async fn adopt(&mut self, ns: &Netns) -> bool {
        self.table.adopt(ns).await
    }

    /// See [`ManagedTable::was_changed`].
    pub async fn was_changed(&mut self, ns: &Netns) -> bool {
        self.table.was_changed(ns).await
    }

    /// See [`ManagedTable::is_installed`].
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.table.is_installed()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::new_host;

    const TABLES: NftTables = NftTables::new(&[("inet", "t")]);

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_table_is_written_whenever_its_state_is_unknown() {
        let nl = new_host().await;
        let ns = nl.ns();
        let script =
            || Some(nft::delete_table("inet", "t") + "table inet t {\nchain c {\ncounter\n}\n}\n");

        let mut table = ManagedTable::new(TABLES);
        assert!(table.set(ns, script()).await.unwrap());
        assert!(!table.set(ns, script()).await.unwrap());

        for damage in ["flush ruleset", "flush chain inet t c"] {
            nft::run_script(ns, damage.to_owned()).await.unwrap();
            table.repair(ns).await.unwrap().unwrap();
            assert!(table.repair(ns).await.is_none());
        }

        table
            .set(ns, Some("nonsense".to_owned()))
            .await
            .unwrap_err();
        assert!(table.set(ns, script()).await.unwrap());

        let mut next = ManagedTable::new(TABLES);
        assert!(next.adopt(ns).await && next.set(ns, None).await.unwrap());
        assert_eq!(TABLES.list(ns).await.unwrap(), None);

        // This script leaves no table to list, as if a flush had directly followed the
        // installation.
        table
            .set(ns, Some("flush ruleset".to_owned()))
            .await
            .unwrap();
        assert!(table.was_changed(ns).await);
    }

    /// Returns a table that sends each of these ports to a chain of its own.
    fn content(table: &IncrementalTable, ports: &[u16]) -> TableContent {
        let mut content = table.draft();
        let mut jumps = Vec::new();
        for port in ports {
            let chain = content.name("port", port);
            let others = content.ranges("inet_service", [(1, 2), (*port, *port)]);
            content.chain(&chain, format!("udp sport {} counter", others.unwrap()));
            jumps.push((port, format!("jump {chain}")));
        }

        let name = content.name("ports", ports.first());
        let jumps = content.map(&name, "inet_service : verdict", jumps);
        let rules = format!("counter\nudp dport vmap {jumps}");
        content.base_chain("output", ("filter", "output", 0), rules);
        content
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn differences_lead_to_the_same_table_and_never_hide_damage() {
        let nl = new_host().await;
        let ns = nl.ns();
        let mut table = IncrementalTable::new(TABLES);
        let listing = async || TABLES.list(ns).await.unwrap().unwrap();

        for ports in [&[10, 20][..], &[10, 30], &[30], &[40, 50]] {
            assert!(table.set(ns, content(&table, ports)).await.unwrap());
            assert!(!table.set(ns, content(&table, ports)).await.unwrap());
            assert_eq!(listing().await.matches("chain port").count(), ports.len());
        }

        let up = ["link", "set", "lo", "up"];
        nft::run_program(ns, "ip", &up, String::new())
            .await
            .unwrap();
        let send = || std::net::UdpSocket::bind("127.0.0.1:0")?.send_to(b"", "127.0.0.1:40");
        ns.try_run("send", send).await.unwrap();
        assert!(!table.was_changed(ns).await, "counters are no damage");

        let damages = ["flush map inet t MAP", "flush chain inet t output"];
        for (damage, port) in damages.into_iter().zip([60, 70]) {
            let map = table.draft().name("ports", Some(40));
            nft::run_script(ns, damage.replace("MAP", &map))
                .await
                .unwrap();
            table.set(ns, content(&table, &[40, port])).await.unwrap();

            let listed = listing().await;
            assert!(
                listed.contains("40 : jump") && listed.contains("vmap"),
                "{listed}"
            );
        }

        assert!(table.set(ns, table.draft()).await.unwrap());
        assert_eq!(TABLES.list(ns).await.unwrap(), None);
    }
}
