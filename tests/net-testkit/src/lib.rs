//! Helpers for the unit tests of the crates in `weave-ctl/kernel`. They create network namespaces,
//! and inspect them with `ip`, independently of the code under test.
#![allow(
    clippy::let_underscore_must_use,
    reason = "a test cleans up as far as it can"
)]
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::future::Future;
use std::process::{Child, Command};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use weave_netlink::{Netlink, Netns};

/// Creates a network namespace.
pub fn new_netns() -> Netns {
    weave_testkit::in_new_netns(|| Netns::current().unwrap())
}

/// Creates a network namespace and a netlink connection to it.
pub async fn new_host() -> Netlink {
    Netlink::open(&new_netns()).await.unwrap()
}

/// Runs `ip ARGS` in the namespace and returns the output. Panics if the program fails.
pub async fn ip(ns: &Netns, args: &str) -> String {
    run(ns, "ip", args).await
}

/// Runs `tc ARGS` in the namespace and returns the output. Panics if the program fails.
pub async fn tc(ns: &Netns, args: &str) -> String {
    run(ns, "tc", args).await
}

async fn run(ns: &Netns, program: &'static str, args: &str) -> String {
    let args = args.to_owned();
    ns.run(move || weave_testkit::run(program, &args))
        .await
        .unwrap()
}

/// Returns the output of `ip -j -d link show DEV`.
pub async fn ip_link(ns: &Netns, dev: &str) -> Value {
    let text = ip(ns, &format!("-j -d link show {dev}")).await;
    serde_json::from_str::<Value>(&text).unwrap()[0].take()
}

/// Returns the contents of a file below `/proc/sys/` in the namespace.
pub async fn sysctl(ns: &Netns, path: &str) -> String {
    let path = format!("/proc/sys/{path}");
    ns.run(move || std::fs::read_to_string(path).unwrap().trim().to_owned())
        .await
        .unwrap()
}

/// Runs a future on a thread with a private `/run`, so that `ip netns add` does not affect the
/// host.
pub fn with_own_run<F: Future<Output = ()>>(make: impl FnOnce() -> F + Send + 'static) {
    std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let nothing = None::<&str>;
        mount(
            nothing,
            "/",
            nothing,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            nothing,
        )
        .unwrap();
        mount(
            Some("tmpfs"),
            "/run",
            Some("tmpfs"),
            MsFlags::empty(),
            nothing,
        )
        .unwrap();

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(make());
    })
    .join()
    .unwrap();
}

/// Idle process in a network namespace. Dropping the value kills the process.
pub struct Sleeper(Child);

impl Sleeper {
    /// Starts the process.
    pub async fn in_ns(ns: &Netns) -> Self {
        Self(
            ns.run(|| Command::new("sleep").arg("600").spawn().unwrap())
                .await
                .unwrap(),
        )
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
