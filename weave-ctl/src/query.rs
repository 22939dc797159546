//! `weave status`, `weave report` and `weave version` (cli.md 4.1, 4.12, 4.13).
//!
//! These commands come from Weave Net, and scripts parse their output. So they keep Weave Net's
//! format when the output is not a terminal. The daemon renders most status pages itself.

use std::time::Duration;

use weave_api_types::v1::services::ListServices;
use weave_client::within;
use weave_compat::status::StatusPage;

use super::client::{DaemonClient, HttpReply, segment};
use super::terminal::{self, Format, READ_TIMEOUT, Terminal};
use super::{Env, Failure, Outcome, out, path_table};

// Status pages that Weave Net does not have.
const PATHS: &str = "paths";
const SERVICES: &str = "services";

/// Show the state of this host's daemon
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave status\n  weave status dns\n  weave status paths host2\n  \
    weave status --watch\n  weave status ipam --json"
)]
pub(crate) struct StatusArgs {
    /// Page: dns, ipam, paths [HOST], services, or Weave Net's targets, connections and peers; see
    /// also 'weave hosts' [default: a summary]
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
    page: Vec<String>,
    #[command(flatten)]
    pub format: Format,
    /// Output format
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        default_value = "text",
        default_value_if("json", "true", "json"),
        hide = true
    )]
    output: Output,
    /// Refresh the output at an interval until Ctrl-C [default: 2s]
    #[arg(short, long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "2", value_parser = interval)]
    watch: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// Human-readable text
    Text,
    /// Machine-readable JSON
    Json,
}

/// Parses a duration, or a plain number of seconds.
fn interval(text: &str) -> Result<Duration, &'static str> {
    match weave_config::duration(text).or_else(|_| weave_config::duration(&format!("{text}s"))) {
        Ok(interval) if interval >= Duration::from_millis(100) => Ok(interval),
        _ => Err("expected a duration of at least 0.1s"),
    }
}

/// Print the daemon's full state, as JSON or through a template
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave report\n  \
    weave report -f '{{.Router.Name}}'\n  \
    weave report -f '{{range .Router.Connections}}{{.Address}} {{.State}}{{println}}{{end}}'")]
pub(crate) struct ReportArgs {
    /// Print JSON, which is the default
    #[arg(long, conflicts_with = "format")]
    json: bool,
    /// Go template that is applied to the JSON
    #[arg(short, value_name = "FORMAT", allow_hyphen_values = true)]
    format: Option<String>,
}

/// Print the versions of this command and of the running daemon
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "Examples:\n  weave version\n  weave version --verbose")]
pub(crate) struct VersionArgs {
    #[command(flatten)]
    pub format: Format,
    /// Also show how this program was built, and its protocol, data and API versions
    #[arg(short, long, conflicts_with = "json")]
    verbose: bool,
}

pub(super) async fn status(args: &StatusArgs, env: &Env) -> Outcome {
    let client = env.client();
    let terminal = Terminal::from_process();

    if let Some(every) = args.watch {
        return terminal::watch(terminal, every, async || {
            within(READ_TIMEOUT, page(args, &client, terminal)).await
        })
        .await;
    }

    let text = within(READ_TIMEOUT, page(args, &client, terminal)).await;
    if text.is_err() && !terminal.is_terminal {
        out(&args.frame().repeat(2));
    }

    out(&text?);
    Ok(())
}

impl StatusArgs {
    /// Returns the blank line that surrounds the summary page, or nothing for other output. Weave
    /// Net printed it even if the daemon was not running.
    fn frame(&self) -> &'static str {
        match self.output {
            Output::Text if self.page.is_empty() => "\n",
            _ => "",
        }
    }
}

