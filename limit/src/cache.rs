//! Saves the measured costs of a push in the user's cache directory, for later runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use windlass_common::plan::Plan;
use windlass_common::records::PushCpuCosts;

use crate::costs::has_limit;

/// A cache entry with the measured costs of a push.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CachedCosts {
    /// The CPU time for each stage of a push.
    pub costs: PushCpuCosts,
    /// The number of cores of the machine that was measured.
    pub cores: usize,
    /// When the costs were measured, in microseconds since the Unix epoch.
    pub at_us: u64,
}

/// Returns the path of the cache file, which is `windlass/limits.json` in `$XDG_CACHE_HOME` or else in
/// `~/.cache`. Returns `None` if neither directory is known.
pub fn cache_path() -> Option<PathBuf> {
    let env_path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = env_path("XDG_CACHE_HOME").or_else(|| Some(env_path("HOME")?.join(".cache")))?;
    Some(cache.join("windlass").join("limits.json"))
}

/// Builds a key from the model, the data, the cluster, the optimizer, the codecs and the transport.
/// Modes share an entry.
fn cache_key(plan: &Plan, cores: usize) -> String {
    let (cluster, training, codecs) = (&plan.cluster, &plan.training, &plan.codecs);
    let transport = if plan.uses_shared_memory() { "shared memory" } else { "QUIC" };
    format!(
        "{} of data {} with noise {}, batch {}, {} workers of {} threads, {} shards, {}, {} up, {} down, {cores} cores, {transport}",
        plan.model.name,
        plan.data.fingerprint,
        plan.clients.feature_noise,
        training.batch,
        cluster.workers,
        training.compute_threads,
        cluster.shards(),
        plan.server_optimizer(),
        codecs.push,
        codecs.pull
    )
}

fn read_cache(file: &Path) -> BTreeMap<String, CachedCosts> {
    let text = fs::read_to_string(file).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

/// Saves the costs of a push for this plan, replacing any entry for an equivalent plan.
///
/// # Errors
/// If the file cannot be written.
pub fn save_costs(file: &Path, plan: &Plan, cached: CachedCosts) -> std::io::Result<()> {
    let mut all = read_cache(file);
    all.insert(cache_key(plan, cached.cores), cached);
    let text = serde_json::to_string_pretty(&all).map_err(std::io::Error::other)?;
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    let temporary = file.with_extension("json.new");
    fs::write(&temporary, text + "\n")?;
    fs::rename(&temporary, file)
}

/// Loads the cached costs for an equivalent plan on a machine with `cores` cores. Returns `None` if there are
/// none, or if these costs do not limit the plan's throughput. An unreadable file is treated as empty.
pub fn load_costs(file: &Path, plan: &Plan, cores: usize) -> Option<CachedCosts> {
    has_limit(plan).then(|| read_cache(file).remove(&cache_key(plan, cores)))?
}
