//! IPsec in the kernel (XFRM): the ESP states and policies that protect VXLAN (wire.md 8.9). weave
//! tags its own with a fixed request ID so that it can find them again, and never changes the
//! states and policies of other programs.
//!
//! `Xfrm` is the netlink connection through which states and policies are added, listed and
//! deleted. It also reads the policies of other programs, so that the caller can tell whether they
//! cover traffic to a peer.

pub mod device;
mod entries;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use libc::NETLINK_XFRM;
use netlink_packet_core_xfrm::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_xfrm::{
    Address, AlgAead, EncapTmpl, Id, ReplayEsn, Selector, UDP_ENCAP_ESPINUDP, UserOffloadDev,
    UserPolicyId, UserPolicyInfo, UserSaId, UserSaInfo, UserTemplate, XFRM_MSG_GETPOLICY,
    XFRM_MSG_GETSA, XFRM_POLICY_ALLOW, XFRM_POLICY_IN, XFRM_POLICY_OUT, XFRM_STATE_ESN, XfrmAttrs,
    XfrmMessage, policy, state,
};
use netlink_sys::Socket;
use weave_common::DECRYPTED_MARK;
use weave_netlink::link::ignore_errno;
use weave_netlink::{NetError, Netns, raw_netlink};
use weave_os::file::IfFound as _;
use weave_types::address::IpNetwork;

pub use entries::{Direction, EspPolicy, EspState, PolicyScope};

/// Request ID of weave's states and policies: "weav" in ASCII.
const REQUEST_ID: u32 = 0x7765_6176;
/// The kernel's name for AES-GCM in ESP (RFC 4106).
const ALGORITHM: &[u8] = b"rfc4106(gcm(aes))";
/// Size of the anti-replay window, in packets. It is the kernel's maximum, and the sender does not
/// need to know it.
const REPLAY_WINDOW: u32 = 4096;
const ESP: u8 = libc::IPPROTO_ESP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// Returns the kernel's counters of packets that IPsec has dropped, by names such as
/// `XfrmInStateSeqError`. They include those of other programs. A kernel may have none.
///
/// # Errors
/// If they cannot be read.
pub fn error_counters() -> io::Result<Vec<(String, u64)>> {
    let table = std::fs::read_to_string("/proc/thread-self/net/xfrm_stat").if_found()?;

    Ok(table
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(|line| line.split_once(char::is_whitespace))
        .filter_map(|(name, count)| Some((name.to_owned(), count.trim().parse().ok()?)))
        .collect())
}

/// Policy of another program that encrypts or blocks packets from or to this host.
#[derive(Clone, Debug)]
pub(crate) struct ForeignPolicy(UserPolicyInfo);

impl ForeignPolicy {
    /// Returns whether the policy may apply to VXLAN between `local` and a neighbour. Marks are
    /// ignored.
    pub(crate) fn covers(&self, local: IpAddr, remote: SocketAddr) -> bool {
        let selector = &self.0.selector;
        let family = selector.family;
        let (from, to) = match self.0.direction {
            XFRM_POLICY_IN => (remote.ip(), local),
            _ => (local, remote.ip()),
        };

        prefix_contains(family, selector.saddr, selector.prefixlen_s, from)
            && prefix_contains(family, selector.daddr, selector.prefixlen_d, to)
            && matches!(selector.proto, 0 | UDP)
            && (selector.dport ^ remote.port()) & selector.dport_mask == 0
    }
}

/// Returns whether `wanted` is within the network that a selector gives as `address` and `prefix`.
fn prefix_contains(family: u16, address: Address, prefix: u8, wanted: IpAddr) -> bool {
    IpNetwork::new(ip(family, address), prefix).is_ok_and(|network| network.contains(wanted))
}

/// Returns the first template of the policy in a netlink message, or `Some(None)` if the policy has
/// no template. Returns `None` if the message cannot be parsed or doesn't describe a policy.
fn template_in(message: &[u8]) -> Option<Option<UserTemplate>> {
    match NetlinkMessage::deserialize(message).ok()?.payload {
        NetlinkPayload::InnerMessage(
            XfrmMessage::AddPolicy(policy) | XfrmMessage::UpdatePolicy(policy),
        ) => Some(template(&policy).copied()),
        _ => None,
    }
}

/// Returns whether a policy belongs to another program, and encrypts or blocks this host's own
/// packets. `message` is the complete netlink message that describes the policy.
fn is_foreign_restriction(info: &UserPolicyInfo, message: &[u8]) -> bool {
    matches!(info.direction, XFRM_POLICY_IN | XFRM_POLICY_OUT)
        && match template_in(message) {
            Some(Some(template)) => template.reqid != REQUEST_ID,
            Some(None) => info.action != XFRM_POLICY_ALLOW,
            None => true,
        }
}

