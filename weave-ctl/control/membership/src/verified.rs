//! Memory of valid signatures, for the simulator. All of its hosts check the same records, and at a
//! thousand hosts that alone would take an hour.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::roster::Digest;

thread_local! {
    /// Hashes of the checks that have succeeded; `None` if this thread remembers nothing.
    static VALID: RefCell<Option<BTreeSet<Digest>>> = const { RefCell::new(None) };
}

/// Makes this thread check each valid signature only once. It forgets the earlier ones.
pub fn remember() {
    VALID.set(Some(BTreeSet::new()));
}

/// Returns the result of `verify`, which depends only on `inputs`.
pub(crate) fn once(inputs: &[&[u8]], verify: impl FnOnce() -> bool) -> bool {
    VALID.with_borrow_mut(|valid| {
        let Some(valid) = valid else {
            return verify();
        };

        let check = Digest::hash_of(&inputs.concat());
        valid.contains(&check) || (verify() && valid.insert(check))
    })
}
