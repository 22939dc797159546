//! Everything that exists only for compatibility with Weave Net 2. Scripts and tools depend on
//! these formats byte for byte, so new features belong in `/v1` instead.
//!
//! `data` imports and exports Weave Net's state file, and `container` and `flags` translate its
//! options. `http` serves its API, with the pages from `status` and the Go templates from
//! `template`.
#![forbid(unsafe_code)]

pub mod container;
pub mod data;
pub mod flags;
pub mod http;
pub mod status;
pub mod template;
