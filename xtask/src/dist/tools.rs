//! Tools that `cargo xtask dist` needs. They are checked first, because the build takes many
//! minutes.

use anyhow::{Context as _, Result};

use super::{Arguments, IMAGE_SUITE, Kind};
use crate::packages::Program;
use crate::vm::{DebianArchive, mirror};
use crate::{cross, setup};

/// Programs that write the files of every kind.
const ALWAYS: [Program; 3] = [
    Program::new("gzip", "gzip"),
    Program::new("sha256sum", "coreutils"),
    Program::new("tar", "tar"),
];

/// Installs the tools for the requested files, or fails with the names of the missing ones.
pub fn check(arguments: &Arguments) -> Result<()> {
    let mut programs = ALWAYS.to_vec();

    if arguments.wants(Kind::Image) || arguments.wants(Kind::Plugin) {
        mirror(IMAGE_SUITE).context(
            "the image and the plugin contain packages of Debian. To build other files without them, name their kinds, \
             as in `cargo xtask dist deb`",
        )?;
        programs.extend(DebianArchive::TOOLS);
    }
    if arguments.wants(Kind::Deb) {
        programs.push(Program::new("dpkg-deb", "dpkg"));
    }
    if arguments.wants(Kind::Rpm) {
        programs.push(Program::new("rpmbuild", "rpm"));
    }
    if arguments.is_full_release() {
        programs.push(Program::new("lintian", "lintian"));
    }
    for arch in arguments.architectures() {
        programs.extend(cross::programs(arch));
    }

    setup::install_with_build_tools(&programs)
}
