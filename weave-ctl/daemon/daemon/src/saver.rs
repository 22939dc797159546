//! Thread that carries out the node's saves, so that the loop never waits for the disk.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use anyhow::Context;
use tokio::sync::mpsc as async_mpsc;
use weave_node::{KNOWN_PEERS_KEY, Save, SaveFailure};
use weave_os::channel::SendOrDiscard as _;
use weave_store::Store;

use crate::saved_password::SavedPassword;
use crate::{data_loss, host_key};

/// Places in which the node's state is kept.
pub(crate) struct NodeStorage {
    pub(crate) store: Arc<Store>,
    pub(crate) password: SavedPassword,
    pub(crate) data_dir: PathBuf,
    /// See [`data_loss::peers_file`].
    pub(crate) peers_file: PathBuf,
}

impl NodeStorage {
    fn save(&self, save: &Save) -> anyhow::Result<()> {
        match save {
            Save::Addresses(changes) => self.store.save_ipam(changes)?,
            Save::LearntAddresses(changes) => self.store.save_ipam_or_delay(changes)?,
            Save::Updates(updates) => {
                if let Some(Some(peers)) = updates.get(KNOWN_PEERS_KEY)
                    && let Err(error) = weave_os::file::replace(&self.peers_file, peers.to_string())
                {
                    tracing::warn!(%error, "cannot save the copy of the remembered peers");
                }
                self.store.save_updates(updates);
                fail_with(self.store.write_failure())?;
            }
            Save::Targets(peers) => self.store.save_direct_peers(peers)?,
            Save::Passwords(passwords) => self.password.save(passwords)?,
            Save::Credentials(credentials) => {
                host_key::save(&self.password.directories, credentials)?;
                self.store.set_flag(host_key::HAS_KEY, "yes")?;
            }
            Save::Membership(name) => data_loss::write_member_file(&self.data_dir, *name)?,
            Save::Retry => fail_with(self.store.recover())?,
        }
        Ok(())
    }

    /// Performs a save, and returns the result to pass to the node. The outer error means that the
    /// saved state could not be read back, so the node cannot roll back.
    fn execute(&self, save: &Save) -> anyhow::Result<Result<(), SaveFailure>> {
        let Err(error) = self.save(save) else {
            return Ok(Ok(()));
        };

        let addresses = match save {
            Save::Addresses(_) => self.store.ipam()?,
            _ => None,
        };
        let why = error.to_string();
        Ok(Err(SaveFailure { why, addresses }))
    }
}

/// Turns the store's reason for a failure, if there is one, into an error.
fn fail_with(why: Option<String>) -> anyhow::Result<()> {
    why.map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))
}

/// Handle of the thread, which ends when this is dropped. The node limits the number of saves in
/// progress.
pub(crate) struct Saver {
    saves: mpsc::Sender<Save>,
    results: async_mpsc::UnboundedReceiver<anyhow::Result<Result<(), SaveFailure>>>,
}

impl Saver {
    pub(crate) fn start(storage: NodeStorage) -> anyhow::Result<Self> {
        let (saves, queue) = mpsc::channel();
        let (done, results) = async_mpsc::unbounded_channel();

        std::thread::Builder::new()
            .name("saver".to_owned())
            .spawn(move || {
                for save in queue {
                    if done.send(storage.execute(&save)).is_err() {
                        return;
                    }
                }
            })
            .context("cannot start the thread that saves changes")?;

        Ok(Self { saves, results })
    }

    /// Starts a save. If the thread has ended, [`Self::saved`] says so.
    pub(crate) fn save(&self, save: Save) {
        self.saves.send_or_discard(save);
    }

    /// Waits for the result of the oldest save. Cancel-safe.
    pub(crate) async fn saved(&mut self) -> anyhow::Result<Result<(), SaveFailure>> {
        let result = self.results.recv().await;
        result.context("the thread that saves changes has ended")?
    }
}
