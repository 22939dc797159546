//! Named networks.

mod oracle;
mod reverse_proxy;
