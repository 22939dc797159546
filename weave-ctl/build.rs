//! Links development builds at a fixed address. The tests start `weave-ctl` thousands of times, and
//! each start of an unoptimised, position-independent program spends about half its time on
//! relocations.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    if env_is("PROFILE", "debug") && env_is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

fn env_is(name: &str, value: &str) -> bool {
    std::env::var(name).is_ok_and(|found| found == value)
}
