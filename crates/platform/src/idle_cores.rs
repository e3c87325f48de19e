//! Measures how much spare CPU capacity is available to this process, from `/proc`.

use std::fs;

#[derive(Default)]
pub struct IdleCores {
    last: Option<CpuTicks>,
}

/// CPU time since boot, summed over the cores that this process may run on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CpuTicks {
    cores: u32,
    /// Includes low-priority work, which yields the CPU on demand.
    idle: u64,
    total: u64,
}

impl IdleCores {
    /// Returns the average number of idle cores since the previous call. `None` on the first call,
    /// or without `/proc`.
    pub fn measure(&mut self) -> Option<f64> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let stat = fs::read_to_string("/proc/stat").ok()?;
        let now = CpuTicks::parse(&status, &stat)?;
        let before = self.last.replace(now)?;

        let idle = now.idle.saturating_sub(before.idle);
        let total = now.total.saturating_sub(before.total);
        (total > 0).then(|| f64::from(now.cores) * idle as f64 / total as f64)
    }
}

impl CpuTicks {
    /// Parses `/proc/self/status` and `/proc/stat`. See proc_pid_status(5) and proc_stat(5).
    fn parse(status: &str, stat: &str) -> Option<Self> {
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
        let mut ticks = Self::default();
        for line in stat.lines().filter_map(|line| line.strip_prefix("cpu")) {
            let (core, times) = line.split_once(' ')?;
            if !core.parse().is_ok_and(|core| is_listed(core, allowed)) {
                continue;
            }

            let times: Vec<u64> = times.split(' ').map_while(|time| time.parse().ok()).collect();
            let times = times.first_chunk()?;
            let [_user, nice, _system, idle, iowait, _irq, _soft_irq, _stolen] = *times;
            ticks.cores += 1;
            ticks.idle += nice + idle + iowait;
            ticks.total += times.iter().sum::<u64>();
        }
        Some(ticks)
    }
}

/// Returns whether `core` is in a list such as `0-3,8`.
fn is_listed(core: u32, list: &str) -> bool {
    list.trim().split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let Ok(first) = first.parse() else { return false };
        let Ok(last) = last.parse() else { return false };
        (first..=last).contains(&core)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cpus_of_this_process_count() {
        let stat = "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 1 2 3 4 5 6 7 8 9 9\ncpu1 0 0 0 500 0 0 0 0 0 0\n\
                    cpu2 0 0 0 20 0 0 0 0 0 0\ncpu10 100 0 0 0 0 0 0 0 0 0\nintr 7\n";
        let ticks = CpuTicks::parse("Name:\tx\nCpus_allowed_list:\t0,2-10\n", stat);
        assert_eq!(ticks, Some(CpuTicks { cores: 3, idle: 31, total: 156 }));
        assert_eq!(CpuTicks::parse("", stat), None);
    }
}
