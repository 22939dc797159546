//! Encoding of netlink requests to nftables (`linux/netfilter/nfnetlink.h`). Numbers in attributes are big-endian.

use crate::raw_netlink;

/// Returns a netlink request for nftables. `resource`: the `res_id` of `struct nfgenmsg`, in host byte order.
pub(crate) fn message(kind: u16, flags: u16, family: u8, resource: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = [&[family, 0][..], &resource.to_be_bytes(), &attributes.concat()].concat();
    raw_netlink::request(kind, flags, 0, &body)
}

/// Returns a netlink attribute with raw bytes.
pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    raw_netlink::push_attribute(&mut out, kind, value);
    out
}

/// Returns a netlink attribute with a big-endian number.
pub(crate) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// Returns a netlink attribute with a string.
pub(crate) fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

/// Returns a netlink attribute that contains other attributes.
pub(crate) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &parts.concat())
}
