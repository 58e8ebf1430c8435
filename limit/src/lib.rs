//! Measures how fast a machine and its links allow a training to be, so that runs can be compared with that.

pub mod bare;
mod cache;
mod costs;
mod cpu;
mod gradient;
mod update;

pub use cache::{CachedCosts, cache_path, load_costs, save_costs};
pub use costs::{dense_wire_s, has_limit, links_pushes_per_s, measure, measure_combined_throughput};
pub use cpu::cpu_time;
pub use windlass_common::records::PushCpuCosts;
