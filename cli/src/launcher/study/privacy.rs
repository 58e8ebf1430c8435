//! Tells the organizer how much privacy a run and its study have spent.

use windlass_common::plan::Plan;
use windlass_process::remark;
use windlass_runs::run_dir::privacy;

use super::run_flags::RunFlags;

/// Reports the ε of a run that has ended in any way, and that of all runs together.
pub(super) fn report_spent(run: &RunFlags, plan: &Plan) {
    let Some(spent) = privacy::spent(&run.directory, plan) else { return };
    remark(&format!("privacy spent: {spent}"));
    let mut runs = run.roster.runs().to_vec();
    if !runs.contains(&run.name) {
        runs.push(run.name.clone());
    }
    match privacy::spent_by_all(&run.flags.study, &runs, spent.delta) {
        Ok(_) if runs.len() == 1 => {}
        Ok(total) => remark(&format!("privacy spent by all {} runs of the study: {total}", runs.len())),
        Err(name) => remark(&format!(
            "warning: no ε holds for the study as a whole, because the run {name} has no record of \
             differential privacy [privacy-across-runs]"
        )),
    }
}
