//! Keeps nftables tables as weave wrote them, although other programs may flush or change them at
//! any time.
//!
//! [`NftTables`] names the tables that one script replaces. A [`ManagedTable`] runs that script and
//! remembers how the kernel listed the result, so that it can detect a change and repair it.

use weave_netlink::{NetError, Netns};

use crate::nft;

/// Tables that one script replaces, in one transaction.
#[derive(Clone, Copy, Debug)]
pub struct NftTables {
    /// Family and name of each table.
    names: &'static [(&'static str, &'static str)],
    /// Strips from a listing the parts that change with traffic, such as the elements of dynamic
    /// sets. `nft` itself already omits the counters.
    without_state: fn(&str) -> String,
}

impl NftTables {
    /// Describes the tables with these families and names, without touching the kernel.
    pub const fn new(names: &'static [(&'static str, &'static str)]) -> Self {
        Self {
            names,
            without_state: str::to_owned,
        }
    }

    /// Sets the function that strips state from a listing before listings are compared.
    pub(crate) const fn compared_by(mut self, without_state: fn(&str) -> String) -> Self {
        self.without_state = without_state;
        self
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
                let listed = nft::run_program(ns, "nft", &args, String::new()).await?;
                all += &(self.without_state)(&listed);
            }
        }
        Ok((!all.is_empty()).then_some(all))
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
    /// The script has run. Contains the kernel's listing from right afterwards, or `None` if
    /// listing failed or the tables had already been flushed.
    Installed(Option<String>),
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
        match self.tables.list(ns).await {
            Ok(None) => {}
            // Tables that cannot be listed exist all the same.
            listed => self.state = ManagedTableState::Installed(listed.ok().flatten()),
        }
        self.is_installed()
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
            nft::run_script(ns, script).await?;
            self.state = ManagedTableState::Installed(self.tables.list(ns).await.ok().flatten());
        } else {
            self.tables.remove(ns).await?;
            self.state = ManagedTableState::Absent;
        }

        Ok(true)
    }

    /// Returns whether another program may have changed installed tables. The next [`Self::set`]
    /// then writes them again.
    pub async fn was_changed(&mut self, ns: &Netns) -> bool {
        let ManagedTableState::Installed(listed) = &self.state else {
            return false;
        };
        if listed.is_some() && self.tables.list(ns).await.is_ok_and(|now| now == *listed) {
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

    /// Returns the rules as the kernel listed them after their installation.
    #[must_use]
    pub fn listed(&self) -> Option<&str> {
        match &self.state {
            ManagedTableState::Installed(listed) => listed.as_deref(),
            ManagedTableState::Unknown | ManagedTableState::Absent => None,
        }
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
}
