//! Measures CPU steal: the fraction of CPU time that the hypervisor gave to other virtual machines.

/// CPU time of the whole machine, in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuTicks {
    /// The ticks since boot that the hypervisor gave to other virtual machines.
    stolen: u64,
    /// All ticks since boot, including idle and stolen ones.
    total: u64,
}

impl CpuTicks {
    /// Reads the current tick counters. Returns `None` on systems without /proc/stat.
    pub fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    /// Reads the first line of /proc/stat: user, nice, system, idle, iowait, irq, softirq, steal. The guest
    /// times that follow are included in user and nice.
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.lines().next()?.split_ascii_whitespace();
        if words.next() != Some("cpu") {
            return None;
        }
        let ticks: Vec<u64> = words.take(8).map(|word| word.parse().ok()).collect::<Option<_>>()?;
        Some(Self { stolen: *ticks.get(7)?, total: ticks.iter().sum() })
    }

    /// The fraction of the time since `earlier` that was stolen, 0 to 1; `None` if no time has passed.
    pub fn stolen_fraction_since(self, earlier: Self) -> Option<f64> {
        let all = self.total.checked_sub(earlier.total).filter(|&all| all > 0)?;
        let stolen = self.stolen.checked_sub(earlier.stolen)?;
        Some(stolen as f64 / all as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_line_is_parsed() {
        let text = "cpu  100 1 20 300 4 0 5 70 9 9\ncpu0 1 2 3 4 5 6 7 8 9 10\nintr 5\n";
        assert_eq!(CpuTicks::parse(text), Some(CpuTicks { stolen: 70, total: 500 }));
        for text in ["", "cpu0 1 2 3 4 5 6 7 8\n", "cpu 1 2 3\n", "cpu 1 2 3 4 5 6 7 x\n"] {
            assert_eq!(CpuTicks::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn the_fraction_covers_the_time_between_two_readings() {
        let (before, after) = (CpuTicks { stolen: 70, total: 500 }, CpuTicks { stolen: 80, total: 700 });
        assert_eq!(after.stolen_fraction_since(before), Some(0.05));
        assert_eq!(after.stolen_fraction_since(after), None);
        assert_eq!(before.stolen_fraction_since(after), None);
    }
}
