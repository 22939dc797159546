//! `weave service`: forwards ports into, out of and through the weave network
//! (docs/reference/services.md).

use weave_api_types::v1::services::ListServices;
use weave_client::within;
use weave_operations::service::{self, ServiceDefinition};

use crate::terminal::{Format, READ_TIMEOUT};
use crate::{Env, Outcome, out};

/// Forward ports between containers and other networks
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = false,
    after_help = "Services carry TCP and UDP, unless the first port ends with /tcp or /udp. They persist across restarts.\n\n\
    Examples:\n  weave service export eth0:2211 web:4422\n  weave service import 3322 db.example.com:2211\n  \
    weave service bind 3322 other.example.com:2211\n  weave service route eth0:4433 host1:3322\n  \
    weave service remove eth0:2211"
)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Publish a port of containers on any host at an address of this host
    #[command(
        after_help = "Examples:\n  weave service export eth0:2211 web:4422\n  weave service export 53/udp dns1:53 dns2:53"
    )]
    Export(NewService),
    /// Make an external service available to all containers, and print its name:
    /// HOST.weave.local:PORT
    #[command(after_help = "Examples:\n  weave service import 3322 db.example.com:2211")]
    Import(NewService),
    /// Replace the targets of a service; open TCP connections stay with the old ones
    #[command(after_help = "Examples:\n  weave service bind 3322 other.example.com:2211")]
    Bind(Mapping),
    /// Publish, at an address of this host, a service that another host has imported
    #[command(after_help = "Examples:\n  weave service route eth0:4433 host1:3322")]
    Route(NewService),
    /// List the services of this host and the state of their targets
    List {
        #[command(flatten)]
        format: Format,
    },
    /// Remove a service and close its connections
    Remove {
        /// Port as in 'weave service list'
        port: String,
    },
}

#[derive(Debug, clap::Args)]
struct Mapping {
    /// Port on this host: [INTERFACE: or ADDRESS:]PORT[/tcp or /udp]; an import has no interface or
    /// address
    port: String,
    /// Servers across which connections are balanced: NAME:PORT, CONTAINER:PORT or ADDRESS:PORT
    #[arg(required = true, value_name = "TARGET")]
    targets: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct NewService {
    #[command(flatten)]
    mapping: Mapping,
    /// Do not probe whether the targets are up
    #[arg(long)]
    no_check: bool,
    /// Always use this host's address as the source towards the targets, even if the client's could
    /// be preserved
    #[arg(long)]
    masquerade: bool,
}

pub(super) async fn service(args: ServiceArgs, env: &Env) -> Outcome {
    let client = env.client();
    match args.action {
        Action::Export(new) => service::export(&new.into(), env).await,
        Action::Import(new) => {
            let name = service::import(&new.into(), env).await?;
            out(&format!("{name}\n"));
            Ok(())
        }
        Action::Route(new) => service::route(&new.into(), env).await,
        Action::Bind(mapping) => service::bind(&mapping.port, &mapping.targets, env).await,
        Action::List { format } => {
            format.show(&within(READ_TIMEOUT, client.send(&ListServices)).await?);
            Ok(())
        }
        Action::Remove { port } => service::remove(&port, env).await,
    }
}

impl From<NewService> for ServiceDefinition {
    fn from(new: NewService) -> Self {
        Self {
            port: new.mapping.port,
            targets: new.mapping.targets,
            no_check: new.no_check,
            masquerade: new.masquerade,
        }
    }
}
