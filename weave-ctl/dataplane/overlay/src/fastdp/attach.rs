//! Attachment of the tc programs to network interfaces: TCX links if the kernel supports them
//! (since Linux 6.6, commit e420bed02507), else clsact filters. Both outlive the daemon, and are
//! replaced atomically.
//!
//! `Hook` lists the positions at which a program can run, each with its program, direction and
//! priority. TCX links are pinned in the BPF directory, where the next daemon finds them.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use weave_netlink::TcDirection;
use weave_os::file::IfFound as _;

use aya::programs::links::{FdLink, Link as _, LinkError, PinnedLink};
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttach, TcHandle};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType, TcError};

use super::loader::links_dir;
use super::netkit;

/// Method by which tc programs are attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachMode {
    /// Pinned TCX links.
    Tcx,
    /// Filters of the clsact qdisc.
    Clsact,
}

impl AttachMode {
    /// Returns the mode to try first. Tests set `WEAVE_ATTACH=clsact` to run the method of old
    /// kernels on a new one.
    #[must_use]
    pub(crate) fn preferred() -> Self {
        #[cfg(feature = "testing")]
        if std::env::var("WEAVE_ATTACH").is_ok_and(|mode| mode == "clsact") {
            return Self::Clsact;
        }
        Self::Tcx
    }
}

impl std::fmt::Display for AttachMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Tcx => "tcx",
            Self::Clsact => "clsact",
        })
    }
}

/// Position at which a program is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Host end of a container's interface.
    Port,
    /// Container's end of a netkit pair, in addition to [`Hook::Port`].
    Netkit,
    /// Port of a container: frames from the bridge. Always a clsact filter, which is quick to
    /// attach.
    ToPort,
    /// Secondary port of a container, for counting: frames into the container. Always a clsact
    /// filter.
    CountIn,
    /// Secondary port of a container, for counting: frames out of the container.
    CountOut,
    /// Docker's bridge for a named network: frames to the host's stack. This hook, `FromGateway`
    /// and `ToGateway` always use clsact filters.
    Gate,
    /// Docker's bridge for a named network: frames from the host's stack.
    FromGateway,
    /// Link between the weave bridge and Docker's bridge: frames from the weave bridge.
    ToGateway,
    /// Underlay interface.
    Underlay,
    /// Underlay interface that carries ESP: packets that leave.
    Guard,
    /// xfrm device: decrypted packets.
    Esp,
    /// VXLAN device: received frames.
    VxlanIn,
    /// VXLAN device: frames sent by the bridge.
    VxlanOut,
    /// TAP of sleeve: frames written by userspace.
    SleeveIn,
    /// TAP of sleeve: frames read by userspace.
    SleeveOut,
    /// Port of a container, for network policy: frames into the container.
    PodIn,
    /// Port of a container, for network policy: frames out of the container.
    PodOut,
    /// Bridge of a Kubernetes node, for network policy: frames to the host's stack.
    ToHost,
    /// Any other interface of a Kubernetes node, for network policy: frames that leave.
    Exit,
}

impl Hook {
    /// Hooks of the fast path whose programs are loaded at the start.
    pub(crate) const ALL: [Self; 8] = [
        Self::Port,
        Self::ToPort,
        Self::Underlay,
        Self::Guard,
        Self::VxlanIn,
        Self::VxlanOut,
        Self::SleeveIn,
        Self::SleeveOut,
    ];

    /// Returns the name of the program in the BPF object.
    #[must_use]
    pub fn program(self) -> &'static str {
        match self {
            Self::Port => "weave_port",
            Self::Netkit => "weave_netkit",
            Self::ToPort => "weave_to_port",
            Self::CountIn => "weave_count_in",
            Self::CountOut => "weave_count_out",
            Self::Gate => "weave_gate",
            Self::FromGateway => "weave_from_gw",
            Self::ToGateway => "weave_to_gw",
            Self::Underlay => "weave_underlay",
            Self::Guard => "weave_guard",
            Self::Esp => "weave_esp",
            Self::VxlanIn => "weave_vxlan_in",
            Self::VxlanOut => "weave_vxlan_out",
            Self::SleeveIn => "weave_sleeve_in",
            Self::SleeveOut => "weave_sleeve_out",
            Self::PodIn => "weave_pod_in",
            Self::PodOut => "weave_pod_out",
            Self::ToHost => "weave_to_host",
            Self::Exit => "weave_exit",
        }
    }

    /// Returns whether the program handles frames that leave by the interface, or frames that
    /// arrive.
    #[must_use]
    pub fn direction(self) -> TcDirection {
        match self {
            Self::ToPort
            | Self::CountIn
            | Self::FromGateway
            | Self::ToGateway
            | Self::Guard
            | Self::VxlanOut
            | Self::SleeveOut
            | Self::PodIn
            | Self::Exit => TcDirection::Egress,
            _ => TcDirection::Ingress,
        }
    }

    /// Returns the priority of the clsact filter. The network policy filters run after the fast
    /// path's filter. They never see the frames that it redirects, so it applies policy to those
    /// itself.
    #[must_use]
    pub fn priority(self) -> u16 {
        PRIORITY
            + u16::from(matches!(
                self,
                Self::PodIn | Self::PodOut | Self::ToHost | Self::Exit
            ))
    }

    fn attach_type(self) -> TcAttachType {
        if self.direction() == TcDirection::Egress {
            TcAttachType::Egress
        } else {
            TcAttachType::Ingress
        }
    }
}

