//! Implements `windlass compare`: it runs the modes under equal conditions, and reports their run directories.

mod baselines;
mod rows;
mod setup;
#[cfg(test)]
mod tests;
mod tuning;

use std::sync::Arc;

use windlass_common::exit::Exit;

use crate::args::{CompareFlags, Given};
use crate::error::{Failure, Outcome};
use crate::hosts::Cluster;
use crate::launcher::signals::Interrupts;
use crate::reporting::{self, Study};
use setup::Setup;
use tuning::Search;

/// Runs `windlass compare`. A run that fails is a row of the report, and an error only if all do.
pub(super) async fn run(flags: CompareFlags, given: Given, cluster: Option<Arc<Cluster>>) -> Outcome<()> {
    let interrupts = &mut Interrupts::listen()?;
    let mut setup = interrupts.run_blocking(move || Setup::new(flags, &given)).await?;
    cluster.iter().try_for_each(|cluster| setup.place_on(cluster))?;
    let (mut search, mut rows) = (Search::default(), Vec::new());
    for group in &setup.groups {
        let tuned = search.tune(&setup, group, interrupts).await?;
        rows.extend(rows::plan(&setup, group, &tuned)?);
    }
    let mut study = Study {
        rows: rows::run(&setup, rows, interrupts).await?,
        target: setup.flags.target,
        sweep: setup.sweep(),
        search: search.summary(),
        warnings: search.into_warnings(),
        ..Study::default()
    };
    let has_result = study.rows.iter().any(|row| !row.is_baseline && row.has_result());
    match baselines::train(&setup, interrupts).await {
        Ok(baselines) => study.baselines = baselines,
        Err(failure) if failure.exit == Exit::Interrupted => return Err(failure),
        Err(failure) => study.warnings.push(format!("The baselines failed: {}.", failure.message())),
    }
    let comparison = interrupts.run_blocking(move || reporting::assemble(study)).await?;
    reporting::write(&comparison, &setup.out)?;
    if let Some(cluster) = cluster {
        cluster.produces(&setup.out);
        interrupts.race(cluster.end_run()).await?;
    }
    match has_result {
        true => Ok(()),
        false => Err(Failure::new(Exit::Run, "every run of the comparison has failed or diverged")
            .with_hint("the report gives the reason for each")),
    }
}
