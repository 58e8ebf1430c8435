//! Reads figures of the machine, such as stolen time, and computes medians.

/// Processor time of the whole machine so far, and the part of it that the hypervisor gave to other machines,
/// in clock ticks. `None` if the system does not tell.
pub fn stolen() -> Option<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let line = text.lines().find_map(|l| l.strip_prefix("cpu "))?;
    let ticks: Vec<u64> = line.split_whitespace().filter_map(|t| t.parse().ok()).collect();
    Some((ticks.iter().take(8).sum(), *ticks.get(7)?))
}

/// Prints the fraction of the CPU time that has been stolen since an earlier reading.
pub fn print_steal_since(before: Option<(u64, u64)>) {
    if let Some(((total, stolen), (total_before, stolen_before))) = stolen().zip(before) {
        let fraction = (stolen - stolen_before) as f64 / (total - total_before).max(1) as f64;
        println!("stolen time {:.1} %", fraction * 100.0);
    }
}

/// The size of the largest cache of the first processor, in bytes. `None` if the system does not tell.
pub fn last_cache_bytes() -> Option<usize> {
    let caches = std::fs::read_dir("/sys/devices/system/cpu/cpu0/cache").ok()?;
    let sizes = caches.filter_map(|cache| std::fs::read_to_string(cache.ok()?.path().join("size")).ok());
    let kibibytes = sizes.filter_map(|size| size.trim().strip_suffix('K')?.parse::<usize>().ok());
    Some(kibibytes.max()? << 10)
}

/// The value in the middle, or the mean of the two in the middle.
///
/// # Panics
/// If there is none.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { f64::midpoint(sorted[middle - 1], sorted[middle]) }
}

/// Median, minimum and maximum as a text.
pub fn spread(values: &[f64]) -> String {
    let (min, max) =
        values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), |(a, b), &v| (a.min(v), b.max(v)));
    format!("{:.3} ({min:.3} to {max:.3})", median(values))
}
