//! Builds `cnitool`, the reference client of CNI, for the tests. Debian has it only in a source
//! package.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::shell::target;

/// Script that builds `./cnitool`. It gives apt temporary package lists, so that nothing on this
/// machine changes.
const BUILD: &str = r#"
tools=$PWD work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work" && mkdir -p lists/partial
. /etc/os-release
apt-get indextargets --format 'deb-src $(REPO_URI) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' \
    "Codename: $VERSION_CODENAME" 'Origin: Debian' 'Component: main' | head -n 1 >list
for step in update 'source --download-only golang-github-appc-cni'; do
    apt-get -qq -o "Dir::State::lists=$work/lists" -o "Dir::Cache=$work" -o "Dir::Etc::sourcelist=$work/list" \
        -o Dir::Etc::sourceparts=/dev/null -o "APT::Sandbox::User=$(id -un)" $step >/dev/null
done
tar --extract --strip-components=1 --file ./*.orig.tar.*
cd cnitool
GO111MODULE=off GOPATH=/usr/share/gocode GOFLAGS= GOCACHE=$work/cache go build -o "$tools/cnitool"
"#;

/// Builds target/tools/cnitool, if it is missing.
pub(crate) fn build() -> Result<()> {
    let tools = target().join("tools");
    if tools.join("cnitool").exists() {
        return Ok(());
    }

    println!("  building cnitool from Debian's source package");
    fs::create_dir_all(&tools)?;
    let status = Command::new("sh")
        .args(["-ec", BUILD])
        .current_dir(tools)
        .status()?;
    ensure!(status.success(), "cannot build cnitool: {status}");
    Ok(())
}
