//! Functions that a container runs without, because weave could not provide them. Each is logged once, and is a finding of
//! `weave doctor` until it works or the container's port is gone.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use nix::net::if_::if_nametoindex;

/// Reasons, by function and by the index of a port. Unlike names and namespaces, the kernel doesn't reuse indices.
type Omissions = BTreeMap<(Function, u32), String>;

static OMISSIONS: Mutex<Omissions> = Mutex::new(BTreeMap::new());

/// Something that weave does for a container. The module that provides it defines it as a constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Function {
    /// Consequence of its absence.
    pub effect: &'static str,
    /// Remedy, for the user.
    pub advice: &'static str,
}

impl Function {
    /// Records the latest attempt to provide the function to the container behind a port of any kind.
    pub fn record(self, port: &str, outcome: Result<(), impl Display>) {
        if outcome.is_ok() && locked().is_empty() {
            return;
        }
        if let Ok(index) = if_nametoindex(port) {
            self.record_at(index, outcome);
        }
    }

    /// As [`Self::record`], for the port with this index.
    pub fn record_at(self, index: u32, outcome: Result<(), impl Display>) {
        let Err(error) = outcome else {
            locked().remove(&(self, index));
            return;
        };
        // The end of a container explains any failure.
        if is_gone(index) {
            return;
        }
        let error = error.to_string();
        let earlier = current().insert((self, index), error.clone());
        if earlier.as_ref() != Some(&error) {
            tracing::warn!(%error, port = index, effect = self.effect, "a container lacks a function; see 'weave doctor'");
        }
    }
}

/// Returns why functions are missing, by function and by the index of the port.
#[must_use]
pub fn all() -> BTreeMap<(Function, u32), String> {
    current().clone()
}

fn locked() -> MutexGuard<'static, Omissions> {
    OMISSIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn current() -> MutexGuard<'static, Omissions> {
    let mut all = locked();
    all.retain(|(_, index), _| !is_gone(*index));
    all
}

fn is_gone(index: u32) -> bool {
    let mut name = [0; libc::IF_NAMESIZE];
    // SAFETY: the buffer has the size that the function requires.
    let found = unsafe { libc::if_indextoname(index, name.as_mut_ptr()) };
    found.is_null() && matches!(Errno::last(), Errno::ENXIO | Errno::ENODEV)
}

#[cfg(test)]
mod tests {
    use weave_testkit::{in_new_netns, run};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn an_omission_ends_with_a_success_or_with_its_port() {
        const NAMES: Function = Function {
            effect: "no names",
            advice: "",
        };
        in_new_netns(|| {
            run("ip", "link add one type veth peer name two");
            NAMES.record("one", Err("first"));
            NAMES.record("two", Err("second"));
            NAMES.record("one", Ok::<_, &str>(()));
            assert_eq!(Vec::from_iter(all().into_values()), ["second"]);
            run("ip", "link delete two");
            assert!(all().is_empty());
        });
    }
}
