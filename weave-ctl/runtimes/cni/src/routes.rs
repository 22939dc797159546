//! Routes of a container that is attached through CNI (control.md 5.4).

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::config::{Ipam, Route};

/// Returns whether the bridge must be the gateway, because the configuration has neither a gateway
/// nor any routes.
#[must_use]
pub fn needs_gateway(ipam: Option<&Ipam>) -> bool {
    ipam.is_none_or(|ipam| ipam.gateway.is_none() && ipam.routes.as_ref().is_none_or(Vec::is_empty))
}

/// Returns the routes for a container with this address: the configured ones of the same address
/// family, or, if the configuration has no list, a default route through `gateway`. A route without
/// `gw` leads directly to the interface.
#[must_use]
pub fn plan(ipam: Option<&Ipam>, address: IpNetwork, gateway: Option<IpAddr>) -> Vec<Route> {
    let gateway = gateway.filter(|gateway| gateway.is_ipv4() == address.is_ipv4());
    if let Some(listed) = ipam.and_then(|ipam| ipam.routes.as_ref()) {
        let mut routes = listed.clone();
        routes.retain(|route| route.dst.is_ipv4() == address.is_ipv4());
        for route in &mut routes {
            route.gw = route.gw.or(gateway);
        }
        return routes;
    }

    let Some(gateway) = gateway else {
        return Vec::new();
    };
    let direct = (!address.contains(gateway)).then(|| Route {
        dst: gateway.into(),
        gw: None,
    });
    let default = Route {
        dst: default_destination(address),
        gw: Some(gateway),
    };

    direct.into_iter().chain([default]).collect()
}

/// Returns the network of all addresses of the same family.
fn default_destination(like: IpNetwork) -> IpNetwork {
    let unspecified = match like {
        IpNetwork::V4(_) => IpAddr::from([0; 4]),
        IpNetwork::V6(_) => IpAddr::from([0; 16]),
    };
    // Prefix length 0 is valid for both families.
    IpNetwork::new(unspecified, 0).unwrap_or(like)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the routes as texts, for this `ipam` section.
    fn planned_routes(ipam: &str, gateway: &str) -> Vec<String> {
        let ipam: Option<Ipam> = serde_json::from_str(ipam).unwrap();
        let routes = plan(
            ipam.as_ref(),
            "10.32.0.5/12".parse().unwrap(),
            gateway.parse().ok(),
        );

        routes
            .into_iter()
            .map(|route| match route.gw {
                Some(gateway) => format!("{} via {gateway}", route.dst),
                None => route.dst.to_string(),
            })
            .collect()
    }

    #[test]
    fn the_default_route_needs_a_gateway_that_is_reachable() {
        assert_eq!(
            planned_routes("null", "10.32.0.1"),
            ["0.0.0.0/0 via 10.32.0.1"]
        );
        assert_eq!(
            planned_routes("{}", "10.50.0.1"),
            ["10.50.0.1/32", "0.0.0.0/0 via 10.50.0.1"]
        );
        assert!(planned_routes("{}", "").is_empty());
    }

    #[test]
    fn listed_routes_replace_the_default_one() {
        assert!(planned_routes(r#"{"routes": []}"#, "10.32.0.1").is_empty());

        let listed = r#"{"routes": [{"dst": "10.1.0.0/16"}, {"dst": "10.2.0.0/16", "gw": "10.32.0.9"}, {"dst": "fd00::/8"}]}"#;
        assert_eq!(
            planned_routes(listed, "10.32.0.1"),
            ["10.1.0.0/16 via 10.32.0.1", "10.2.0.0/16 via 10.32.0.9"]
        );
        assert_eq!(
            planned_routes(listed, ""),
            ["10.1.0.0/16", "10.2.0.0/16 via 10.32.0.9"]
        );
    }

    #[test]
    fn the_bridge_is_the_gateway_unless_configured_otherwise() {
        for (ipam, needed) in [
            ("null", true),
            ("{}", true),
            (r#"{"routes": []}"#, true),
            (r#"{"routes": [{"dst": "10.1.0.0/16"}]}"#, false),
            (r#"{"gateway": "10.32.0.1"}"#, false),
        ] {
            let ipam: Option<Ipam> = serde_json::from_str(ipam).unwrap();
            assert_eq!(needs_gateway(ipam.as_ref()), needed, "{ipam:?}");
        }
    }
}
