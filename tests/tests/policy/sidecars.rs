//! Containers that translate their own connections, as for the sidecar of a service mesh.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use socket2::SockRef;
use weave_tests::lab::{Lab, Options, Plan};
use weave_tests::policy::{App, apply, exchange, network_policy};
use weave_tests::process::LIMIT;

/// Returns both ends of a connection to the port 8080, which the sidecar accepts.
fn connect(client: &App, server: &App, sidecar: &TcpListener) -> Result<[TcpStream; 2]> {
    let to = SocketAddr::new(server.ip, 8080);
    let ends = [
        client.inside(|| Ok(TcpStream::connect_timeout(&to, LIMIT)?))?,
        sidecar.accept()?.0,
    ];
    ends[0].set_read_timeout(Some(LIMIT))?;
    exchange(&ends).map(|()| ends)
}

fn server_speaks([client, server]: &[TcpStream; 2]) -> Result<()> {
    (&*server).write_all(b"!")?;
    Ok((&*client).read_exact(&mut [0])?)
}

#[test]
#[ignore = "needs root"]
fn connections_to_a_sidecar_are_judged_by_their_real_port() {
    let small_table = Options::new().arg("--max-flows=64");
    Plan::mesh(1).dual_stack().options(small_table).test("sidecar", |lab: &Lab| {
        let host = lab.host(1)?;
        let [client, _, server] = App::launch_trio(lab)?;
        let redirect = "table ip mesh { chain in { type nat hook prerouting priority -100; tcp dport 8080 redirect to :15006; }; }";
        server.container.exec(&["nft", redirect])?.ok()?;
        let (_application, sidecar) = (server.listen(8080)?, server.listen(15006)?);

        let only_port = |port: u16, types: &[&str]| {
            let spec = json!({"policyTypes": types, "ingress": [{"ports": [{"port": port}]}]});
            apply(host, &[network_policy("server", "server", spec)])
        };

        let early = connect(&client, &server, &sidecar)?;
        only_port(8080, &["Ingress", "Egress"])?;
        server_speaks(&early).context("a connection that is older than the policy")?;

        for types in [&["Ingress"][..], &["Ingress", "Egress"]] {
            only_port(8080, types)?;
            let idle = connect(&client, &server, &sidecar)?;
            for number in 0..600 {
                let [first, second] = connect(&client, &server, &sidecar)?;
                // Either end closes, in order or by a reset.
                let (closer, mut other) = if number % 2 == 0 { (first, second) } else { (second, first) };
                SockRef::from(&closer).set_linger((number % 4 < 2).then_some(Duration::ZERO))?;
                drop(closer);
                let _end_or_reset = other.read(&mut [0]);
            }

            only_port(8080, &["Ingress", "Egress"])?;
            server_speaks(&idle).with_context(|| format!("an idle connection, with rules for {types:?}"))?;
        }

        only_port(8080, &["Ingress"])?;
        let [forbidden, _server] = connect(&client, &server, &sidecar)?;
        only_port(15006, &["Ingress"])?;
        let end = (&forbidden).read(&mut [0]).map_err(|error| error.kind());
        ensure!(end == Err(std::io::ErrorKind::ConnectionReset), "{end:?}");
        Ok(())
    });
}