/// Returns whether a notification is about a policy that weave has set.
pub(crate) fn is_own_change(message: &[u8]) -> bool {
    template_in(message)
        .flatten()
        .is_some_and(|template| template.reqid == REQUEST_ID)
}

/// Netlink connection to IPsec in one network namespace. The kernel answers each request at once.
pub struct Xfrm(Socket);

impl Xfrm {
    /// Connects to the namespace `ns`.
    ///
    /// # Errors
    /// If the kernel has no IPsec.
    pub async fn open(ns: &Netns) -> Result<Self, NetError> {
        ns.try_run("configure IPsec", || Socket::new(NETLINK_XFRM).map(Self))
            .await
    }

    /// Checks that the kernel supports ESP with AES-GCM, by adding and deleting a dummy state that
    /// no policy selects.
    ///
    /// # Errors
    /// Fails if the kernel rejects the state. [`is_unsupported`] tells whether support is missing.
    pub fn check_support(&self) -> Result<(), NetError> {
        let state = EspState {
            direction: Direction::Out,
            local: Ipv4Addr::LOCALHOST.into(),
            remote: (Ipv4Addr::LOCALHOST, 1).into(),
            slot: 0,
            short_id: None,
            // Use NAT-T ports, so that `add_state` doesn't request offloads for this dummy state.
            ports: Some([1; 2]),
            spi: REQUEST_ID,
        };

        ignore_errno(self.add_state(state, &[0; 36]), libc::EEXIST)?;
        self.delete_state(state)
    }

