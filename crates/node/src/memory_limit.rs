//! Finds the memory limits that apply to this process.
//!
//! A node that outgrows its limit can be OOM-killed or fail to allocate, so it has to size its
//! memory budget at startup. A limit can come from a cgroup, an rlimit or the machine's physical
//! memory. Each counts different things, so each needs a different amount of headroom.

use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};
use tollkeeper_platform::macos::sysctl_u64;

use super::allocator;

/// Rust's default stack size for a spawned thread.
const STACK_BYTES: u64 = 2 << 20;

/// How many threads a node runs besides the frontend threads, including short-lived ones.
const BACKGROUND_THREADS: u64 = 12;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemoryLimit {
    /// How log messages refer to this limit.
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The largest memory budget that leaves enough headroom under this limit.
    pub(super) safe_bytes: u64,
    /// True for a cgroup limit or an rlimit, which the kernel enforces on this process. False for
    /// physical memory, which is only a guide because other processes share it.
    pub(super) is_hard: bool,
}

/// The part of a limit that the budget must stay within.
#[derive(Clone, Copy)]
struct SafePart {
    /// What the limit counts besides the budget.
    overhead_bytes: u64,
    /// The percentage of the rest.
    percent: u64,
}

impl MemoryLimit {
    fn hard(name: &str, bytes: u64, safe: SafePart) -> Self {
        let safe_bytes = bytes.saturating_sub(safe.overhead_bytes) / 100 * safe.percent;
        Self { name: name.to_owned(), bytes, safe_bytes, is_hard: true }
    }
}

/// Returns every limit that can be found, for a node with this many frontend threads.
pub(super) fn limits(threads: u64) -> Vec<MemoryLimit> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();

    // A cgroup is also charged for socket buffers and dirty file pages.
    let safe = SafePart { overhead_bytes: 0, percent: 75 };
    let cgroup = |(file, bytes)| MemoryLimit::hard(&format!("the cgroup's {file}"), bytes, safe);
    let mut all: Vec<MemoryLimit> = cgroup_limits(&read).into_iter().map(cgroup).collect();

    // Rlimits count memory that is mapped, even if it is never touched, such as whole stacks. The
    // address space limit also counts memory-mapped snapshots.
    let stacks = (threads + BACKGROUND_THREADS) * STACK_BYTES;
    let mapped = process_status_bytes(&["VmSize"]).unwrap_or_default() + allocator::wasted_bytes();
    if let Some(bytes) = getrlimit(Resource::Data).current {
        let safe = SafePart { overhead_bytes: stacks, percent: 80 };
        all.push(MemoryLimit::hard("the limit of data (ulimit -d)", bytes, safe));
    }
    if let Some(bytes) = getrlimit(Resource::As).current {
        let safe = SafePart { overhead_bytes: stacks + mapped, percent: 60 };
        all.push(MemoryLimit::hard("the limit of address space (ulimit -v)", bytes, safe));
    }

    let physical = read("/proc/meminfo".as_ref()).and_then(|text| field_bytes(&text, "MemTotal"));
    if let Some(bytes) = physical.or_else(|| sysctl_u64("hw.memsize")) {
        let safe = SafePart { overhead_bytes: 0, percent: 50 };
        let limit = MemoryLimit::hard("the machine's memory", bytes, safe);
        all.push(MemoryLimit { is_hard: false, ..limit });
    }
    all
}

/// Returns this process's anonymous memory, resident or swapped out. `None` without `/proc`.
pub(super) fn anonymous_resident_bytes() -> Option<u64> {
    process_status_bytes(&["RssAnon", "VmSwap"])
}

fn process_status_bytes(fields: &[&str]) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(fields.iter().filter_map(|name| field_bytes(&status, name)).sum())
}

