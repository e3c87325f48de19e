//! Reads the standard `process_*` metrics from `/proc`.

use std::fs;

/// Linux's `USER_HZ`, the unit of times in `/proc`. It is 100 on every supported architecture,
/// whatever the kernel's timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessStats {
    pub resident_bytes: u64,
    /// User plus system time.
    pub cpu_seconds: f64,
    pub open_fds: u64,
    pub max_fds: u64,
    /// Unix time.
    pub start_time_seconds: f64,
}

impl ProcessStats {
    /// Reads the current values. A value that is unavailable is 0.
    pub fn collect() -> Self {
        let text = |path| fs::read_to_string(path).unwrap_or_default();
        let times = parse_times(&text("/proc/self/stat")).unwrap_or_default();
        let boot_seconds = parse_boot_seconds(&text("/proc/stat")).unwrap_or_default();
        Self {
            resident_bytes: parse_resident_bytes(&text("/proc/self/status")).unwrap_or_default(),
            cpu_seconds: times.cpu_seconds,
            open_fds: fs::read_dir("/proc/self/fd")
                // Exclude the descriptor that lists the directory.
                .map_or(0, |fds| (fds.count() as u64).saturating_sub(1)),
            max_fds: parse_max_fds(&text("/proc/self/limits")).unwrap_or_default(),
            start_time_seconds: boot_seconds + times.start_seconds_after_boot,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct ProcessTimes {
    cpu_seconds: f64,
    start_seconds_after_boot: f64,
}

/// Parses `/proc/self/stat`. See proc_pid_stat(5), which numbers the fields from 1.
fn parse_times(stat: &str) -> Option<ProcessTimes> {
    // Field 2 is the command name in parentheses, and may itself contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
    let ticks = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let user = ticks(14)?;
    let system = ticks(15)?;
    let start = ticks(22)?;
    Some(ProcessTimes {
        cpu_seconds: (user + system) as f64 / TICKS_PER_SECOND,
        start_seconds_after_boot: start as f64 / TICKS_PER_SECOND,
    })
}

fn parse_boot_seconds(stat: &str) -> Option<f64> {
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    line.trim().parse::<u64>().ok().map(|seconds| seconds as f64)
}

fn parse_resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1024)
}

/// Returns the soft limit from `/proc/self/limits`.
fn parse_max_fds(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    match line.split_ascii_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_kernel_are_parsed() {
        let stat = "12 (a) b (c) S 1 12 12 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 4 0 900 1 2 3";
        let expected = ProcessTimes { cpu_seconds: 2.0, start_seconds_after_boot: 9.0 };
        assert_eq!(parse_times(stat), Some(expected));
        assert_eq!(parse_boot_seconds("cpu 1 2\nbtime 1700000000\nx 1\n"), Some(1_700_000_000.0));
        assert_eq!(parse_resident_bytes("VmHWM:\t9 kB\nVmRSS:\t    12 kB\n"), Some(12_288));
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files   1024  4096  files\n";
        assert_eq!(parse_max_fds(limits), Some(1024));
    }

    #[test]
    fn incomplete_files_cause_no_panic() {
        assert_eq!(parse_times("12 (a) S 1"), None);
        assert_eq!(parse_times(""), None);
        assert_eq!(parse_boot_seconds("btime"), None);
        assert_eq!(parse_resident_bytes("VmRSS: 1 MB"), None);
        assert_eq!(parse_max_fds("Max open files"), None);
    }

    #[test]
    fn this_process_is_observed() {
        let process = ProcessStats::collect();
        assert!(process.resident_bytes > 100_000);
        assert!(process.open_fds >= 3 && process.max_fds >= process.open_fds);
        assert!(process.start_time_seconds > 1.5e9);
    }
}