    /// Adds an ESP state. `key` consists of 32 bytes for AES-256, followed by 4 bytes of salt.
    /// Decrypted packets that enter the host's stack are marked with [`DECRYPTED_MARK`].
    ///
    /// # Errors
    /// `EEXIST` if the SPI is in use; see also [`is_unsupported`].
    pub fn add_state(&self, state: EspState, key: &[u8; 36]) -> Result<(), NetError> {
        let mut alg_name = [0; 64];
        alg_name[..ALGORITHM.len()].copy_from_slice(ALGORITHM);

        let words = REPLAY_WINDOW / u32::BITS;
        let mut nlas = vec![
            XfrmAttrs::EncryptionAlgAead(AlgAead {
                alg_name,
                alg_key_len: key.len() as u32 * u8::BITS,
                alg_icv_len: 128,
                alg_key: key.to_vec(),
            }),
            XfrmAttrs::ReplayStateEsn(ReplayEsn {
                bmp_len: words,
                replay_window: REPLAY_WINDOW,
                bmp: vec![0; words as usize],
                ..ReplayEsn::default()
            }),
        ];

        if let Some(ports) = state.ports {
            let [encap_sport, encap_dport] = state.direction.orient(ports);
            nlas.push(XfrmAttrs::EncapsulationTemplate(EncapTmpl {
                encap_type: UDP_ENCAP_ESPINUDP,
                encap_sport,
                encap_dport,
                encap_oa: Address::default(),
            }));
        }

        if state.short_id.is_some() {
            nlas.push(XfrmAttrs::IfId(device::INTERFACE_ID));
        } else if state.direction == Direction::In {
            nlas.extend([
                XfrmAttrs::MarkVal(DECRYPTED_MARK),
                XfrmAttrs::MarkMask(DECRYPTED_MARK),
            ]);
        }

        // Once per address family, request offloading to the loopback device. That device offloads
        // nothing, but the request makes the kernel load `esp4_offload` or `esp6_offload` if it
        // may. The module enables GSO and GRO for all new states, including those of other
        // programs, so leave the choice to the administrator if another program uses IPsec.
        static HAS_ASKED: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];
        if state.ports.is_none()
            && !HAS_ASKED[usize::from(state.local.is_ipv6())].swap(true, Ordering::Relaxed)
            && self
                .foreign_policies()
                .is_ok_and(|policies| policies.is_empty())
        {
            let loopback = XfrmAttrs::OffloadDevice(UserOffloadDev {
                ifindex: 1,
                flags: 0,
            });
            match self.send_state(state, [nlas.clone(), vec![loopback]].concat()) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::debug!(%error, "ESP has no offloads"),
            }
        }

        self.send_state(state, nlas)
    }

    /// Asks the kernel to add a state with these attributes.
    fn send_state(&self, state: EspState, nlas: Vec<XfrmAttrs>) -> Result<(), NetError> {
        let user_sa_info = state.info();
        let message = state::ModifyMessage { user_sa_info, nlas };
        self.change("add an ESP state", XfrmMessage::AddSa(message))
    }

    /// Deletes a state.
    ///
    /// # Errors
    /// If the kernel refuses the deletion.
    pub fn delete_state(&self, state: EspState) -> Result<(), NetError> {
        self.delete_listed_state(&state.info())
    }

    fn delete_listed_state(&self, info: &UserSaInfo) -> Result<(), NetError> {
        let Id { daddr, spi, proto } = info.id;
        let user_sa_id = UserSaId {
            daddr,
            spi,
            family: info.family,
            proto,
        };
        let message = state::DelGetMessage {
            user_sa_id,
            nlas: Vec::new(),
        };
        self.change("delete an ESP state", XfrmMessage::DeleteSa(message))
    }

    /// Adds a policy, or replaces it atomically. `spi` selects the state; 0 allows any of weave's
    /// states.
    ///
    /// # Errors
    /// If the kernel rejects the policy.
    pub fn set_policy(&self, policy: EspPolicy, spi: u32) -> Result<(), NetError> {
        let template = UserTemplate {
            id: Id {
                daddr: Address::default(),
                spi,
                proto: ESP,
            },
            family: family(policy.remote.ip()),
            reqid: REQUEST_ID,
            ..UserTemplate::default()
        };
        let nlas = vec![XfrmAttrs::Template(vec![template])];
        let message = policy::ModifyMessage {
            user_policy_info: policy.info(),
            nlas,
        };

        self.change("set an IPsec policy", XfrmMessage::UpdatePolicy(message))
    }

    /// Deletes a policy.
    ///
    /// # Errors
    /// If the kernel refuses the deletion.
    pub fn delete_policy(&self, policy: EspPolicy) -> Result<(), NetError> {
        self.delete_listed_policy(&policy.info(), Vec::new())
    }

    fn delete_listed_policy(
        &self,
        info: &UserPolicyInfo,
        nlas: Vec<XfrmAttrs>,
    ) -> Result<(), NetError> {
        let user_policy_id = UserPolicyId {
            selector: info.selector,
            index: 0,
            direction: info.direction,
        };
        let message = policy::DelGetMessage {
            user_policy_id,
            nlas,
        };
        self.change("delete an IPsec policy", XfrmMessage::DeletePolicy(message))
    }

    /// Returns weave's states, each with the number of packets that it has processed.
    ///
    /// # Errors
    /// If the kernel does not list the IPsec states.
    pub fn states(&self) -> Result<Vec<(EspState, u64)>, NetError> {
        // Require the ESN flag to skip placeholders (`XFRM_STATE_ACQ`). While an IKE daemon is
        // listening, the kernel creates one for a missing state, with the same request ID and SPI.
        // A placeholder has neither key nor flags, and expires by itself.
        let ours = self.all_states()?.filter(|message| {
            let info = &message.user_sa_info;
            info.reqid == REQUEST_ID && info.flags & XFRM_STATE_ESN != 0
        });

        Ok(ours
            .map(|message| {
                let ports = message.nlas.iter().find_map(|attribute| match attribute {
                    XfrmAttrs::EncapsulationTemplate(udp) => {
                        Some([udp.encap_sport, udp.encap_dport])
                    }
                    _ => None,
                });
                let info = &message.user_sa_info;
                (EspState::from_info(info, ports), info.lifetime_cur.packets)
            })
            .collect())
    }

    /// Returns weave's policies, each with the SPI that it selects.
    ///
    /// # Errors
    /// If the kernel does not list the IPsec policies.
    pub fn policies(&self) -> Result<Vec<(EspPolicy, u32)>, NetError> {
        Ok(self
            .all_policies()?
            .filter_map(|message| {
                let template =
                    template(&message).filter(|template| template.reqid == REQUEST_ID)?;
                Some((
                    EspPolicy::from_info(&message.user_policy_info),
                    template.id.spi,
                ))
            })
            .collect())
    }

    /// Returns the policies of other programs that encrypt or block this host's own packets.
    /// Policies that merely exempt packets from IPsec are left out.
    pub(crate) fn foreign_policies(&self) -> Result<Vec<ForeignPolicy>, NetError> {
        let request = raw_netlink::request(XFRM_MSG_GETPOLICY, NLM_F_DUMP, 0, &[]);
        let mut found = Vec::new();

        raw_netlink::exchange(&self.0, &request, |reply| {
            // Parse only the fixed header here, so that a policy with unknown attributes is not
            // missed.
            let info = UserPolicyInfo::parse(reply.body).ok();
            found.extend(
                info.filter(|info| is_foreign_restriction(info, reply.whole))
                    .map(ForeignPolicy),
            );
        })
        .map_err(|e| NetError::kernel("read the IPsec policies", e))?;

        Ok(found)
    }

    /// Deletes all of weave's states and policies. The caller must first stop sending VXLAN packets
    /// to the affected peers, or those packets would leave unencrypted.
    ///
    /// # Errors
    /// If states or policies cannot be listed or deleted. Stops at the first failure.
    pub fn clear(&self) -> Result<(), NetError> {
        for (state, _) in self.states()? {
            self.delete_state(state)?;
        }

        self.policies()?
            .into_iter()
            .try_for_each(|(policy, _)| self.delete_policy(policy))
    }

    /// Deletes the policies that Weave Net 2 has left behind, and its states for the same pairs of
    /// addresses (wire.md 8.9).
    ///
    /// # Errors
    /// Fails if states or policies cannot be listed or deleted. Stops at the first failure.
    pub fn clear_weave_net(&self) -> Result<(), NetError> {
        let mut pairs = Vec::new();
        for message in self.all_policies()? {
            let info = &message.user_policy_info;
            let by_spi = template(&message)
                .is_some_and(|template| template.reqid == 0 && template.id.spi != 0);
            let mark: Vec<XfrmAttrs> = message.nlas.into_iter().filter(is_decrypted_mark).collect();
            if by_spi && info.selector.proto == UDP && !mark.is_empty() {
                let Selector { saddr, daddr, .. } = info.selector;
                pairs.extend([(saddr, daddr), (daddr, saddr)]);
                self.delete_listed_policy(info, mark)?;
            }
        }

        self.all_states()?
            .map(|message| message.user_sa_info)
            .filter(|info| info.reqid == 0 && info.flags & XFRM_STATE_ESN != 0)
            .filter(|info| pairs.contains(&(info.saddr, info.id.daddr)))
            .try_for_each(|info| self.delete_listed_state(&info))
    }

    fn all_states(&self) -> Result<impl Iterator<Item = state::ModifyMessage>, NetError> {
        Ok(self
            .dump(XFRM_MSG_GETSA)?
            .into_iter()
            .filter_map(|message| match message {
                XfrmMessage::AddSa(state) => Some(state),
                _ => None,
            }))
    }

    fn all_policies(&self) -> Result<impl Iterator<Item = policy::ModifyMessage>, NetError> {
        Ok(self
            .dump(XFRM_MSG_GETPOLICY)?
            .into_iter()
            .filter_map(|message| match message {
                XfrmMessage::AddPolicy(policy) => Some(policy),
                _ => None,
            }))
    }

    fn dump(&self, kind: u16) -> Result<Vec<XfrmMessage>, NetError> {
        self.request(XfrmMessage::Other((kind, Vec::new())), NLM_F_DUMP)
            .map_err(|e| NetError::kernel("read the IPsec configuration", e))
    }

    fn change(&self, action: &str, message: XfrmMessage) -> Result<(), NetError> {
        self.request(message, NLM_F_ACK)
            .map(drop)
            .map_err(|e| NetError::kernel(action, e))
    }

    fn request(&self, message: XfrmMessage, flags: u16) -> io::Result<Vec<XfrmMessage>> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        request.finalize();

        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);

        let mut answers = Vec::new();
        raw_netlink::exchange(&self.0, &bytes, |reply| {
            // Skip replies that cannot be parsed: other programs' entries may have unknown
            // attributes.
            if let Ok(NetlinkPayload::InnerMessage(answer)) =
                NetlinkMessage::deserialize(reply.whole).map(|reply| reply.payload)
            {
                answers.push(answer);
            }
        })?;

        Ok(answers)
    }
}

/// Returns whether an error means that the kernel doesn't support IPsec, ESP or AES-GCM.
#[must_use]
pub fn is_unsupported(error: &NetError) -> bool {
    matches!(
        error.errno(),
        Some(libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT | libc::ENOSYS | libc::ENOENT)
    )
}

fn is_decrypted_mark(attribute: &XfrmAttrs) -> bool {
    matches!(attribute, XfrmAttrs::Mark(mark) if [mark.value, mark.mask] == [DECRYPTED_MARK; 2])
}

fn family(ip: IpAddr) -> u16 {
    (if ip.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    }) as u16
}

fn ip(family: u16, address: Address) -> IpAddr {
    match i32::from(family) {
        libc::AF_INET => address.to_ipv4().into(),
        _ => address.to_ipv6().into(),
    }
}

fn template(policy: &policy::ModifyMessage) -> Option<&UserTemplate> {
    policy.nlas.iter().find_map(|attribute| match attribute {
        XfrmAttrs::Template(templates) => templates.first(),
        _ => None,
    })
}
