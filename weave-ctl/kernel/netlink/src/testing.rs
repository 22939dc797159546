//! Test helpers that create network namespaces and inspect them with `ip`, independently of the
//! code under test. Other crates use `weave-net-testkit` instead, but that depends on this crate.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use serde_json::Value;

use super::{Netlink, Netns};

/// Creates a network namespace.
pub(crate) fn new_netns() -> Netns {
    weave_testkit::in_new_netns(|| Netns::current().unwrap())
}

/// Creates a network namespace and a netlink connection to it.
pub(crate) async fn new_host() -> Netlink {
    Netlink::open(&new_netns()).await.unwrap()
}

/// Runs `ip ARGS` in the namespace and returns the output. Panics if the program fails.
pub async fn ip(ns: &Netns, args: &str) -> String {
    run(ns, "ip", args).await
}

/// Runs `tc ARGS` in the namespace and returns the output. Panics if the program fails.
pub(crate) async fn tc(ns: &Netns, args: &str) -> String {
    run(ns, "tc", args).await
}

async fn run(ns: &Netns, program: &'static str, args: &str) -> String {
    let args = args.to_owned();
    ns.run(move || weave_testkit::run(program, &args))
        .await
        .unwrap()
}

/// Returns the output of `ip -j -d link show DEV`.
pub(crate) async fn ip_link(ns: &Netns, dev: &str) -> Value {
    let text = ip(ns, &format!("-j -d link show {dev}")).await;
    serde_json::from_str::<Value>(&text).unwrap()[0].take()
}
