//! Captures the packets of a host on the underlay, as an eavesdropper sees them.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::lab::firewall::VXLAN_PORT;
use crate::lab::{Container, Host, Lab, netns};
use crate::process::{BackgroundProcess, LIMIT, wait_for};

/// Text that tests send between containers, and that no eavesdropper may see.
pub const SECRET: &str = "weave-secret";

/// Starts endless pings that contain [`SECRET`].
///
/// # Errors
/// If ping cannot be started.
pub fn secret_pings(from: &Container, to: impl Into<IpAddr>) -> Result<BackgroundProcess> {
    let pattern: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    from.spawn(&[
        "ping",
        "-n",
        "-i",
        "0.02",
        "-p",
        &pattern,
        &to.into().to_string(),
    ])
}

/// Running capture.
pub struct Wiretap {
    tcpdump: BackgroundProcess,
    file: PathBuf,
}

/// Summary of captured packets.
#[derive(Debug, Default)]
pub struct CaptureSummary {
    /// SPIs of ESP packets.
    pub spis: BTreeSet<u32>,
    /// Number of packets that are unencrypted VXLAN, or contain [`SECRET`].
    pub clear: usize,
}

impl Wiretap {
    /// Starts to capture both directions of a host's first interface.
    ///
    /// # Errors
    /// If tcpdump does not start.
    pub fn start(lab: &Lab, host: &Host) -> Result<Self> {
        let file = host.run_dir().with_file_name("wiretap.pcap");
        let port = host.ports().next().context("the host has no interface")?;
        let mut command = Command::new("tcpdump");
        command.args([
            "-Z",
            "root",
            "-U",
            "--immediate-mode",
            "-s",
            "256",
            "-B",
            "16384",
            "-i",
            &port,
            "-w",
        ]);
        netns::enter(command.arg(&file), &lab.underlay())?;

        let tcpdump = BackgroundProcess::start(&mut command)?;
        wait_for("tcpdump to listen", LIMIT, || {
            let printed = tcpdump.printed()?;
            ensure!(printed.contains("listening on"), "{printed}");
            Ok(Some(()))
        })?;
        Ok(Self { tcpdump, file })
    }

    /// Returns the summary of the packets so far.
    ///
    /// # Errors
    /// If the capture cannot be read.
    pub fn summary(&self) -> Result<CaptureSummary> {
        Ok(CaptureSummary::read(&fs::read(&self.file)?))
    }

    /// Ends the capture, and checks that it is complete and has ESP but nothing in clear.
    ///
    /// # Errors
    /// If that is not so.
    pub fn check_encrypted(self) -> Result<()> {
        let printed = self.tcpdump.interrupt(LIMIT)?.stdout;
        ensure!(
            printed.contains("\n0 packets dropped by kernel"),
            "{printed}"
        );

        let summary = CaptureSummary::read(&fs::read(&self.file)?);
        ensure!(
            summary.clear == 0 && !summary.spis.is_empty(),
            "the capture has {summary:?}"
        );
        Ok(())
    }
}

impl CaptureSummary {
    /// Reads a pcap file: a header of 24 bytes, then the frames, each behind a header of 16 bytes
    /// whose bytes 8..12 are the captured length. The last frame may be incomplete.
    fn read(file: &[u8]) -> Self {
        let (mut summary, mut rest) = (Self::default(), file.get(24..).unwrap_or_default());
        while let Some((&[.., a, b, c, d, _, _, _, _], after)) = rest.split_first_chunk::<16>()
            && let Some((frame, after)) =
                after.split_at_checked(u32::from_ne_bytes([a, b, c, d]) as usize)
        {
            let mut is_clear = frame
                .windows(SECRET.len())
                .any(|part| part == SECRET.as_bytes());
            match transport(frame) {
                Some((libc::IPPROTO_ESP, spi)) => drop(summary.spis.insert(spi)),
                Some((libc::IPPROTO_UDP, _))
                    if let Some(spi @ [0xff, 0xf0..=0xff, ..]) =
                        frame.get(42..).and_then(<[u8]>::first_chunk::<4>) =>
                {
                    summary.spis.extend([u32::from_be_bytes(*spi)])
                }
                Some((libc::IPPROTO_UDP, ports)) => is_clear |= ports as u16 == VXLAN_PORT,
                _ => {}
            }

            summary.clear += usize::from(is_clear);
            rest = after;
        }
        summary
    }
}

/// Returns the IP protocol of a frame and the first four bytes behind the IP header, read as
/// big-endian: the SPI of ESP, or both ports of UDP. `None` for frames without IP, and for IPv4
/// fragments other than the first.
fn transport(frame: &[u8]) -> Option<(i32, u32)> {
    let (protocol, header) = match *frame.get(12..24)? {
        [0x08, 0, .., flags, 0, _, protocol] if flags & 0x1f == 0 => (protocol, 34),
        [0x86, 0xdd, .., protocol, _, _, _] => (protocol, 54),
        _ => return None,
    };
    Some((
        protocol.into(),
        u32::from_be_bytes(*frame.get(header..)?.first_chunk()?),
    ))
}
