//! Tests of the plugin's HTTP server.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::Request as HttpRequest;
use http_body_util::BodyExt;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use weave_containers::{DockerNetworkId, EndpointId};
use weave_process::problems;
use weave_types::address::{Address, Cidr};
use weave_types::network::{Network, NetworkSpec};

use super::*;
use crate::network_records::{DockerNetworkKind, DockerNetworkRecord, DockerNetworkStore};
use crate::plugin::backlog::Backlog;
use crate::plugin::driver::DriverScope;

/// Address backend that records all calls and gives out addresses of `10.32.0.0/12`.
#[derive(Clone, Default)]
struct RecordingBackend(Arc<Mutex<Vec<String>>>);

impl RecordingBackend {
    fn record(&self, call: String) {
        self.0.lock().push(call);
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

impl PluginBackend for RecordingBackend {
    fn default_subnet(&self) -> Option<Cidr> {
        Some("10.32.0.0/12".parse().unwrap())
    }

    fn networks(&self) -> Arc<weave_types::network::Networks> {
        let pool = "10.40.0.0/13".parse().ok();

        Arc::new(weave_types::network::Networks::new(pool, None, Vec::new()))
    }

    async fn hold(&self, spec: NetworkSpec) -> Result<Network, PluginRefusal> {
        self.record(format!("hold {}", spec.name));
        Ok(Network {
            name: spec.name,
            subnet: spec.subnet.unwrap(),
            internal: false,
            gateway: None,
        })
    }

    async fn release_network(&self, name: &str) -> Result<(), PluginRefusal> {
        self.record(format!("release {name}"));
        Ok(())
    }

    async fn claim(&self, cidr: Cidr) -> Result<(), PluginRefusal> {
        self.record(format!("claim {cidr}"));
        Ok(())
    }

    async fn allocate(&self, range: Cidr, _: BTreeSet<Address>) -> Result<Cidr, PluginRefusal> {
        self.record(format!("allocate {range}"));
        Ok(range)
    }

    async fn release(&self, addr: Address) -> Result<(), PluginRefusal> {
        self.record(format!("release {addr}"));
        Err(PluginRefusal::NoAllocation)
    }

    async fn delete_endpoint(&self, _: &EndpointId) -> Result<(), weave_endpoints::Error> {
        Ok(())
    }
}

fn plugin<B: PluginBackend>(backend: B) -> impl Fn() -> Arc<Plugin<B>> + Clone {
    let plugin = Arc::new(Plugin {
        backend,
        backlog: Backlog::new("/nonexistent".as_ref(), "/nonexistent".as_ref()),
        docker: None,
        drivers: vec!["weave".to_owned(), "weavemesh".to_owned()],
        networks: Arc::new(DockerNetworkStore::default()),
        changes: Default::default(),
        promised: Default::default(),
        unreleased: Default::default(),
        latest: Default::default(),
        v2_multicast: None,
        containers: None,
    });
    move || plugin.clone()
}

/// Returns the router of the weavemesh drivers.
fn mesh() -> Router {
    let driver = NetworkDriver {
        name: "weavemesh".to_owned(),
        scope: DriverScope::Local,
        ipam: Some(IpamDriver::Mesh),
    };
    router(plugin(RecordingBackend::default()), driver)
}

async fn send_request(router: &Router, path: &str, body: &str) -> (u16, String) {
    let request = HttpRequest::post(path)
        .body(Body::from(body.to_owned()))
        .unwrap();
    let response = TowerToHyperService::new(router.clone())
        .call(request)
        .await
        .unwrap();

    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Returns JSON with its keys in the order in which the plugin writes them.
fn sorted(json: &str) -> String {
    serde_json::from_str::<Value>(json).unwrap().to_string()
}

/// Responses that do not depend on the host (control.md 4.9).
#[tokio::test]
async fn responses_equal_those_of_the_original_plugin() {
    let router = mesh();
    for (path, body, expected) in [
        (
            "/Plugin.Activate",
            "",
            r#"{"Implements":["NetworkDriver","IpamDriver"]}"#,
        ),
        (
            "/NetworkDriver.GetCapabilities",
            "",
            r#"{"Err":"","Scope":"local","ConnectivityScope":""}"#,
        ),
        (
            "/NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"n1","Options":{"com.docker.network.generic":{"works.weave.multicast":"true"}},
                "IPv4Data":[{"AddressSpace":"x","Pool":"10.32.0.0/12"}],"IPv6Data":null}"#,
            "{}",
        ),
        (
            "/NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"n2","Options":null}"#,
            "{}",
        ),
        (
            "/NetworkDriver.AllocateNetwork",
            r#"{"NetworkID":"n2","Options":{"b":"1","a":"2"}}"#,
            r#"{"Err":"","Options":{"a":"2","b":"1"}}"#,
        ),
        (
            "/NetworkDriver.FreeNetwork",
            r#"{"NetworkID":"n2"}"#,
            "null",
        ),
        (
            "/NetworkDriver.EndpointOperInfo",
            r#"{"NetworkID":"n2","EndpointID":"e"}"#,
            r#"{"Err":"","Value":{}}"#,
        ),
        (
            "/NetworkDriver.Join",
            r#"{"NetworkID":"n1","EndpointID":"0123456789abcdef","SandboxKey":"/s","Options":null}"#,
            r#"{"Err":"","InterfaceName":{"SrcName":"vethwg012345678","DstName":"","DstPrefix":"ethwe"},"Gateway":"","GatewayIPv6":"","StaticRoutes":[{"Destination":"224.0.0.0/4","RouteType":1,"NextHop":""}],"DisableGatewayService":false}"#,
        ),
        (
            "/NetworkDriver.Join",
            r#"{"NetworkID":"n2","EndpointID":"0123456789abcdef"}"#,
            r#"{"Err":"","InterfaceName":{"SrcName":"vethwg012345678","DstName":"","DstPrefix":"ethwe"},"Gateway":"","GatewayIPv6":"","StaticRoutes":null,"DisableGatewayService":false}"#,
        ),
        (
            "/NetworkDriver.Leave",
            r#"{"NetworkID":"n2","EndpointID":"e"}"#,
            "{}",
        ),
        (
            "/NetworkDriver.DeleteNetwork",
            r#"{"NetworkID":"n2"}"#,
            "{}",
        ),
        (
            "/IpamDriver.GetCapabilities",
            "",
            r#"{"RequiresMACAddress":false,"RequiresRequestReplay":false}"#,
        ),
        (
            "/IpamDriver.GetDefaultAddressSpaces",
            "",
            r#"{"Error":"","LocalDefaultAddressSpace":"weavelocal","GlobalDefaultAddressSpace":"weaveglobal"}"#,
        ),
        (
            "/IpamDriver.RequestPool",
            r#"{"AddressSpace":"weavelocal","Pool":"10.32.0.0/12","SubPool":"","Options":null,"V6":false}"#,
            r#"{"Error":"","PoolID":"weave-10.32.0.0/12-10.32.0.0/12","Pool":"10.32.0.0/12","Data":{"com.docker.network.gateway":"10.32.0.0/12"}}"#,
        ),
        ("/IpamDriver.ReleasePool", r#"{"PoolID":"x"}"#, "{}"),
    ] {
        assert_eq!(
            send_request(&router, path, body).await,
            (200, sorted(expected)),
            "{path} {body}"
        );
    }
}

#[tokio::test]
async fn addresses_are_claimed_allocated_and_released() {
    let backend = RecordingBackend::default();
    let driver = NetworkDriver {
        name: "weavemesh".to_owned(),
        scope: DriverScope::Local,
        ipam: Some(IpamDriver::Mesh),
    };
    let router = router(plugin(backend.clone()), driver);
    let pool = "weave-10.32.0.0/16-10.32.7.0/24";
    let request =
        |address: &str| json!({"PoolID": pool, "Address": address, "Options": {}}).to_string();

    let (status, given) =
        send_request(&router, "/IpamDriver.RequestAddress", &request("10.32.7.9")).await;
    let expected = r#"{"Error":"","Address":"10.32.7.9/16","Data":null}"#;
    assert_eq!((status, given), (200, sorted(expected)));

    let (status, given) = send_request(&router, "/IpamDriver.RequestAddress", &request("")).await;
    assert!(
        status == 200 && given.contains("/16\",\"Data\":null"),
        "{given}"
    );
    // A claimed address has the prefix length of the whole subnet.
    assert_eq!(
        backend.calls(),
        ["claim 10.32.7.9/16", "allocate 10.32.7.0/24"]
    );

    let (_, twice) =
        send_request(&router, "/IpamDriver.RequestAddress", &request("10.32.7.9")).await;
    assert!(twice.contains("already in use"), "{twice}");

    let error = send_request(&router, "/IpamDriver.ReleaseAddress", &request("10.32.7.9")).await;
    let expected = r#"{"Err":"IP address allocation is disabled"}"#;
    assert_eq!(error, (500, expected.to_owned()));
    backend.calls();

    // Placeholder for a gateway, which is not allocated.
    let released = send_request(&router, "/IpamDriver.ReleaseAddress", &request("10.32.0.0")).await;
    assert_eq!(released, (200, "{}".to_owned()));
    assert!(backend.calls().is_empty());

    // IPv6 address that `CreateEndpoint` has offered.
    let offered = r#"{"PoolID":"","Address":"fd77:6561:7665::2"}"#;
    let released = send_request(&router, "/IpamDriver.ReleaseAddress", offered).await;
    assert_eq!(released, (200, "{}".to_owned()));

    let bad = send_request(&router, "/IpamDriver.RequestAddress", r#"{"PoolID":"x"}"#).await;
    assert_eq!(
        bad,
        (500, r#"{"Err":"Unrecognized pool ID: x"}"#.to_owned())
    );
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let router = mesh();
    for (path, body, status, text) in [
        (
            "/NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"n","Options":{"com.docker.network.generic":{"works.weave.multicast":"maybe"}}}"#,
            500,
            r#"{"Err":"unrecognized value \"maybe\" for option works.weave.multicast"}"#,
        ),
        (
            "/NetworkDriver.CreateEndpoint",
            r#"{"NetworkID":"n","EndpointID":"e"}"#,
            500,
            r#"{"Err":"Not supported: creating an interface from within CreateEndpoint"}"#,
        ),
        (
            "/NetworkDriver.Join",
            r#"{"NetworkID":"unknown","EndpointID":"e"}"#,
            500,
            r#"{"Err":"unable to find network info: Docker cannot be asked"}"#,
        ),
        (
            "/NetworkDriver.DiscoverNew",
            "{}",
            404,
            "404 page not found\n",
        ),
        (
            "/NetworkDriver.DiscoverDelete",
            "{}",
            404,
            "404 page not found\n",
        ),
        ("/IpamDriver.Other", "{}", 404, "404 page not found\n"),
        ("/", "", 404, "404 page not found\n"),
        (
            "/IpamDriver.RequestPool",
            "{",
            400,
            "Unable to decode JSON payload: EOF while parsing an object at line 1 column 1\n",
        ),
    ] {
        assert_eq!(
            send_request(&router, path, body).await,
            (status, text.to_owned()),
            "{path} {body}"
        );
    }
}

#[tokio::test]
async fn a_call_that_docker_repeats_without_its_body_is_refused_as_temporary() {
    let driver = NetworkDriver {
        name: "weavemesh".to_owned(),
        scope: DriverScope::Local,
        ipam: Some(IpamDriver::Mesh),
    };
    let router = router(plugin(RecordingBackend::default()), driver);

    for path in ["/NetworkDriver.Join", "/IpamDriver.RequestAddress"] {
        let (status, text) = send_request(&router, path, "").await;
        assert_eq!(status, 500, "{path}");
        assert!(text.contains("[weave-unavailable]"), "{path}: {text}");
    }
}

#[tokio::test]
async fn a_driver_without_ipam_has_no_ipam_calls() {
    let driver = NetworkDriver {
        name: "weave".to_owned(),
        scope: DriverScope::Global,
        ipam: None,
    };
    let router = router(plugin(RecordingBackend::default()), driver);

    let activated = send_request(&router, "/Plugin.Activate", "").await;
    assert_eq!(activated.1, r#"{"Implements":["NetworkDriver"]}"#);

    let scope = send_request(&router, "/NetworkDriver.GetCapabilities", "")
        .await
        .1;
    assert_eq!(
        scope,
        sorted(r#"{"Err":"","Scope":"global","ConnectivityScope":""}"#)
    );
    assert_eq!(
        send_request(&router, "/IpamDriver.GetCapabilities", "")
            .await
            .0,
        404
    );

    let request = HttpRequest::get("/Plugin.Activate")
        .body(Body::empty())
        .unwrap();
    let response = TowerToHyperService::new(router)
        .call(request)
        .await
        .unwrap();
    assert_eq!(response.status().as_u16(), 404);
}

#[tokio::test]
async fn a_bridge_needs_a_subnet_that_a_named_network_can_have() {
    let backend = RecordingBackend::default();
    let router = router(
        plugin(backend),
        NetworkDriver::at("weave.sock".as_ref(), false),
    );

    for (pool, advice) in [
        ("", "needs its subnet"),
        ("10.32.0.0/24", "no named network can have"),
    ] {
        let body = json!({"Pool": pool}).to_string();
        let (_, text) = send_request(&router, "/IpamDriver.RequestPool", &body).await;

        assert!(text.contains(advice), "{text}");
    }
}

#[tokio::test]
async fn the_creation_of_a_bridge_takes_no_network_and_no_address() {
    let backend = RecordingBackend::default();
    let router = router(
        plugin(backend.clone()),
        NetworkDriver::at("weave.sock".as_ref(), false),
    );
    let pool = r#"{"Pool":"10.40.0.0/24"}"#;
    let gateway = r#"{"PoolID":"weave-10.40.0.0/24-10.40.0.0/24","Address":"10.40.0.1"}"#;

    for (call, body) in [
        ("RequestPool", pool),
        ("RequestAddress", gateway),
        ("ReleasePool", gateway),
    ] {
        let (status, text) = send_request(&router, &format!("/IpamDriver.{call}"), body).await;
        assert_eq!(status, 200, "{call}: {text}");
    }

    assert_eq!(backend.calls(), [""; 0]);
}

#[tokio::test]
async fn a_fault_is_cleared_as_soon_as_the_network_is_held() {
    let plugin = plugin(RecordingBackend::default())();
    let known = DockerNetworkRecord {
        kind: DockerNetworkKind::Named,
        name: Some("shop".to_owned()),
        subnets: vec!["10.64.0.0/24".parse().unwrap()],
        ..DockerNetworkRecord::default()
    };
    let id = DockerNetworkId::new("repaired");
    plugin.networks.add(&id, known);

    let fault = weave_api_types::Notice::FaultyNetwork("shop was refused".to_owned());
    problems::set_notice("repaired", Some(fault.clone()));

    plugin.settle(&id).await.unwrap();
    assert!(!problems::all().contains(&problems::Problem::Notice(fault)));
}

#[tokio::test]
async fn a_refusal_is_not_reported_for_long_after_its_cause_has_gone() {
    use std::time::Duration;

    let plugin = plugin(RecordingBackend::default())();
    let known = DockerNetworkRecord {
        kind: DockerNetworkKind::Unchecked,
        name: Some("granted".to_owned()),
        ..DockerNetworkRecord::default()
    };
    let id = DockerNetworkId::new("granted");
    plugin.networks.add(&id, known);

    let wait_reported = async |expected| {
        while format!("{:?}", problems::all()).contains("network granted") != expected {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let check = async {
        wait_reported(true).await;
        plugin
            .networks
            .change(&id, |known| known.kind = DockerNetworkKind::Default);
        wait_reported(false).await;
    };

    tokio::select! {
        () = plugin.follow_networks() => unreachable!(),
        checked = timeout(Duration::from_secs(20), check) => checked.unwrap(),
    }
}

#[test]
fn networks_are_described_by_name_and_id() {
    let networks = DockerNetworkStore::default();
    let named = DockerNetworkRecord {
        name: Some("shop".to_owned()),
        ..DockerNetworkRecord::default()
    };
    networks.add(&DockerNetworkId::new("0123456789abcdef"), named);
    networks.add(&DockerNetworkId::new("f1"), DockerNetworkRecord::default());

    assert_eq!(networks.descriptions(), ["shop (0123456789ab)", "f1"]);
}

#[tokio::test]
async fn options_of_the_bridge_driver_are_refused() {
    for (option, expected) in [
        ("com.docker.network.bridge.host_binding_ipv4", 500),
        ("com.docker.network.driver.mtu", 500),
        // Docker 28 adds this one itself.
        ("com.docker.network.enable_ipv4", 200),
    ] {
        let body =
            json!({"NetworkID": "n", "Options": {"com.docker.network.generic": {option: "1"}}});
        let (status, text) =
            send_request(&mesh(), "/NetworkDriver.CreateNetwork", &body.to_string()).await;

        assert_eq!(status, expected, "{option}: {text}");
    }
}

#[tokio::test]
async fn a_bridge_without_ipv4_is_refused_for_good() {
    let driver = NetworkDriver::at("weave.sock".as_ref(), false);
    let router = router(plugin(RecordingBackend::default()), driver);
    let body = json!({
        "PoolID": "weaveimplied-10.40.0.0/24",
        "Options": {"com.docker.network.endpoint.macaddress": "02:00:00:00:00:01"},
    });

    let (_, text) = send_request(&router, "/IpamDriver.RequestAddress", &body.to_string()).await;

    assert!(
        text.contains("--ipv4=false") && !text.contains(crate::plugin::UNAVAILABLE_CODE),
        "{text}"
    );
}

/// Address backend that can only confirm the addresses that it has saved before.
#[derive(Clone)]
struct FullDisk;

fn no_space() -> PluginRefusal {
    weave_endpoints::Error::Control(weave_node::RequestError::NotSaved("no space".into())).into()
}

impl PluginBackend for FullDisk {
    fn default_subnet(&self) -> Option<Cidr> {
        None
    }

    async fn claim(&self, _: Cidr) -> Result<(), PluginRefusal> {
        Ok(())
    }

    async fn allocate(&self, _: Cidr, _: BTreeSet<Address>) -> Result<Cidr, PluginRefusal> {
        Err(no_space())
    }

    async fn release(&self, _: Address) -> Result<(), PluginRefusal> {
        Err(no_space())
    }

    async fn delete_endpoint(&self, _: &EndpointId) -> Result<(), weave_endpoints::Error> {
        Ok(())
    }
}

#[tokio::test]
async fn a_restart_on_a_full_disk_gets_the_address_that_could_not_be_released() {
    let plugin = plugin(FullDisk)();
    let [own, other] = ["10.32.0.0/24", "10.33.0.0/24"].map(|subnet| {
        let subnet = subnet.parse().unwrap();
        AddressPool::V4(subnet, subnet)
    });
    let address = [10, 32, 0, 7].into();

    assert!(plugin.release_address(own, address).await.is_err());

    assert!(plugin.request_address(other, "").await.is_err());
    assert_eq!(plugin.request_address(own, "").await.unwrap().ip(), address);
    assert!(
        plugin.request_address(own, "").await.is_err(),
        "given twice"
    );
}
