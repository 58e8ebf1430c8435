//! Measures the peak training throughput that a machine and its links allow, as a baseline for real runs.
//!
//! `measure` returns the `PushCpuCosts` of a plan: the CPU time for one gradient, for its transfer over the run's
//! transport, and for the codecs and the update. The benchmarks use the same models, codecs and
//! parameter store as a run, but not its protocol. `has_limit` reports whether these costs bound a plan's
//! throughput.
//!
//! A measurement takes several seconds, so `save_costs` and `load_costs` cache the result as `CachedCosts`.

mod cache;
mod costs;
mod gradient;
mod timing;
mod update;
mod wire;

pub use cache::{CachedCosts, cache_path, load_costs, save_costs};
pub use costs::{has_limit, links_pushes_per_s, measure, measure_combined_throughput};
pub use timing::{ExchangeTimes, cpu_time, measure_concurrently};
pub use wire::{PayloadSizes, resident_buffer};
