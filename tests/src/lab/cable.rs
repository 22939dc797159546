//! Link through a process, as that of a VPN: two TUN or TAP devices, between which a thread copies
//! packets.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::thread::JoinHandle;

use anyhow::{Context, Result};

use super::netns;

/// Two connected devices, which exist until this value is dropped.
#[derive(Debug)]
pub(super) struct Cable {
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Cable {
    /// Creates the devices. Each end is a network namespace and the name of the device in it.
    pub(super) fn new(ends: [(&str, &str); 2], ethernet: bool) -> Result<Self> {
        let [first, second] =
            ends.map(|(netns, name)| netns::inside(netns, || create(name, ethernet)));
        let (first, second) = (first?, second?);

        let (stop, stopped) = UnixStream::pair()?;
        let thread = Some(std::thread::spawn(move || copy(&first, &second, &stopped)));
        Ok(Self { stop, thread })
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        let _has_ended = self.stop.shutdown(std::net::Shutdown::Both);
        let _devices_are_gone = self.thread.take().map(JoinHandle::join);
    }
}

fn create(name: &str, ethernet: bool) -> Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK);
    let file = options
        .open("/dev/net/tun")
        .context("cannot open /dev/net/tun")?;

    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let name = name.bytes().take(libc::IFNAMSIZ - 1);
    for (to, from) in request.ifr_name.iter_mut().zip(name) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    let kind = if ethernet {
        libc::IFF_TAP
    } else {
        libc::IFF_TUN
    };
    request.ifr_ifru.ifru_flags = (kind | libc::IFF_NO_PI).try_into()?;

    // SAFETY: the request is a live ifreq with a NUL-terminated name.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(io::Error::last_os_error()).context("cannot create a TUN or TAP device"),
    }
}

/// Copies packets in both directions until `stop` is closed.
fn copy(first: &File, second: &File, stop: &UnixStream) {
    let mut buffer = vec![0; 1 << 16];
    let mut waiting =
        [first.as_raw_fd(), second.as_raw_fd(), stop.as_raw_fd()].map(|fd| libc::pollfd {
            fd,
            events: libc::POLLIN,
            revents: 0,
        });

    while waiting[2].revents == 0 {
        // SAFETY: passes three valid pollfds.
        unsafe { libc::poll(waiting.as_mut_ptr(), 3, -1) };
        for (mut from, mut to) in [(first, second), (second, first)] {
            if let Some(packet) = from
                .read(&mut buffer)
                .ok()
                .and_then(|length| buffer.get(..length))
            {
                let _lost_while_the_link_is_down = to.write(packet);
            }
        }
    }
}