/// Error while attaching a program.
#[derive(Debug, thiserror::Error)]
#[error("cannot attach {program} to {interface}: {error:#}")]
pub struct AttachError {
    program: &'static str,
    interface: String,
    error: anyhow::Error,
}

impl AttachError {
    fn new(hook: Hook, interface: &str, error: anyhow::Error) -> Self {
        Self {
            program: hook.program(),
            interface: interface.to_owned(),
            error,
        }
    }
}

/// Priority of the clsact filters. Constant, so that a later daemon finds and replaces them.
pub const PRIORITY: u16 = 0x7765;
const HANDLE: TcHandle = TcHandle::new(0, 1);

/// Returns the path of a pinned link.
#[must_use]
pub(crate) fn link_pin(bpf_dir: &Path, hook: Hook, ifindex: u32) -> PathBuf {
    let name = hook
        .program()
        .trim_start_matches("weave_")
        .replace('_', "-");
    links_dir(bpf_dir).join(format!("{name}-{ifindex}"))
}

/// Attaches a program to an interface, or replaces the program of an earlier daemon. Tries `mode`
/// first, and returns the mode that worked.
pub(crate) fn attach(
    program: &mut SchedClassifier,
    bpf_dir: &Path,
    hook: Hook,
    interface: &str,
    ifindex: u32,
    mode: AttachMode,
) -> Result<AttachMode, AttachError> {
    let failed = |error| AttachError::new(hook, interface, error);

    if hook == Hook::Netkit {
        let pin = link_pin(bpf_dir, hook, ifindex);
        return attach_netkit(program, &pin, ifindex)
            .map(|()| mode)
            .map_err(failed);
    }

    if mode == AttachMode::Tcx {
        match attach_tcx(program, &link_pin(bpf_dir, hook, ifindex), hook, ifindex) {
            Ok(()) => return Ok(AttachMode::Tcx),
            Err(error) if is_unsupported(&error) => {
                tracing::info!("this kernel has no TCX (needs Linux 6.6): attaching to clsact");
            }
            Err(error) => return Err(failed(error)),
        }
    }

    attach_clsact(program, hook, interface).map_err(failed)?;
    Ok(AttachMode::Clsact)
}

/// Attaches a program to a new interface with a clsact filter. This is quicker than a TCX link,
/// which takes the kernel about 20 ms and blocks changes to all other interfaces. [`attach`] and
/// [`remove_filter_of`] can replace the filter with a link later.
pub(crate) fn attach_filter(
    program: &mut SchedClassifier,
    hook: Hook,
    interface: &str,
) -> Result<(), AttachError> {
    attach_clsact(program, hook, interface)
        .map_err(|error| AttachError::new(hook, interface, error))
}

/// Returns whether an error means that the kernel has no TCX. Before Linux 6.6, BPF_LINK_CREATE
/// returns EINVAL for the unknown attach type.
fn is_unsupported(error: &anyhow::Error) -> bool {
    super::loader::is_caused_by(error.as_ref(), libc::EINVAL)
}

fn attach_netkit(program: &SchedClassifier, pin: &Path, ifindex: u32) -> anyhow::Result<()> {
    Ok(netkit::attach(program.fd()?.as_fd(), pin, ifindex)?)
}

fn attach_tcx(
    program: &mut SchedClassifier,
    pin: &Path,
    hook: Hook,
    ifindex: u32,
) -> anyhow::Result<()> {
    match PinnedLink::from_pin(pin) {
        Ok(pinned) => {
            let link = SchedClassifierLink::try_from(FdLink::from(pinned))?;
            match program.attach_to_link(link) {
                Ok(id) => {
                    // The pin keeps the link alive, so this descriptor can be closed.
                    drop(program.take_link(id)?);
                    return Ok(());
                }
                // The link belongs to a deleted interface whose index has been reused, so create a
                // new one.
                Err(error) => {
                    tracing::debug!(%error, pin = %pin.display(), "replacing an unusable BPF link");
                    fs::remove_file(pin)?;
                }
            }
        }
        Err(LinkError::SyscallError(error)) if error.io_error.kind() == io::ErrorKind::NotFound => {
        }
        Err(error) => return Err(error.into()),
    }

    // On containers' interfaces and on devices of weave, the program must run before others. On the
    // underlay the program runs last, behind firewalls and load balancers.
    let order = if hook == Hook::Underlay {
        LinkOrder::last()
    } else {
        LinkOrder::first()
    };

    let id = program.attach(
        ifindex,
        TcAttach::Tcx {
            attach_type: hook.attach_type(),
            order,
        },
    )?;
    let link: FdLink = program.take_link(id)?.try_into()?;

    if let Some(dir) = pin.parent() {
        // Another process may have removed the directory since the start.
        fs::create_dir_all(dir)?;
    }
    link.pin(pin)?;

    Ok(())
}

