//! Keeps tables of nftables as weave has written them, although other programs may flush or change
//! them at any time.

use weave_netlink::{NetError, Netns};

use crate::nft;

/// Tables that one script replaces, in one transaction.
#[derive(Clone, Copy, Debug)]
pub struct NftTables {
    /// Family and name of each table.
    names: &'static [(&'static str, &'static str)],
    /// Removes those parts from a listing that packets change, other than counters.
    without_state: fn(&str) -> String,
}

impl NftTables {
    pub const fn new(names: &'static [(&'static str, &'static str)]) -> Self {
        Self {
            names,
            without_state: str::to_owned,
        }
    }

    /// Compares only what a function leaves of a listing.
    pub(crate) const fn compared_by(mut self, without_state: fn(&str) -> String) -> Self {
        self.without_state = without_state;
        self
    }

    /// Returns the rules in the format of `nft list`; `None` if no table exists, or `nft` fails.
    pub async fn list(self, ns: &Netns) -> Option<String> {
        let mut all = String::new();
        for &(family, name) in self.names {
            if !nft::lacks_table(ns, family, name).await {
                let args = ["--stateless", "list", "table", family, name];
                let listed = nft::run_program(ns, "nft", &args, String::new())
                    .await
                    .ok()?;
                all += &(self.without_state)(&listed);
            }
        }
        (!all.is_empty()).then_some(all)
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
    /// They may differ from the script.
    Unknown,
    Absent,
    /// The script has run, and the kernel has then listed this; `None` if the listing has failed,
    /// or a flush has preceded it.
    Installed(Option<String>),
}

/// [`NftTables`] with their wanted content.
#[derive(Debug)]
pub struct ManagedTable {
    tables: NftTables,
    script: Option<String>,
    state: ManagedTableState,
}

impl ManagedTable {
    /// Takes charge of tables, without touching the kernel yet.
    #[must_use]
    pub fn new(tables: NftTables) -> Self {
        Self {
            tables,
            script: None,
            state: ManagedTableState::Unknown,
        }
    }

    /// Assumes that the tables of an earlier daemon are correct until the next [`Self::set`].
    /// Returns whether there are any.
    pub async fn adopt(&mut self, ns: &Netns) -> bool {
        if let Some(listed) = self.tables.list(ns).await {
            self.state = ManagedTableState::Installed(Some(listed));
        }
        self.is_installed()
    }

    /// Runs a script that replaces the tables, or removes them for `None`. Returns false if they
    /// were known to be like that.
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

        // A program that fails, or is cancelled, may have changed the tables nevertheless.
        self.invalidate();
        self.script.clone_from(&script);
        if let Some(script) = script {
            nft::run_script(ns, script).await?;
            self.state = ManagedTableState::Installed(self.tables.list(ns).await);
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
        if listed.is_some() && self.tables.list(ns).await == *listed {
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

    /// Makes the next [`Self::set`] write the tables in any case.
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
        assert_eq!(TABLES.list(ns).await, None);

        // This leaves nothing to list, like a flush right after the installation.
        table
            .set(ns, Some("flush ruleset".to_owned()))
            .await
            .unwrap();
        assert!(table.was_changed(ns).await);
    }
}
