//! Implements `windlass predict`, which classifies the rows of a CSV file with a trained model.

use windlass_common::exit::Exit;
use windlass_report::csv_row;
use windlass_worker::data::{self, Gathered};
use windlass_worker::models::by_name;

use crate::args::PredictFlags;
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::dataset;
use crate::run_dir::model_file;

/// The number of rows that are classified and written at once.
const BATCH_SIZE: u32 = 1000;

/// Prints the predicted class and its probability for each row, as CSV.
///
/// # Errors
/// If the directory holds no finished run, or the file lacks a column that the model was trained on.
pub(crate) fn run(flags: &PredictFlags) -> Outcome<()> {
    let (plan, parameters) = model_file::load_built_in(&flags.run)?;
    let classes = &plan.data.schema.classes;
    if plan.data.schema.features.is_empty() {
        let message =
            format!("the run in {} was not trained on a CSV file with named columns", flags.run.display());
        return Err(Failure::new(Exit::Input, message)
            .with_hint("use `windlass eval` to evaluate it on labeled data"));
    }
    let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    let rows = data::unlabelled(&plan, &flags.data).or_exit(Exit::Input)?;
    dataset::warn([&rows]);
    let (mut batch, mut probabilities) = (Gathered::default(), Vec::new());
    crate::ui::print(&csv_row(&["class", "probability"]))?;
    let count = u32::try_from(rows.len()).expect("row indices fit in 32 bits");
    for start in (0..count).step_by(BATCH_SIZE as usize) {
        rows.gather(&(start..count.min(start + BATCH_SIZE)).collect::<Vec<_>>(), &mut batch);
        probabilities.clear();
        model.probabilities(&parameters, batch.batch(), &mut probabilities);
        let mut text = String::new();
        for row in probabilities.chunks_exact(classes.len()) {
            // Ties go to the first class, as they do when accuracy is computed.
            let best = (0..row.len()).rev().max_by(|&a, &b| row[a].total_cmp(&row[b])).unwrap_or(0);
            text += &csv_row(&[&classes[best], &format!("{:.4}", row[best])]);
        }
        crate::ui::print(&text)?;
    }
    Ok(())
}
