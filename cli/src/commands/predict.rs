//! Implements `windlass predict`, which applies a trained model to the rows of a CSV file.

use windlass_common::exit::Exit;
use windlass_common::plan::RatingColumns;
use windlass_report::csv_row;
use windlass_worker::data::ratings::{RatingReader, key_of};
use windlass_worker::data::{self, BatchBuffer};
use windlass_worker::models::by_name;

use crate::args::PredictFlags;
use crate::config::{columns_in, note_columns};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::recommender::Recommender;
use crate::run_dir::model_file;
use crate::ui::format::{pluralize, rating};

/// The number of rows that are classified and written at once.
const BATCH_SIZE: u32 = 1000;

/// Prints the predicted class and its probability, or the predicted rating, for each row, as CSV.
///
/// # Errors
/// If the directory holds no finished run, or the file lacks a column that the model was trained on.
pub(crate) fn run(flags: &PredictFlags) -> Outcome<()> {
    let (plan, file) = model_file::find_built_in(&flags.run)?;
    if let Some(schema) = plan.ratings() {
        let columns = columns_in(&flags.data, &plan);
        return predict_ratings(flags, &columns, &Recommender::load(&file, &plan, schema.scale)?);
    }
    let parameters = model_file::load(&file, &plan)?;
    let classes = &plan.data.schema.classes;
    if plan.data.schema.features.is_empty() {
        let message =
            format!("the run in {} was not trained on a CSV file with named columns", flags.run.display());
        return Err(Failure::new(Exit::Input, message)
            .with_hint("use `windlass eval` to evaluate it on labeled data"));
    }
    let mut model = by_name(&plan.model.name).or_exit(Exit::Input)?;
    let rows = data::load_unlabeled(&plan, &flags.data).or_exit(Exit::Input)?;
    crate::ui::warn_about([&rows]);
    let (mut batch, mut probabilities) = (BatchBuffer::default(), Vec::new());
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

fn predict_ratings(flags: &PredictFlags, columns: &RatingColumns, model: &Recommender) -> Outcome<()> {
    let mut reader = RatingReader::open_pairs(&flags.data, columns).or_exit(Exit::Input)?;
    note_columns(&flags.data, &reader);
    // No prediction is printed before the whole file is known to be valid.
    let (mut text, mut unknown) = (csv_row(&["user", "item", "rating"]), 0_u64);
    while let Some(row) = reader.next_row().or_exit(Exit::Input)? {
        let (user, item) = (key_of(&row.user), key_of(&row.item));
        unknown += u64::from(!model.knows(user, item));
        text += &csv_row(&[row.user, row.item, rating(model.predict(user, item)).into()]);
    }
    if unknown > 0 {
        crate::ui::remark(&format!(
            "note: in {}, the user or the item is unknown, so only biases are used",
            pluralize(unknown, "row")
        ));
    }
    crate::ui::print(&text)
}
