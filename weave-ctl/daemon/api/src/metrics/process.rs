//! Standard `process_*` metrics of the Prometheus client libraries.

use super::page::MetricsPage;

/// Adds the `process_*` metrics. Values that cannot be read are left out.
pub(crate) fn process(page: &mut MetricsPage) {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field, the name of the program in parentheses, may contain spaces.
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let fields: Vec<&str> = fields.split_whitespace().collect();

    if let (Some(user), Some(system)) = (field(&fields, 14), field(&fields, 15)) {
        let help = "Total user and system CPU time spent in seconds.";
        page.counter("process_cpu_seconds_total", help, seconds(user + system));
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

    if let Some(pages) = field(&fields, 24) {
        let page_size = u64::try_from(sysconf(nix::unistd::SysconfVar::PAGE_SIZE)).unwrap_or(0);
        let help = "Resident memory size in bytes.";
        let bytes = pages.saturating_mul(page_size);
        page.gauge("process_resident_memory_bytes", help, bytes);
    }

    if let (Some(since_boot), Some(boot)) = (field(&fields, 22), boot_time()) {
        let help = "Start time of the process since unix epoch in seconds.";
        page.gauge(
            "process_start_time_seconds",
            help,
            seconds(since_boot) + boot,
        );
    }

    if let Some(bytes) = field(&fields, 23) {
        let help = "Virtual memory size in bytes.";
        page.gauge("process_virtual_memory_bytes", help, bytes);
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

/// Returns field `number` of `/proc/self/stat`, as numbered in proc(5). `fields` starts at the
/// third field.
fn field(fields: &[&str], number: usize) -> Option<u64> {
    fields.get(number - 3)?.parse().ok()
}

/// Converts clock ticks to seconds.
#[allow(clippy::cast_precision_loss)] // seconds with two decimals
fn seconds(ticks: u64) -> f64 {
    let ticks_per_second = sysconf(nix::unistd::SysconfVar::CLK_TCK).max(1);
    ticks as f64 / ticks_per_second as f64
}

/// Returns a system limit or setting, or 0 if it is unknown.
fn sysconf(variable: nix::unistd::SysconfVar) -> libc::c_long {
    nix::unistd::sysconf(variable).ok().flatten().unwrap_or(0)
}

/// Returns the boot time of the host as Unix time, in seconds.
fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines()
        .find_map(|l| l.strip_prefix("btime ")?.trim().parse().ok())
}