/// Parses a line such as `MemTotal: 16384 kB` and returns the value in bytes.
fn field_bytes(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the name and value of each memory limit on this process's cgroup (v1 or v2) and on its
/// ancestors, whose limits apply too.
fn cgroup_limits(read: &dyn Fn(&Path) -> Option<String>) -> Vec<(&'static str, u64)> {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mounts = read(Path::new("/proc/self/mountinfo")).unwrap_or_default();

    let mut limits = Vec::new();
    for (mount_point, directory) in mounts.lines().filter_map(|mount| find_cgroup(mount, &groups)) {
        for directory in
            directory.ancestors().take_while(|ancestor| ancestor.starts_with(&mount_point))
        {
            for file in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
                // "max" means unlimited. It fails to parse and is skipped.
                let bytes = read(&directory.join(file)).and_then(|text| text.trim().parse().ok());
                limits.extend(bytes.map(|bytes: u64| (file, bytes)));
            }
        }
        // cgroup v1 also reports the limits of ancestors that are not visible in the mount.
        let name = "hierarchical_memory_limit";
        let stat = read(&directory.join("memory.stat")).unwrap_or_default();
        let bytes = stat.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        limits.extend(bytes.map(|bytes: u64| (name, bytes)));
    }
    limits
}

/// Returns the mount point and the directory of this process's cgroup under it, or `None` if the
/// mount is not a cgroup hierarchy that can limit memory.
///
/// `mount` is one line of `/proc/self/mountinfo`. `groups` is all of `/proc/self/cgroup`. See
/// proc_pid_mountinfo(5) and cgroups(7).
fn find_cgroup(mount: &str, groups: &str) -> Option<(PathBuf, PathBuf)> {
    let (location, filesystem) = mount.split_once(" - ")?;
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let is_version_2 = filesystem.starts_with("cgroup2 ");
    let controls_memory =
        is_version_2 || has_memory(filesystem.strip_prefix("cgroup ")?.rsplit(' ').next()?);
    if !controls_memory {
        return None;
    }

    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        (if is_version_2 { controllers.is_empty() } else { has_memory(controllers) })
            .then_some(path)
    })?;

    let mut fields = location.split(' ').skip(3);
    let root = fields.next()?;
    let mount_point = PathBuf::from(fields.next()?);
    // A container may see its own cgroup as the root, under a different path. If the prefix does
    // not match, use the mount point itself.
    let directory = mount_point.join(Path::new(group).strip_prefix(root).unwrap_or("".as_ref()));
    Some((mount_point, directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn min_limit(files: &[(&str, &str)]) -> Option<(&'static str, u64)> {
        let read = |path: &Path| {
            files.iter().find(|(name, _)| path == Path::new(name)).map(|file| file.1.to_owned())
        };
        cgroup_limits(&read).into_iter().min_by_key(|(_, bytes)| *bytes)
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_holds() {
        let mut files = vec![
            ("/proc/self/cgroup", "0::/pods/a\n"),
            ("/proc/self/mountinfo", "1 2 0:3 / /sys/fs/cgroup rw shared:4 - cgroup2 none rw\n"),
            ("/sys/fs/cgroup/pods/a/memory.max", "max\n"),
            ("/sys/fs/cgroup/pods/b/memory.max", "1\n"),
            ("/sys/fs/memory.max", "1\n"),
        ];
        assert_eq!(min_limit(&files), None);
        files.push(("/sys/fs/cgroup/pods/memory.max", "500\n"));
        assert_eq!(min_limit(&files), Some(("memory.max", 500)));
        files.push(("/sys/fs/cgroup/pods/a/memory.high", "400\n"));
        assert_eq!(min_limit(&files), Some(("memory.high", 400)));
    }

    #[test]
    fn a_container_finds_its_group_of_the_first_version() {
        let mut files = vec![
            ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/c\n0::/\n"),
            (
                "/proc/self/mountinfo",
                "1 2 0:3 /x /c/cpu ro - cgroup cgroup rw,cpu\n\
                 1 2 0:4 /docker/c /c/memory ro - cgroup cgroup rw,memory\n",
            ),
            ("/c/memory/memory.limit_in_bytes", "900\n"),
        ];
        assert_eq!(min_limit(&files), Some(("memory.limit_in_bytes", 900)));
        files.push(("/c/memory/memory.stat", "rss 1\nhierarchical_memory_limit 800\n"));
        assert_eq!(min_limit(&files), Some(("hierarchical_memory_limit", 800)));
        assert_eq!(field_bytes("MemTotalX: 1 kB\nMemTotal:  2 kB\n", "MemTotal"), Some(2048));
    }
}
