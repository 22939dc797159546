//! The store's database file. redb refuses all operations after a disk error, so `Disk` then
//! reopens the file. It also rewrites any content that was lost to a deleted file or a full disk.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use redb::backends::InMemoryBackend;
use redb::{
    Builder, Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition, TableError,
};

use super::StoreError;

pub(super) type Content = BTreeMap<String, Vec<u8>>;
/// Key with its new value, or `None` to remove the key.
pub(super) type Write = (String, Option<Vec<u8>>);

pub(super) const TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("weave");
/// Key that is written and then removed to test for free disk space. The file stays enlarged, which
/// reserves that space for the next changes.
const KEY_ROOM: &str = "room";
/// Size of the value that tests for free space, in bytes. With a smaller value, the test could pass
/// on an almost full disk and the next real change fail again.
const ROOM: usize = 256 << 10;

/// Time limit for finding a pause between the writes of another process.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Database file that is reopened after errors.
#[derive(Debug)]
pub(super) struct Disk {
    path: PathBuf,
    open: Option<OpenDatabase>,
    /// Time of the last attempt to reopen the file.
    pub(crate) tried: Option<Instant>,
}

#[derive(Debug)]
struct OpenDatabase {
    db: Database,
    /// Device and inode, to detect that the file was replaced.
    file: Option<FileId>,
}

/// Identity of a file, independent of its path.
#[derive(Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl Disk {
    /// Opens or creates the file (mode 0600, directory 0700), and returns its content.
    pub(crate) fn open(path: &Path) -> Result<(Self, Content), StoreError> {
        let (open, content) = open(path)?;
        Ok((Self::with(path, Some(open)), content))
    }

    /// Reads the content of a file that cannot be written, or that another process has open.
    pub(crate) fn read(path: &Path) -> Result<(Self, Content), StoreError> {
        let bytes = read_at_rest(path).map_err(|error| from_io(path, &error))?;
        if bytes.is_empty() {
            return Err(from_io(path, &ErrorKind::UnexpectedEof.into()));
        }

        let copy = InMemoryBackend::new();
        copy.set_len(bytes.len() as u64)
            .and_then(|()| copy.write(0, &bytes))
            .map_err(|error| StoreError::Io(path.to_owned(), error.to_string()))?;

        let content = builder()
            .create_with_backend(copy)
            .map_err(redb::Error::from)
            .and_then(|db| content(&db))
            .map_err(|error| from_redb(path, error))?;
        Ok((Self::closed(path), content))
    }

    /// Returns a `Disk` that doesn't open its file until the first write.
    pub(crate) fn closed(path: &Path) -> Self {
        Self::with(path, None)
    }

    fn with(path: &Path, open: Option<OpenDatabase>) -> Self {
        Self {
            path: path.to_owned(),
            open,
            tried: None,
        }
    }

    /// Writes one transaction, which is on disk when this returns. `all` returns the other content
    /// of the store, in case the file has to be created again.
    pub(crate) fn write(
        &mut self,
        all: impl FnOnce() -> Content,
        writes: &[Write],
    ) -> Result<(), StoreError> {
        let open = self.open.as_ref();
        if open.is_none_or(|open| open.file != file_id(&self.path)) {
            self.reopen(all)?;
        }
        let Some(open) = &self.open else {
            return Ok(());
        };

        let written = transact(&open.db, writes);
        if written.is_err() {
            self.open = None;
        }
        written.map_err(|error| from_redb(&self.path, error))
    }

    /// Reopens the file, tests for free space, and writes all missing or different content.
    pub(crate) fn reopen(&mut self, all: impl FnOnce() -> Content) -> Result<(), StoreError> {
        // Close the database first, because its file lock would prevent reopening.
        self.open = None;
        let reopened = open(&self.path).and_then(|(open, found)| {
            let all = all();
            let gone: Vec<Write> = found
                .keys()
                .filter(|key| !all.contains_key(*key))
                .map(|key| (key.clone(), None))
                .collect();
            let writes: Vec<Write> = all
                .into_iter()
                .filter(|(key, value)| found.get(key) != Some(value))
                .map(|(key, value)| (key, Some(value)))
                .chain(gone)
                .collect();

            let room = (KEY_ROOM.to_owned(), Some(vec![0xa5; ROOM]));
            transact(&open.db, &[room])
                .and_then(|()| transact(&open.db, &[(KEY_ROOM.to_owned(), None)]))
                .and_then(|()| transact(&open.db, &writes))
                .map(|()| open)
                .map_err(|error| from_redb(&self.path, error))
        });

        self.tried = Some(Instant::now());
        self.open = Some(reopened?);
        Ok(())
    }
}

