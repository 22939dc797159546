//! Everything that exists only because Weave Net 2 has it: its data files, HTTP routes, status
//! pages, report templates and flags. Scripts and tools depend on these formats byte for byte, so
//! new features belong in `/v1` instead.
#![forbid(unsafe_code)]

pub mod container;
pub mod data;
pub mod flags;
pub mod http;
pub mod status;
pub mod template;
