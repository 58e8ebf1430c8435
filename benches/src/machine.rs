//! Reads figures of the machine, such as stolen time, and computes medians.

pub use windlass_process::CpuTicks;

/// Prints the fraction of the CPU time that has been stolen since an earlier reading.
pub fn print_steal_since(before: Option<CpuTicks>) {
    if let Some(fraction) = before.and_then(|before| CpuTicks::now()?.stolen_fraction_since(before)) {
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