/// Reads a file that another process may be writing, repeating until two consecutive reads agree.
/// The result is a state that a crash could have left, so redb can recover its last transaction.
fn read_at_rest(path: &Path) -> io::Result<Vec<u8>> {
    let started = Instant::now();
    let mut previous = std::fs::read(path)?;
    while started.elapsed() < READ_TIMEOUT {
        let bytes = std::fs::read(path)?;
        if bytes == previous {
            return Ok(bytes);
        }
        previous = bytes;
    }
    Err(ErrorKind::ResourceBusy.into())
}

fn builder() -> Builder {
    let mut builder = Database::builder();
    // Reports a damaged file as an error instead of a panic. The check is fast, as the file is
    // small.
    builder.set_check_integrity_on_open(true);
    builder
}

fn open(path: &Path) -> Result<(OpenDatabase, Content), StoreError> {
    create(path).map_err(|error| from_io(path, &error))?;
    let (content, db) = builder()
        .create(path)
        .map_err(redb::Error::from)
        .and_then(|db| Ok((content(&db)?, db)))
        .map_err(|error| from_redb(path, error))?;
    let file = file_id(path);
    Ok((OpenDatabase { db, file }, content))
}

/// Creates the file with the right permissions; redb initialises an empty file.
fn create(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)?;
    }

    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options.open(path).map(drop)
}

/// Returns the device and inode of a file.
fn file_id(path: &Path) -> Option<FileId> {
    let file = std::fs::metadata(path).ok()?;
    Some(FileId {
        device: file.dev(),
        inode: file.ino(),
    })
}

fn content(db: &Database) -> Result<Content, redb::Error> {
    let table = match db.begin_read()?.open_table(TABLE) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Content::new()),
        other => other?,
    };

    let mut content = Content::new();
    for item in table.iter()? {
        let (key, value) = item?;
        content.insert(key.value().to_owned(), value.value().to_vec());
    }
    Ok(content)
}

fn transact(db: &Database, writes: &[Write]) -> Result<(), redb::Error> {
    let transaction = db.begin_write()?;
    {
        let mut table = transaction.open_table(TABLE)?;
        for (key, value) in writes {
            match value {
                Some(value) => table.insert(key.as_str(), value.as_slice())?,
                None => table.remove(key.as_str())?,
            };
        }
    }
    transaction.commit()?;
    Ok(())
}

pub(super) fn from_io(path: &Path, error: &io::Error) -> StoreError {
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied => return StoreError::Permission(path.to_owned()),
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => {
            return StoreError::Corrupt(path.to_owned(), error.to_string());
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some space there",
        ErrorKind::ResourceBusy => "try again when fewer containers start and stop",
        ErrorKind::NotFound => "see 'weave doctor'",
        ErrorKind::ReadOnlyFilesystem => "mount that file system for writing",
        _ => "check the kernel log (dmesg) for disk errors",
    };
    StoreError::Io(path.to_owned(), format!("{error}: {remedy}"))
}

fn from_redb(path: &Path, error: redb::Error) -> StoreError {
    use redb::Error as E;
    match error {
        E::DatabaseAlreadyOpen | E::LockProtocolMismatch => StoreError::Locked(path.to_owned()),
        E::Io(error) => from_io(path, &error),
        E::PreviousIo | E::DatabaseClosed | E::ValueTooLarge(_) | E::LockPoisoned(_) => {
            StoreError::Io(path.to_owned(), error.to_string())
        }
        // All other errors mean that the content is invalid.
        other => StoreError::Corrupt(path.to_owned(), other.to_string()),
    }
}
