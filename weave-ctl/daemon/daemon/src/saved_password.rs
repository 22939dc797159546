//! Stores the password of a host between runs (control.md 8.3). Each directory contains a complete
//! copy, so that losing one does not leave the host without a password.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest as _, Sha256};
use weave_membership::passwords::Passwords;
use weave_mesh::crypto::Password;
use weave_os::file::IfFound as _;
use weave_os::file::{self, replace_private};
use weave_types::file_names::{PASSWORD, PASSWORD_FILES, PREVIOUS_PASSWORD, REPLACED_PASSWORDS};

/// Location of the saved password.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedPassword {
    /// Directories with a copy, in the order in which they are read.
    pub directories: Vec<PathBuf>,
}

impl SavedPassword {
    /// Returns the first copy that is complete; `None` if there is none.
    ///
    /// # Errors
    /// If there is none, but one cannot be read.
    pub fn load(&self) -> io::Result<Option<Passwords>> {
        let mut result = Ok(None);
        for directory in &self.directories {
            match load_from(directory) {
                Ok(Some(passwords)) => return Ok(Some(passwords)),
                Ok(None) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Returns the passwords of a daemon that starts with `current`. An unfinished change to that
    /// password continues.
    ///
    /// # Errors
    /// If the saved passwords cannot be read.
    pub fn starting_with(&self, current: Password) -> io::Result<Passwords> {
        let saved = self.load()?.filter(|saved| saved.current == current);
        let previous = saved.and_then(|saved| saved.previous);

        Ok(Passwords { current, previous })
    }

    /// Returns whether any copy may have a password that is not among `accepted`. `launch` has
    /// already replaced one copy by the time that the daemon asks.
    #[must_use]
    pub fn may_differ_from(&self, accepted: &Passwords) -> bool {
        let is_accepted = |saved: Passwords| {
            saved.current == accepted.current || Some(saved.current) == accepted.previous
        };

        let mut copies = self
            .directories
            .iter()
            .map(|directory| load_from(directory));
        !copies.all(|copy| copy.is_ok_and(|saved| saved.is_none_or(is_accepted)))
    }

    /// Returns a file which shows that this host has had a password, even if it is empty or cannot
    /// be read.
    #[must_use]
    pub fn evidence(&self) -> Option<PathBuf> {
        self.files()
            .find(|file| !matches!(file.symlink_metadata().if_found(), Ok(None)))
    }

    /// Returns whether `password change` has replaced this password.
    ///
    /// # Errors
    /// If a list of replaced passwords exists, but none can be read.
    pub fn was_replaced(&self, password: &Password) -> io::Result<bool> {
        Ok(self.replaced()?.contains(&hash(password)))
    }

    fn replaced(&self) -> io::Result<BTreeSet<String>> {
        let (mut all, mut failure) = (None, None);
        for directory in &self.directories {
            let file = directory.join(REPLACED_PASSWORDS);
            match fs::read_to_string(&file) {
                Ok(text) => all
                    .get_or_insert_with(BTreeSet::new)
                    .extend(text.lines().map(str::to_owned)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    failure = Some(io::Error::other(format!(
                        "cannot read {}: {error}",
                        file.display()
                    )))
                }
            }
        }

        match (all, failure) {
            (None, Some(failure)) => Err(failure),
            (all, _) => Ok(all.unwrap_or_default()),
        }
    }

    /// Saves the passwords in all directories that can be written.
    ///
    /// # Errors
    /// Fails if any directory cannot be written.
    pub fn save(&self, passwords: &Passwords) -> io::Result<()> {
        let mut replaced = self.replaced()?;
        replaced.extend(passwords.previous.as_ref().map(hash));
        replaced.remove(&hash(&passwords.current));
        let replaced: String = replaced.into_iter().map(|hash| hash + "\n").collect();

        let mut result = Ok(());
        for directory in &self.directories {
            let saved = save_in(directory, passwords, &replaced)
                .map_err(|error| io::Error::other(format!("{}: {error}", directory.display())));
            result = result.and(saved);
        }
        result
    }

    /// Removes all files that can be removed.
    ///
    /// # Errors
    /// Fails if any file cannot be removed.
    pub fn forget(&self) -> io::Result<()> {
        let mut result = Ok(());
        for file in self.files() {
            let removed = file::remove(&file);
            result = result.and(removed);
        }
        result
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        self.directories
            .iter()
            .flat_map(|directory| PASSWORD_FILES.map(|name| directory.join(name)))
    }
}

/// Writes one copy of the passwords. `replaced` has the hashes of the replaced ones, one per line.
fn save_in(directory: &Path, passwords: &Passwords, replaced: &str) -> io::Result<()> {
    match &passwords.previous {
        Some(previous) => write(&directory.join(PREVIOUS_PASSWORD), previous)?,
        None => file::remove(&directory.join(PREVIOUS_PASSWORD))?,
    }
    write(&directory.join(PASSWORD), &passwords.current)?;
    replace_private(&directory.join(REPLACED_PASSWORDS), replaced.as_bytes())
}

fn hash(password: &Password) -> String {
    let hash =
        Sha256::new_with_prefix(b"weave replaced password\0").chain_update(password.as_bytes());
    hash.finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn load_from(directory: &Path) -> io::Result<Option<Passwords>> {
    let Some(current) = read(&directory.join(PASSWORD))? else {
        return Ok(None);
    };
    let previous = read(&directory.join(PREVIOUS_PASSWORD))?;
    Ok(Some(Passwords { current, previous }))
}

/// Reads a password; `None` if its file is missing or incomplete.
fn read(path: &Path) -> io::Result<Option<Password>> {
    let content = fs::read(path)
        .if_found()
        .map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))?;

    let line = Password::new(content.unwrap_or_default());
    let bytes = line.as_bytes().strip_suffix(b"\n").unwrap_or_default();
    Ok((!bytes.is_empty()).then(|| Password::new(bytes.to_vec())))
}

fn write(path: &Path, password: &Password) -> io::Result<()> {
    // The line is a `Password` so that it is wiped from memory.
    let line = Password::new([password.as_bytes(), b"\n"].concat());
    replace_private(path, line.as_bytes())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn one_outdated_copy_shows_that_the_password_is_new() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let saved = SavedPassword {
            directories: dirs.iter().map(|dir| dir.path().to_owned()).collect(),
        };
        let [old, new] = [b"old", b"new"].map(|text| Password::new(text.to_vec()));
        let mut accepted = Passwords {
            current: new.clone(),
            previous: None,
        };

        write(&dirs[0].path().join(PASSWORD), &new).unwrap();
        assert!(!saved.may_differ_from(&accepted));

        write(&dirs[1].path().join(PASSWORD), &old).unwrap();
        assert!(saved.may_differ_from(&accepted));

        accepted.previous = Some(old);
        assert!(!saved.may_differ_from(&accepted));
    }

    #[test]
    fn an_unreadable_previous_password_is_not_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedPassword {
            directories: vec![dir.path().to_owned()],
        };
        assert!(saved.load().unwrap().is_none());

        let current = Password::new(b"current".to_vec());
        write(&dir.path().join(PASSWORD), &current).unwrap();
        fs::create_dir(dir.path().join(PREVIOUS_PASSWORD)).unwrap();
        assert!(saved.starting_with(current).is_err());
    }
}
