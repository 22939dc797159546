//! Project commands that do not depend on weave, so that they always build within seconds. Commands that run weave
//! are in `in_lab.rs`.

pub mod build;
mod cnitool;
pub mod ebpf;
pub mod install;
pub mod setup;
pub mod setup_kubernetes;
pub mod shell;
mod static_programs;
pub mod test;
pub mod toolchain;
pub mod vm;
