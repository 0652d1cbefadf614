//! Memory, CPU and disk figures from the operating system. Most are available on Linux only.

use std::fs::read_to_string;
use std::path::Path;

/// The size of the file system that has `path`, or that would have it once it is created.
pub fn volume_bytes(path: &Path) -> Option<u64> {
    let path = std::path::absolute(path).ok()?;
    let volume = path
        .ancestors()
        .find_map(|path| rustix::fs::statvfs(path).ok())?;
    // Some network file systems report no size.
    Some(volume.f_blocks.saturating_mul(volume.f_frsize)).filter(|bytes| *bytes > 0)
}

/// The resident memory of this process.
pub fn resident_bytes() -> Option<u64> {
    read_size_field(Path::new("/proc/self/status"), "VmRSS:")
}

/// The resident memory without the pages of mapped files, such as the program itself, which the
/// kernel reclaims before it kills a process.
pub fn unreclaimable_bytes() -> Option<u64> {
    // Some sandboxes report only the total.
    read_size_field(Path::new("/proc/self/status"), "RssAnon:")
        .filter(|bytes| *bytes > 0)
        .or_else(resident_bytes)
}

/// CPU time of this process, user and system, in ticks of 10 ms.
pub fn cpu_ticks() -> Option<u64> {
    let stat = read_to_string("/proc/self/stat").ok()?;
    // The times are fields 14 and 15 of proc_pid_stat(5). Field 2, the name in parentheses, may
    // contain spaces, so counting starts after it, at field 3.
    let (_, after_name) = stat.rsplit_once(')')?;
    let times = after_name.split_whitespace().skip(14 - 3).take(2);
    times.map(|ticks| ticks.parse::<u64>().ok()).sum()
}

/// The least of the machine's memory and the limits of the control groups that the process is in.
pub fn memory_limit_bytes() -> Option<u64> {
    memory_limit_under(Path::new("/"))
}

/// Implements [`memory_limit_bytes`] for the file system at `root`, which tests can replace.
fn memory_limit_under(root: &Path) -> Option<u64> {
    let groups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    groups
        .lines()
        .filter_map(|line| cgroup_limit_bytes(root, line))
        .chain(read_size_field(&root.join("proc/meminfo"), "MemTotal:"))
        .min()
}

/// The memory limit of the control group (version 1 or 2) in a line of `/proc/self/cgroup`.
///
/// The group's ancestors are read too, because their limits also apply, and because a container may
/// have its own group mounted as the root.
fn cgroup_limit_bytes(root: &Path, line: &str) -> Option<u64> {
    let (_hierarchy, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(":/")?;
    // The line of a version 2 group names no controllers.
    let (mount, files): (_, &[_]) = if controllers.is_empty() {
        ("sys/fs/cgroup", &["memory.max", "memory.high"])
    } else if controllers.split(',').any(|name| name == "memory") {
        ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
    } else {
        return None;
    };
    Path::new(group)
        .ancestors()
        .flat_map(|group| {
            files
                .iter()
                .map(move |file| root.join(mount).join(group).join(file))
        })
        .filter_map(|path| read_to_string(path).ok()?.trim().parse().ok())
        .min()
}

/// Reads a line such as `MemTotal: 8 kB` from a file, and returns its value in bytes.
fn read_size_field(file: &Path, key: &str) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    value
        .strip_suffix("kB")?
        .trim()
        .parse::<u64>()
        .ok()?
        .checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, text, bytes) in [
            ("proc/meminfo", "MemTotal:   8 kB\n", 8192),
            ("proc/self/cgroup", "3:memory:/docker/c\n0::/a/b\n", 8192),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/other/memory.max", "1\n", 8192),
            ("sys/fs/cgroup/a/memory.max", "5000\n", 5000),
            ("sys/fs/cgroup/a/b/memory.high", "4000\n", 4000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n", 3000),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(memory_limit_under(root.path()), Some(bytes), "{file}");
        }
    }
}
