//! Links development builds at a fixed address. The tests start `weave-ctl` thousands of times, and each start of an
//! unoptimised, position-independent program spends about half its time on relocations.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let has = |name, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    if has("PROFILE", "debug") && has("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
