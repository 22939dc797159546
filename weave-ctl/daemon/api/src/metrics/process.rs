//! Standard `process_*` metrics of the Prometheus client libraries.

use procfs::process::Process;

use super::page::MetricsPage;

/// Adds the `process_*` metrics. Values that cannot be read are left out.
pub(crate) fn process(page: &mut MetricsPage) {
    let stat = Process::myself().and_then(|process| process.stat());

    if let Ok(stat) = &stat {
        let help = "Total user and system CPU time spent in seconds.";
        page.counter(
            "process_cpu_seconds_total",
            help,
            seconds(stat.utime + stat.stime),
        );
    }

    if let Ok((soft, _)) =
        nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)
    {
        let help = "Maximum number of open file descriptors.";
        page.gauge("process_max_fds", help, soft);
    }

    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        let help = "Number of open file descriptors.";
        page.gauge("process_open_fds", help, open.count());
    }

    if let Ok(stat) = &stat {
        let help = "Resident memory size in bytes.";
        let bytes = stat.rss.saturating_mul(procfs::page_size());
        page.gauge("process_resident_memory_bytes", help, bytes);
    }

    if let (Ok(stat), Ok(boot)) = (&stat, procfs::boot_time_secs()) {
        let help = "Start time of the process since unix epoch in seconds.";
        page.gauge(
            "process_start_time_seconds",
            help,
            seconds(stat.starttime + boot * procfs::ticks_per_second()),
        );
    }

    if let Ok(stat) = &stat {
        let help = "Virtual memory size in bytes.";
        page.gauge("process_virtual_memory_bytes", help, stat.vsize);
    }

    if let Ok((soft, _)) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_AS) {
        let limit = match soft {
            libc::RLIM_INFINITY => "-1".to_owned(),
            _ => soft.to_string(),
        };
        let help = "Maximum amount of virtual memory available in bytes.";
        page.gauge("process_virtual_memory_max_bytes", help, limit);
    }
}

/// Converts clock ticks to seconds.
#[allow(clippy::cast_precision_loss)] // seconds with two decimals
fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}
