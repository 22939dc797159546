//! firewalld on a virtual host, with its own D-Bus system bus. Both programs are installed from
//! Debian packages.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{Host, host_firewall};
use crate::engine::need;
use crate::process::{BackgroundProcess, LIMIT, Output, wait_for};

/// D-Bus configuration that allows everything; `SOCKET` stands for the path of the socket.
const BUS: &str = r#"<!DOCTYPE busconfig PUBLIC "-//freedesktop//DTD D-Bus Bus Configuration 1.0//EN"
 "http://www.freedesktop.org/standards/dbus/1.0/busconfig.dtd">
<busconfig>
  <type>session</type>
  <listen>unix:path=SOCKET</listen>
  <auth>EXTERNAL</auth>
  <policy context="default">
    <allow send_destination="*" eavesdrop="true"/>
    <allow eavesdrop="true"/>
    <allow own="*"/>
  </policy>
</busconfig>
"#;

/// Path of the host's D-Bus socket; it exists only while firewalld is in use.
pub(super) fn bus(host: &Host) -> PathBuf {
    directory(host).join("bus")
}

fn directory(host: &Host) -> PathBuf {
    host.run_dir().with_file_name("firewalld")
}

/// Running firewalld. It is killed when this value is dropped, but its rules remain.
#[derive(Debug)]
pub struct Firewalld<'a> {
    host: &'a Host,
    _daemon: BackgroundProcess,
    _bus: BackgroundProcess,
}

impl<'a> Firewalld<'a> {
    /// Starts firewalld with its default settings. Bridged packets pass the firewall as well.
    ///
    /// # Errors
    /// If a program is not installed, or firewalld does not start.
    pub fn start(host: &'a Host) -> Result<Self> {
        for program in ["dbus-daemon", "firewalld", "firewall-cmd"] {
            need(program)?;
        }

        host_firewall::filter_bridged(host.netns());
        let directory = directory(host);
        fs::create_dir_all(directory.join("etc"))?;
        let text = |path: &Path| path.display().to_string();

        let config = directory.join("bus.conf");
        fs::write(&config, BUS.replace("SOCKET", &text(&bus(host))))?;
        let config = format!("--config-file={}", text(&config));
        let bus_daemon = host.spawn(&["dbus-daemon", &config, "--nofork", "--nopidfile"])?;
        wait_for("the D-Bus socket", LIMIT, || {
            Ok(bus(host).exists().then_some(()))
        })?;

        #[rustfmt::skip]
        let daemon = host.spawn(&["firewalld", "--nofork", "--nopid", "--system-config", &text(&directory.join("etc")),
                                  "--log-file", &text(&directory.join("log"))])?;
        let firewalld = Self {
            host,
            _daemon: daemon,
            _bus: bus_daemon,
        };

        wait_for("firewalld", LIMIT, || {
            // firewall-cmd takes much more processor time than this check.
            host.exec(&["nft", "list", "table", "inet", "firewalld"])?
                .ok()?;
            Ok(firewalld.run(&["--state"])?.success().then_some(()))
        })?;

        Ok(firewalld)
    }

    /// Runs `firewall-cmd ARGS…`.
    ///
    /// # Errors
    /// If the command cannot be started or exceeds its time limit.
    pub fn run(&self, args: &[&str]) -> Result<Output> {
        self.host.exec(&[&["firewall-cmd"], args].concat())
    }
}
