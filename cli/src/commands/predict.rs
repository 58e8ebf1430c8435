//! Implements `windlass predict`, which applies a trained model to the rows of a file.

use windlass_process::{Failure, Outcome, print, remark_once};
use windlass_report::csv_row;
use windlass_runs::evaluation::family::Prediction;
use windlass_runs::evaluation::load_model;
use windlass_runs::run_dir::model_file;

use crate::args::PredictFlags;
use crate::ui::format::rating;

/// The output is written in pieces of about this size.
const PIECE_BYTES: usize = 1 << 16;

/// Prints the predicted class and its probability, or the predicted number, for each row, as CSV.
///
/// # Errors
/// If the directory holds no finished run, or the file lacks a column that the model was trained on.
pub(crate) fn run(flags: &PredictFlags) -> Outcome<()> {
    let (plan, file) = model_file::find_built_in(&flags.run)?;
    if flags.probabilities && plan.is_regression() {
        return Err(Failure::usage("`--probabilities` requires a classifier").with_hint("remove the flag"));
    }
    let (model, classes) = (load_model(&file, &plan)?, &plan.data.schema.classes);
    let header = match model.columns(&plan) {
        Some(columns) => columns.iter().map(|&column| column.to_owned()).collect(),
        None => class_header(flags, classes),
    };
    let (mut text, mut printed) = (line(flags.id_column.as_ref(), header), Ok(()));
    model.predict(&plan, (&flags.data, flags.id_column.as_deref()), remark_once, &mut |id, prediction| {
        if printed.is_err() {
            return;
        }
        let cells = match prediction {
            Prediction::Probabilities(row) => class_cells(flags, classes, row),
            Prediction::Number(number) => vec![number.to_string()],
            Prediction::Rating { user, item, rating: value } => {
                vec![user.to_owned(), item.to_owned(), rating(value)]
            }
        };
        text += &line(id, cells);
        if text.len() >= PIECE_BYTES {
            printed = print(&std::mem::take(&mut text));
        }
    })?;
    printed.and_then(|()| print(&text))
}

/// A line of the output, which begins with the cell of `--id-column` if there is one.
fn line(id: Option<&String>, cells: Vec<String>) -> String {
    csv_row(&Vec::from_iter(id.cloned().into_iter().chain(cells)))
}

fn class_header(flags: &PredictFlags, classes: &[String]) -> Vec<String> {
    let each = classes.iter().filter(|_| flags.probabilities).map(|class| format!("probability_{class}"));
    ["class".to_owned(), "probability".to_owned()].into_iter().chain(each).collect()
}

fn class_cells(flags: &PredictFlags, classes: &[String], row: &[f32]) -> Vec<String> {
    // Ties go to the first class, as they do when accuracy is computed.
    let best = (0..row.len()).rev().max_by(|&a, &b| row[a].total_cmp(&row[b])).unwrap_or(0);
    // Click rates are too small for a fixed number of decimals.
    let each = row.iter().filter(|_| flags.probabilities).map(|probability| format!("{probability:?}"));
    [classes[best].clone(), format!("{:.4}", row[best])].into_iter().chain(each).collect()
}