fn attach_clsact(program: &mut SchedClassifier, hook: Hook, interface: &str) -> anyhow::Result<()> {
    let interface = &CString::new(interface)?;
    match tc::qdisc_add_clsact(interface) {
        Ok(()) => {}
        Err(TcError::AlreadyAttached) => {}
        Err(TcError::IoError(error)) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(TcError::NetlinkError(error)) if error.raw_os_error() == Some(libc::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }

    let parent = hook.attach_type().into();
    let options = NlOptions {
        priority: hook.priority(),
        handle: HANDLE,
        ..NlOptions::default()
    };
    let id = match program.attach(interface, TcAttach::Netlink { parent, options }) {
        Ok(id) => id,
        Err(ProgramError::TcError(TcError::NetlinkError(error)))
            if error.raw_os_error() == Some(libc::EEXIST) =>
        {
            let old =
                SchedClassifierLink::attached(interface, parent, hook.priority(), HANDLE, None)?;
            program.attach_to_link(old)?
        }
        Err(error) => return Err(error.into()),
    };

    // Dropping the link would detach the filter.
    std::mem::forget(program.take_link(id)?);
    Ok(())
}

/// Detaches the program of `hook`, if attached.
pub(crate) fn detach(bpf_dir: &Path, hook: Hook, interface: &str, ifindex: u32) {
    let pin = link_pin(bpf_dir, hook, ifindex);
    match fs::remove_file(&pin).if_found() {
        Ok(Some(())) => {}
        Ok(None) => remove_filter_of(hook, interface),
        Err(error) => tracing::warn!(%error, pin = %pin.display(), "cannot remove a BPF link"),
    }
}

/// Removes the clsact filter of `hook`, if there is one.
pub(crate) fn remove_filter_of(hook: Hook, interface: &str) {
    let Ok(name) = CString::new(interface) else {
        return;
    };

    let parent = hook.attach_type().into();
    let detached = SchedClassifierLink::attached(&name, parent, hook.priority(), HANDLE, None)
        .map_err(ProgramError::from)
        .and_then(SchedClassifierLink::detach);

    let Err(error) = detached else { return };
    let errno = match &error {
        ProgramError::IOError(error) => error.raw_os_error(),
        ProgramError::NetlinkError(error) => error.raw_os_error(),
        _ => None,
    };

    // The kernel answers EINVAL for an interface without the qdisc.
    if !matches!(errno, Some(libc::ENOENT | libc::ENODEV | libc::EINVAL)) {
        tracing::warn!(%error, interface, "cannot remove a BPF filter");
    }
}

/// Returns whether the program is attached to an interface by a link, or `None` if the kernel does
/// not support the query.
#[must_use]
pub fn is_attached(hook: Hook, interface: &str) -> Option<bool> {
    // Length to which the kernel truncates a program's name.
    const NAME_LENGTH: usize = 15;

    if hook == Hook::Netkit {
        return netkit::has_program(nix::net::if_::if_nametoindex(interface).ok()?);
    }

    let interface = CString::new(interface).ok()?;
    let (_, programs) = SchedClassifier::query_tcx(&interface, hook.attach_type()).ok()?;
    let wanted = hook.program().as_bytes();
    let wanted = wanted.get(..NAME_LENGTH).unwrap_or(wanted);
    Some(programs.iter().any(|program| program.name() == wanted))
}

/// Removes the clsact filters from a container's interface or an underlay interface, if there are
/// any. The qdisc stays, because other filters may use it.
pub fn remove_filter(interface: &str) {
    // This also removes the filters of `Hook::Port` and `Hook::ToPort`, which have the same
    // directions and priority.
    remove_filter_of(Hook::Underlay, interface);
    remove_filter_of(Hook::Guard, interface);
}

/// Removes the pinned links of interfaces that no longer exist. `alive` returns whether an
/// interface index exists.
pub(crate) fn remove_stale_pins(bpf_dir: &Path, alive: impl Fn(u32) -> bool) {
    for pin in stale_pins(bpf_dir, alive) {
        tracing::debug!(pin = %pin.display(), "removing the BPF link of a deleted interface");
        if let Err(error) = weave_os::file::remove(&pin) {
            tracing::warn!(%error, "a stale file remains");
        }
    }
}

/// Returns the pinned links of the interfaces for whose index `alive` returns false.
pub fn stale_pins(bpf_dir: &Path, alive: impl Fn(u32) -> bool) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(links_dir(bpf_dir))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(move |pin| ifindex_of_pin(pin).is_some_and(|index| !alive(index)))
}

/// Returns the interface index at the end of a pinned link's name.
fn ifindex_of_pin(pin: &Path) -> Option<u32> {
    pin.to_str()?.rsplit_once('-')?.1.parse().ok()
}
