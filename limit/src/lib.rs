//! Measures how fast a machine and its links allow a training to be, so that runs can be compared with that.

mod applying;
pub mod bare;
mod computing;
mod costs;
mod kept;
mod processor;

pub use costs::{has_limit, links_pushes_per_s, measure, together, whole_wire_s};
pub use kept::{Kept, keep, kept, location};
pub use processor::processor_time;
pub use windlass_common::records::Costs;
