//! `cargo xtask soak`: long tests of sleeve on a bad network and of clusters under faults,
//! simulated and real.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, anyhow, ensure};
use weave_tests::chaos::packaged::PackagedChaos;
use weave_tests::chaos::{Chaos, installed, steady};
use weave_tests::hostile::Hostile;
use weave_tests::lab::{Options, Plan};
use weave_tests::soak::Soak;
use weave_tests::{policy, reachability};

use crate::released::ensure_release_build_as_root;
use crate::shell::heading;
use xtask::test::{CheckResults, Tier};

/// Number of simulated clusters that a hostile member attacks.
const HOSTILE_SEEDS: usize = 200;

#[derive(clap::Args)]
pub struct Args {
    /// Duration of each part, in minutes
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Number of hosts in the chaos test
    #[arg(long, default_value_t = 10)]
    hosts: u8,
    /// Number of configurations in the reachability test, which takes as long as they need
    #[arg(long, default_value_t = 200)]
    configurations: usize,
    /// Seed of the chaos, packaged or reachability test, to repeat a run
    #[arg(long)]
    seed: Option<u64>,
    /// Only test an attacker on the hosts' network against a cluster without a password
    #[arg(long)]
    hostile: bool,
    #[arg(long, hide = true)]
    built: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Sleeve on a bad network, with and without encryption
    Sleeve,
    /// Real daemons: processes are killed, links cut, hosts added and removed
    Chaos,
    /// The .deb with systemd and Docker: nginx and Redis live through restarts, upgrades, crashes
    /// and hangs
    Packaged,
    /// The same set-up without restarts: memory, descriptors and data stay flat while containers
    /// come and go
    Steady,
    /// Simulated clusters, one seed after another
    Sim,
    /// Network policy: a million connections, and a thousand containers that send as they start
    Policy,
    /// Random configurations, probed from every side and compared with a reference model
    Reachability,
}

/// Runs the parts one after another. The run continues after a failure of the sleeve part, but ends
/// at any other failure.
pub fn run(args: &Args) -> Result<()> {
    let minutes = args.minutes;
    ensure!(
        (0.25..=10_000.0).contains(&minutes),
        "between a quarter of a minute and a week"
    );
    ensure!((3..=30).contains(&args.hosts), "between 3 and 30 hosts");

    let wanted = |part| args.only.is_none_or(|only| only == part);
    let needs_package = wanted(Part::Packaged) || wanted(Part::Steady);
    if needs_package && !args.hostile && !args.built {
        xtask::test::tools::install(&mut CheckResults::new(true), Tier::First)?;
        // This program makes the package.
        xtask::build::program("xtask")?;
    }

    if !ensure_release_build_as_root(args.built)? {
        return Ok(());
    }
    if args.hostile {
        return hostile(args);
    }

    let sleeve = if wanted(Part::Sleeve) {
        sleeve(minutes)
    } else {
        Ok(())
    };
    if let Err(error) = &sleeve {
        println!("FAILED: {error:#}");
    }

    if wanted(Part::Chaos) {
        chaos(args)?;
    }
    if wanted(Part::Packaged) {
        packaged(args)?;
    }
    if wanted(Part::Steady) {
        steady_use(minutes)?;
    }
    if wanted(Part::Policy) {
        policy_load()?;
    }
    if wanted(Part::Reachability) {
        reachability(args)?;
    }
    if wanted(Part::Sim) {
        simulations(minutes)?;
    }

    sleeve
}

fn seed_from_clock() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs() % 1_000_000)
}

fn steady_use(minutes: f64) -> Result<()> {
    heading(&format!(
        "Everyday use for {minutes} minutes with the package, systemd and Docker"
    ));
    let lab = installed::plan().build("steady")?;
    steady::run(&lab, Duration::from_secs_f64(minutes * 60.0))?;
    Ok(())
}

fn policy_load() -> Result<()> {
    let plan = Plan::mesh(2).trusted().dual_stack();

    heading("A million connections under network policy, with a table of 16 flows");
    let small_table = plan.clone().options(Options::new().arg("--max-flows=16"));
    policy::many_connections(&small_table.build("soak-flows")?, 1_000_000)?;

    heading("A thousand containers that send as they start");
    policy::many_starts(&plan.build("soak-starts")?, 1000)?;

    println!("No forbidden packet has passed, and no allowed one was lost.");
    Ok(())
}

