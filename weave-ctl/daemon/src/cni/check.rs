//! The CNI command CHECK: compares a container with the result of its ADD (control.md 5.5).

use std::path::Path;

use weave_api::http::addresses::AddressCalls as _;
use weave_cni::attachment::Attachment;
use weave_cni::error::{CniError, Code};
use weave_cni::outcome::Expected;
use weave_cni::request::Request;
use weave_cni::version::Version;
use weave_net::{parse_mac, pod, routes};
use weave_types::address::IpNetwork;

use super::{failed, other_error};
use crate::handle::Handle;

impl Handle {
    /// Checks that a container still has its interface, addresses and routes.
    pub(super) async fn check(&self, request: &Request, root: &Path) -> Result<(), CniError> {
        if request.version < Version::V0_4_0 {
            let text = format!("unknown CNI_COMMAND in version {}: CHECK", request.version);
            return Err(CniError::new(Code::Environment, text));
        }
        let Attachment {
            container, ifname, ..
        } = &request.attachment;
        let Some(result) = &request.config.prev_result else {
            return Err(CniError::new(Code::Config, "CHECK needs prevResult"));
        };
        let expected = Expected::from_result(result, ifname);
        let owned = self.lookup(request.attachment.to_string(), None).await;
        let owned = owned.map_err(|error| failed("unable to look up IP addresses", &error))?;
        let released = expected.addresses.iter().filter(|network| network.is_ipv4());
        let released = released
            .copied()
            .find(|network| !owned.iter().any(|cidr| IpNetwork::from(*cidr) == *network));
        if let Some(released) = released {
            return Err(other_error(format!(
                "{released} does not belong to container {container} any more"
            )));
        }
        if request.only_address {
            return Ok(());
        }
        let found = pod::find(&self.cni.nl, &pod::host_end(&request.attachment.port_id())).await;
        let Some(found) = found
            .map_err(other_error)?
            .filter(|found| found.ifname == *ifname)
        else {
            return Err(other_error(format!(
                "container {container} has lost its interface {ifname}"
            )));
        };
        if expected
            .mac
            .as_ref()
            .is_some_and(|mac| parse_mac(mac) != Some(found.mac))
        {
            return Err(other_error(format!(
                "{ifname} of container {container} has another MAC address"
            )));
        }
        let present = found.addresses();
        let lost = expected
            .addresses
            .iter()
            .find(|address| !present.contains(address));
        if let Some(lost) = lost {
            return Err(other_error(format!(
                "{ifname} of container {container} has lost its address {lost}"
            )));
        }
        let ns = self.open_namespace(root, &request.netns)?;
        match routes::first_missing(&ns, &expected.routes)
            .await
            .map_err(other_error)?
        {
            Some(lost) => Err(other_error(format!(
                "container {container} has lost its route to {lost}"
            ))),
            None => Ok(()),
        }
    }
}
