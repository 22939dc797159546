//! `weave compose up` and its companions, from a machine without Docker
//! (docs/reference/compose.md).
//!
//! The tests are shell scripts, with the functions of [`weave_tests::deploy`].

mod builds;
mod data;
mod files;
mod images;
mod judge;
mod keys;
mod meddling;
mod model;
mod recovery;
mod releases;
mod simulated;
mod stability;
mod updates;

use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

/// Runs scripts in turn on a workstation with the servers `h1` and `h2`.
fn story(name: &str, scripts: &[&str]) {
    Plan::mesh(3).test(name, |lab| {
        let (workstation, _engines) = Workstation::with_servers(lab)?;

        scripts
            .iter()
            .try_for_each(|script| workstation.run(script).map(drop))
    });
}