fn simulations(minutes: f64) -> Result<()> {
    heading(&format!("Simulated clusters for {minutes} minutes"));
    let time = Duration::from_secs_f64(minutes * 60.0);
    println!("{}", weave_sim::soak(time, seed_from_clock())?);

    let first = seed_from_clock();
    (first..)
        .take(HOSTILE_SEEDS)
        .for_each(weave_sim::hostile::run);
    println!("hostile member: no harm in {HOSTILE_SEEDS} runs from seed {first}");

    println!("{}", weave_sim::ephemeral::churn(seed_from_clock(), 5000));
    Ok(())
}

fn chaos(args: &Args) -> Result<()> {
    let Args { minutes, hosts, .. } = args;
    let seed = args.seed.unwrap_or_else(seed_from_clock);
    heading(&format!(
        "Chaos for {minutes} minutes on {hosts} hosts, seed {seed}"
    ));

    let chaos = Chaos {
        seed,
        hosts: *hosts,
        time: Duration::from_secs_f64(minutes * 60.0),
        replay: format!(
            "cargo xtask soak --only chaos --minutes {minutes} --hosts {hosts} --seed {seed}"
        ),
    };

    let lab = chaos.plan().build("chaos")?;
    match chaos.run(&lab) {
        Ok(summary) => println!("{summary}"),
        Err(error) => {
            eprintln!("{}", lab.diagnose());
            return Err(error);
        }
    }
    Ok(())
}

fn packaged(args: &Args) -> Result<()> {
    let minutes = args.minutes;
    let seed = args.seed.unwrap_or_else(seed_from_clock);
    heading(&format!(
        "Chaos for {minutes} minutes with the package, systemd and Docker, seed {seed}"
    ));

    let chaos = PackagedChaos {
        seed,
        time: Duration::from_secs_f64(minutes * 60.0),
        strict: true,
        replay: format!("cargo xtask soak --only packaged --minutes {minutes} --seed {seed}"),
    };
    print!("{}", chaos.run(&installed::plan().build("packaged")?)?);
    Ok(())
}

/// Runs one lab after another, each with the next seed.
fn reachability(args: &Args) -> Result<()> {
    let first = args.seed.unwrap_or_else(seed_from_clock);
    heading(&format!(
        "Reachability in {} configurations, from seed {first}",
        args.configurations
    ));

    let mut summary = reachability::ReachabilitySummary::default();
    for seed in (first..=u64::MAX).take(args.configurations.div_ceil(reachability::PER_LAB)) {
        let lab = reachability::plan().build("reach")?;
        reachability::run(&lab, seed, &mut summary)
            .inspect_err(|_| eprintln!("{}", lab.diagnose()))?;
        println!("seed {seed}: {summary}");
    }
    Ok(())
}

fn hostile(args: &Args) -> Result<()> {
    let hostile = Hostile {
        seed: args.seed.unwrap_or_else(seed_from_clock),
        time: Duration::from_secs_f64(args.minutes * 60.0),
    };

    heading(&format!(
        "An unauthorized host attacks for {} minutes",
        args.minutes
    ));

    let plan = Hostile::plan();
    let lab = plan.build("hostile")?;
    let summary = hostile
        .run(&lab)
        .inspect_err(|_| eprintln!("{}", lab.diagnose()))?;
    println!("{summary}");
    Ok(())
}

/// Runs sleeve with and without encryption at the same time, each on two hosts of its own.
fn sleeve(minutes: f64) -> Result<()> {
    let time = Duration::from_secs_f64(minutes * 60.0);
    heading(&format!(
        "Sleeve for {minutes} minutes: 2 % lost, 10 % reordered, 2 % doubled"
    ));

    let soaks = [false, true].map(|sealed| Soak::new(sealed, time));
    let results = std::thread::scope(|scope| {
        let threads = soaks.map(|soak| {
            scope.spawn(move || {
                let plan = soak.plan(Plan::mesh(2).dual_stack());
                let lab = plan.build(if soak.sealed { "soak-sealed" } else { "soak" })?;
                let result = soak.run(&lab);
                if result.is_err() {
                    eprintln!("{}", lab.diagnose());
                }
                result
            })
        });
        threads.map(|thread| thread.join().map_err(|_| anyhow!("the soak panicked"))?)
    });

    let mut outcome = Ok(());
    for result in results {
        match result {
            Ok(summary) => println!("{summary}"),
            Err(error) => {
                println!("FAILED: {error:#}");
                outcome = Err(anyhow!("sleeve failed on the impaired network"));
            }
        }
    }
    outcome
}
