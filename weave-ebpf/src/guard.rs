//! Egress filter on underlay interfaces that carry ESP: drops unencrypted VXLAN packets to
//! neighbours whose connection is encrypted. Such packets get this far only if other programs have
//! deleted both the IPsec policies and the firewall rules.

use core::mem::offset_of;

use aya_ebpf::programs::TcContext;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::udp::UdpHdr;

use crate::maps::{config, count, sender};
use crate::outer::{Outer, OuterIp};
use crate::packet::{DROP, ETH_P_IP, ETH_P_IPV6, NEXT, protocol};
use crate::relay::is_vxlan_port;
use crate::underlay::is_valid;

#[inline(always)]
pub fn egress(ctx: &TcContext) -> i32 {
    let leaks = match protocol(ctx) {
        ETH_P_IP => leaks::<Ipv4Hdr>(ctx),
        ETH_P_IPV6 => leaks::<Ipv6Hdr>(ctx),
        _ => false,
    };
    if !leaks {
        return NEXT;
    }

    count!(ctx, drop_unencrypted);
    DROP
}

#[inline(always)]
fn leaks<I: OuterIp>(ctx: &TcContext) -> bool {
    let port = ctx.load::<u16>(offset_of!(Outer<I>, udp) + offset_of!(UdpHdr, dst));
    let (Some(config), Ok(port)) = (config(), port) else {
        return false;
    };

    is_vxlan_port(config, u16::from_be(port))
        && ctx.load::<Outer<I>>(0).is_ok_and(|outer| {
            outer.ip.is_udp()
                && is_valid(&outer.vxlan)
                && sender(&outer.ip.dst()).is_some_and(|to| to.mark != 0)
        })
}
