//! Location of the BPF object file.

use std::path::PathBuf;

use weave_types::artifact;
pub(crate) use weave_types::artifact::NotFound;

/// File name of the BPF object.
pub(crate) const FILE_NAME: &str = "weave.bpf.o";

/// File name of the debug object, whose programs also log the frames that they drop or relay.
pub(crate) const DEBUG_FILE_NAME: &str = "weave-debug.bpf.o";

/// Returns the path in `WEAVE_BPF_OBJECT` if set, else the path of the object installed with this program.
///
/// # Errors
///
/// Returns an error if the file does not exist.
pub fn find() -> Result<PathBuf, NotFound> {
    artifact::find(FILE_NAME, "WEAVE_BPF_OBJECT")
}
