//! Backend of the Docker network plugins: addresses and names from the daemon.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryFutureExt as _;
use weave_api::backend::BackendError;
use weave_api::http::addresses::AddressCalls;
use weave_api::http::names::NameCalls;
use weave_dns::names::Filter;
use weave_docker::plugin::containers::NameBackend;
use weave_docker::plugin::ipam::AddressBackend;
use weave_ipam::operations::ANONYMOUS;
use weave_types::address::{Address, Cidr};
use weave_types::ipv6_range::Ipv6Range;

use super::handle::Handle;
use super::policy::Description;

impl AddressBackend for Handle {
    fn default_subnet(&self) -> Option<Cidr> {
        AddressCalls::default_subnet(self)
    }

    fn ipv6_range(&self) -> Option<Ipv6Range> {
        self.ipv6
    }

    async fn admit(&self, port: &str) -> Result<(), String> {
        self.admit_port(port, Description::Unknown)
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    }

    async fn claim(&self, cidr: Cidr) -> Result<(), String> {
        let claimed = AddressCalls::claim(self, ANONYMOUS.to_owned(), cidr, false, false);
        let claimed = claimed.map_err(|e| http_error_text("Unable to claim: ", &e));
        self.within_patience_of_docker(claimed).await
    }

    async fn allocate(&self, range: Cidr) -> Result<Cidr, String> {
        let allocated = AddressCalls::allocate(self, ANONYMOUS.to_owned(), Some(range), false);
        self.within_patience_of_docker(allocated.map_err(|e| http_error_text("", &e)))
            .await
    }

    async fn release(&self, addr: Address) -> Result<(), String> {
        // An address allocated for `ANONYMOUS` is recorded with its own text as the owner.
        let freed = self.free_all(Ipv4Addr::from(addr).to_string()).await;
        freed.map_err(|e| http_error_text("", &e))
    }
}

impl NameBackend for Handle {
    fn domain(&self) -> Option<String> {
        NameCalls::dns(self).map(|dns| dns.domain)
    }

    async fn add_name(&self, container: &str, addr: IpAddr, name: &str) -> Result<(), String> {
        let added = NameCalls::add_name(self, container.to_owned(), addr, name.to_owned(), false).await;
        added.map_err(|e| e.to_string())
    }

    async fn remove_names(&self, container: &str) -> Result<(), String> {
        let filter = Filter {
            container: Some(container.to_owned()),
            ..Filter::default()
        };
        NameCalls::remove_names(self, filter)
            .await
            .map_err(|e| e.to_string())
    }
}

/// Formats an error like Weave Net's plugin, which calls its daemon over HTTP.
fn http_error_text(prefix: &str, error: &BackendError) -> String {
    match error {
        BackendError::BadRequest(text) => format!("400 Bad Request: {prefix}{text}\n"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_worded_like_http_responses() {
        let refused = BackendError::BadRequest("taken".to_owned());
        assert_eq!(
            http_error_text("Unable to claim: ", &refused),
            "400 Bad Request: Unable to claim: taken\n"
        );
        assert_eq!(
            http_error_text("Unable to claim: ", &BackendError::Cancelled),
            "cancelled"
        );
    }
}
