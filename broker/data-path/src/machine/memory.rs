//! Finds how much memory this process may use. Defaults of memory limits are derived from it.

use std::fs;

/// Returns the memory of the machine or the limit of the container, whichever is less, in bytes. Returns `None` if the
/// system reports neither.
pub fn available() -> Option<u64> {
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| of_machine(&text));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let container =
        limit_files(&groups).into_iter().filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    machine.into_iter().chain(container).min()
}

fn of_machine(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Returns the paths of the files with the memory limits of this process: one for its control group, and one for each
/// parent group, for both versions of control groups. `groups` is the content of `/proc/self/cgroup`. In a container,
/// it names the container's own group `/`.
fn limit_files(groups: &str) -> Vec<String> {
    // A line such as `4:cpu,memory:/system.slice` names the group of version 1 for these controllers. The group of
    // version 2 has the number 0 and no controllers.
    let group_of = |controller: &str| {
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        lines.find(|(controllers, _)| controllers.split(',').any(|it| it == controller)).map_or("", |(_, group)| group)
    };
    let mut files = Vec::new();
    for (mount, mut group, limit) in [
        ("/sys/fs/cgroup", group_of(""), "memory.max"),
        ("/sys/fs/cgroup/memory", group_of("memory"), "memory.limit_in_bytes"),
    ] {
        loop {
            files.push(format!("{mount}{}/{limit}", group.trim_end_matches('/')));
            match group.rfind('/') {
                Some(at) => group = &group[..at],
                None => break,
            }
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_and_the_limits_of_the_process_are_found() {
        assert_eq!(of_machine("MemFree: 1 kB\nMemTotal:       16303428 kB\n"), Some(16_303_428 * 1024));
        assert_eq!(of_machine("nothing"), None);
        let groups = ["/system.slice/hermod.service", "/system.slice", ""];
        let files = limit_files("1:cpu:/x\n0::/system.slice/hermod.service\n");
        assert_eq!(files[..3], groups.map(|group| format!("/sys/fs/cgroup{group}/memory.max")));
        assert_eq!(files[3..], ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
        let files = limit_files("5:cpu,cpuacct:/x\n4:memory:/system.slice/hermod.service\n");
        assert_eq!(files[1..], groups.map(|group| format!("/sys/fs/cgroup/memory{group}/memory.limit_in_bytes")));
        assert!(available().is_some_and(|bytes| bytes > 1 << 20));
    }
}
