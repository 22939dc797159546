//! Runs code and programs in new network namespaces.

use std::process::Command;

use nix::sched::{CloneFlags, unshare};

/// Runs `inside` on a thread in a new network namespace, which exists until its last file
/// descriptor is closed.
pub fn in_new_netns<T: Send>(inside: impl FnOnce() -> T + Send) -> T {
    let run = || {
        unshare(CloneFlags::CLONE_NEWNET)
            .expect(r#"a test with namespaces needs root, and #[ignore = "needs root"]"#);
        inside()
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// Runs a program with arguments separated by spaces and returns its output. Panics if the program
/// fails.
pub fn run(program: &str, args: &str) -> String {
    let out = Command::new(program)
        .args(args.split_whitespace())
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "{program} {args}: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    String::from_utf8(out.stdout).unwrap()
}