/// Requests a status page and formats it for output.
async fn page(
    args: &StatusArgs,
    client: &DaemonClient,
    terminal: Terminal,
) -> Result<String, Failure> {
    if let Some((first, hosts)) = args.page.split_first()
        && first == PATHS
        && hosts.len() <= 1
    {
        let list = path_table::request(client, hosts.first().map(String::as_str)).await?;
        return Ok(match args.output {
            Output::Json => format!("{:#}\n", serde_json::json!(list)),
            Output::Text => path_table::render(&list, terminal),
        });
    }

    if args.page == [SERVICES] {
        let list = client
            .send(&ListServices)
            .await
            .map_err(|failure| failure.with_code(1))?;
        return Ok(match args.output {
            Output::Json => format!("{:#}\n", serde_json::json!(list.services)),
            Output::Text => list.to_string(),
        });
    }

    let mut path = args.page.iter().fold("/status".to_owned(), |path, page| {
        format!("{path}/{}", segment(page))
    });
    if terminal.is_terminal {
        path.push_str("?aligned=true");
    }

    let accept = (args.output == Output::Json).then_some("application/json");
    let response = client.request_accepting("GET", &path, &[], accept).await;
    if let Ok(HttpReply { status: 404, .. }) = response {
        let page = args.page.join(" ");
        let hint = similar_page(&page);
        let unknown = format!("Invalid 'weave status' sub-command: {page}\n{hint}");
        return Err(crate::usage::error(&unknown));
    }

    let text = client
        .outcome(response)
        .map_err(|failure| failure.with_code(1))?;
    Ok(match args.output {
        Output::Json => text,
        Output::Text => format!("{frame}{text}{frame}", frame = args.frame()),
    })
}

/// Names of the status pages other than the summary.
pub(super) fn status_pages() -> impl Iterator<Item = &'static str> {
    StatusPage::ALL
        .iter()
        .filter_map(|(path, _)| path.strip_prefix("/status/"))
        .chain([PATHS, SERVICES])
}

/// Line that suggests the most similar page name.
fn similar_page(page: &str) -> String {
    let pages = clap::Command::new("status").subcommands(status_pages().map(clap::Command::new));
    super::suggestion(pages.try_get_matches_from(["status", page]).err().as_ref())
}

pub(super) async fn report(args: &ReportArgs, env: &Env) -> Outcome {
    out(&rendered_report(args.format.as_deref(), &env.client()).await?);
    Ok(())
}

/// Returns the daemon's report, as JSON or through a template.
async fn rendered_report(format: Option<&str>, client: &DaemonClient) -> Result<String, Failure> {
    let json = client.outcome(client.request_report().await)?;
    let Some(format) = format else {
        return Ok(json);
    };
    weave_compat::template::render(format, &json).map_err(Failure::error)
}

pub(super) fn version(args: &VersionArgs, env: &Env) -> Outcome {
    /// Time limit for the daemon's version. It is short, because the command can print its own
    /// version without an answer.
    const TIMEOUT: Duration = Duration::from_secs(5);

    let ours = env!("CARGO_PKG_VERSION");
    let response = super::block_on(within(
        TIMEOUT,
        rendered_report(Some("{{.Version}}"), &env.client()),
    ));

    if args.format.json {
        let weave_facts::build::FormatVersions {
            protocol,
            data,
            api,
        } = weave_facts::build::formats();
        out(&format!(
            "{:#}\n",
            serde_json::json!({"command": ours, "daemon": response.ok(), "protocol": protocol, "data": data, "api": api})
        ));
        return Ok(());
    }

    let is_terminal = Terminal::from_process().is_terminal;
    if !env.local && !is_terminal {
        out(&format!("weave script {ours}\n"));
    }
    out(&match response.as_deref() {
        daemon if !is_terminal => format!("weave {}\n", daemon.unwrap_or(ours)),
        Ok(daemon) if daemon != ours => {
            format!("weave {ours}\nThe daemon still runs {daemon}; 'weave restart' replaces it.\n")
        }
        _ => format!("weave {ours}\n"),
    });

    if args.verbose {
        out(&weave_facts::build::describe());
    }
    if let Some(missing) = weave_facts::build::missing_bpf() {
        super::note(&format!("WARNING: {missing}"));
    }

    Ok(())
}
