//! The program that `cargo install --git` builds has everything that a host needs.

use weave_tests::lab::{Plan, target_dir};

#[test]
#[ignore = "needs root, cargo install"]
fn the_installed_program_connects_containers_on_the_fast_path() {
    let plan = Plan::mesh(2)
        .trusted()
        .binary(target_dir().join("installed/bin/weave-ctl"));
    plan.test("cargo-install", |lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (near, _) = first.attached("near")?;
        let (_far, address) = second.attached("far")?;

        near.wait_ping(address)?;
        first
            .wait_connection_to(second, &["established", "fastdp"])
            .map(drop)
    });
}
