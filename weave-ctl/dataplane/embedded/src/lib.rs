//! Files that are embedded in `weave-ctl`, so that the one binary is a complete installation.
//!
//! `cargo xtask build-ebpf` builds the BPF objects and the static helper programs. This crate
//! stores each of them compressed, as an `EmbeddedFile`.

/// File that is compiled into the program.
#[derive(Debug)]
pub struct EmbeddedFile {
    name: &'static str,
    /// Content in the DEFLATE format (RFC 1951).
    compressed: &'static [u8],
}

/// Error of a development build that was made before `cargo xtask build-ebpf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this program was built without {0}: build it again with `cargo xtask build-ebpf`")]
pub struct MissingEmbeddedFile(&'static str);

impl EmbeddedFile {
    /// Returns the content.
    ///
    /// # Errors
    /// If the program was built without the file.
    pub fn bytes(&self) -> Result<Vec<u8>, MissingEmbeddedFile> {
        miniz_oxide::inflate::decompress_to_vec(self.compressed)
            .ok()
            .filter(|content| !content.is_empty())
            .ok_or(MissingEmbeddedFile(self.name))
    }
}

macro_rules! embed {
    ($name:literal) => {
        EmbeddedFile {
            name: $name,
            compressed: include_bytes!(concat!(env!("OUT_DIR"), "/", $name)),
        }
    };
}

/// BPF programs and maps, as an ELF object.
pub static BPF_OBJECT: EmbeddedFile = embed!("weave.bpf.o");
/// Variant of [`BPF_OBJECT`] whose programs log the frames that they drop or relay.
pub static DEBUG_BPF_OBJECT: EmbeddedFile = embed!("weave-debug.bpf.o");
/// Static program that delays a Docker container's command until the container is attached.
pub static WAIT_HELPER: EmbeddedFile = embed!("weave-wait");
/// Static program that container runtimes call as their CNI or netavark plugin.
pub static RUNTIME_PLUGIN: EmbeddedFile = embed!("weave-cni-plugin");

/// Versions of the compiler and the linker that built the BPF objects, as one line of text.
pub static BPF_COMPILER: EmbeddedFile = embed!("bpf-compiler.txt");
