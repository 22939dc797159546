//! `weave stop --for-weave-net`: removes everything that would prevent a launch of Weave Net 2 on this host.

use std::path::Path;

use weave_daemon::RETURNED;
use weave_daemon::legacy;
use weave_daemon::lock::Lock;
use weave_daemon::store::{self, Store, StoreError};
use weave_docker::service::standby;
use weave_net::migration::{self, WeaveNetMode};
use weave_net::{NetError, Netlink, pair, ps};
use weave_types::address::Cidr;

use super::reset::{remove, warn_on_error, withdraw};
use super::{Context, Failure, Outcome, note};

/// Removes BPF programs, firewall rules and the standby process that answers Docker in the daemon's absence, but not
/// the bridge and the interfaces of containers. The daemon must have exited.
pub(super) async fn prepare(context: &Context) -> Outcome {
    let (env, run_dir) = (&context.env, &context.env.paths.run_dir);
    standby::end(run_dir);
    // The lock prevents a concurrent launch.
    let _lock = Lock::acquire(run_dir).map_err(Failure::error)?;
    let nl = Netlink::current().await?;
    warn_on_error(mark_outdated(&env.paths.data_dir));
    warn_on_error(remove(&env.paths.bpf_dir));
    warn_on_error(withdraw(&nl, &env.bridge).await);
    let mode = match migration::to_weave_net(&nl, &env.bridge, env.no_fastdp).await {
        Err(NetError::NoDevice(_)) => return Ok(()),
        mode => mode?,
    };
    note(match mode {
        WeaveNetMode::FastDatapath => "Ready for 'weave launch' of Weave Net 2, with its fast datapath.",
        WeaveNetMode::SleeveOnly => "Ready for 'weave launch' of Weave Net 2, with WEAVE_NO_FASTDP=1.",
    });
    print_unknown_addresses(context, &nl).await
}

/// Marks the data file as outdated, because Weave Net 2 will allocate other addresses.
fn mark_outdated(data_dir: &Path) -> Result<(), StoreError> {
    let path = data_dir.join(store::FILE_NAME);
    match path.exists() {
        true => Store::open(path)?.set_flag(RETURNED, &legacy::fingerprint(data_dir)),
        false => Ok(()),
    }
}

/// Prints how to tell Weave Net 2 about addresses that it cannot find by itself, neither through Docker nor in its own
/// data. Otherwise it would allocate them a second time.
async fn print_unknown_addresses(context: &Context, nl: &Netlink) -> Outcome {
    let known = legacy::known_addresses(&context.env.paths.data_dir);
    let attached = ps::list_attached(nl, &context.env.bridge).await?;
    let netkits = pair::netkit_namespaces(nl).await?;
    let calls = attached.iter().flat_map(|container| {
        let is_docker = !container.display.contains(':');
        let id = match is_docker {
            true => container.id.clone(),
            false => container.display.replace('/', "-"),
        };
        // Weave Net 2 searches Docker's containers for veth pairs only. Its data may still assign the address to a
        // container that has exited.
        let is_unknown = |cidr: &&Cidr| match is_docker {
            true => netkits.contains(&container.netns_id),
            false => !known.contains(&cidr.addr),
        };
        let call = |cidr| format!("  curl -X PUT http://127.0.0.1:6784/ip/{id}/{cidr}");
        Vec::from_iter(container.cidrs.iter().filter(is_unknown).map(call))
    });
    let calls: Vec<String> = calls.collect();
    if !calls.is_empty() {
        note(
            "Weave Net 2 does not know that these addresses are in use. Run these commands after its launch:",
        );
        calls.iter().for_each(|call| note(call));
    }
    if !netkits.is_empty() {
        note(
            "Weave Net 2 carries the traffic of containers with netkit interfaces, but cannot list or detach them. Restart them soon.",
        );
    }
    Ok(())
}
