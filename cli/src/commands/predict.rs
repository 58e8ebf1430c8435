//! Implements `windlass predict`, which applies a trained model to the rows of a file.

use windlass_common::exit::Exit;
use windlass_common::plan::{Plan, RatingColumns};
use windlass_report::csv_row;
use windlass_worker::data::hashed::ExampleSource;
use windlass_worker::data::ratings::{RatingReader, key_of};
use windlass_worker::data::{self, BatchBuffer, TextFiles};
use windlass_worker::models::by_name;

use crate::args::PredictFlags;
use crate::config::{columns_in, note_columns};
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::hashed::TrainedHashed;
use crate::evaluation::recommender::Recommender;
use crate::run_dir::model_file;
use crate::ui::format::{pluralize, rating};

/// The number of rows that are classified and written at once.
const BATCH_SIZE: u32 = 1000;

/// Prints the predicted class and its probability, or the predicted number, for each row, as CSV.
///
/// # Errors
/// If the directory holds no finished run, or the file lacks a column that the model was trained on.
pub(crate) fn run(flags: &PredictFlags) -> Outcome<()> {
    let (plan, file) = model_file::find_built_in(&flags.run)?;
    if flags.probabilities && plan.is_regression() {
        return Err(Failure::usage("`--probabilities` requires a classifier").with_hint("remove the flag"));
    }
    if plan.hashed().is_some() {
        return predict_hashed(flags, &plan, &TrainedHashed::load(&file, &plan)?);
    }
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
    let (rows, ids) =
        data::load_unlabeled_with_ids(&plan, &flags.data, flags.id_column.as_deref()).or_exit(Exit::Input)?;
    crate::ui::warn_about([&rows]);
    let (mut batch, mut probabilities) = (BatchBuffer::default(), Vec::new());
    crate::ui::print(&class_header(flags, classes))?;
    let count = u32::try_from(rows.len()).expect("row indices fit in 32 bits");
    for start in (0..count).step_by(BATCH_SIZE as usize) {
        rows.gather(&(start..count.min(start + BATCH_SIZE)).collect::<Vec<_>>(), &mut batch);
        probabilities.clear();
        model.probabilities(&parameters, batch.batch(), &mut probabilities);
        let mut text = String::new();
        for (index, row) in (start as usize..).zip(probabilities.chunks_exact(classes.len())) {
            text += &line(ids.get(index), class_cells(flags, classes, row));
        }
        crate::ui::print(&text)?;
    }
    Ok(())
}

/// A line of the output, which begins with the cell of `--id-column` if there is one.
fn line(id: Option<&String>, cells: impl IntoIterator<Item = String>) -> String {
    csv_row(&Vec::from_iter(id.cloned().into_iter().chain(cells)))
}

fn class_header(flags: &PredictFlags, classes: &[String]) -> String {
    let each = classes.iter().filter(|_| flags.probabilities).map(|class| format!("probability_{class}"));
    line(flags.id_column.as_ref(), ["class".to_owned(), "probability".to_owned()].into_iter().chain(each))
}

fn class_cells(flags: &PredictFlags, classes: &[String], row: &[f32]) -> Vec<String> {
    // Ties go to the first class, as they do when accuracy is computed.
    let best = (0..row.len()).rev().max_by(|&a, &b| row[a].total_cmp(&row[b])).unwrap_or(0);
    // Click rates are too small for a fixed number of decimals.
    let each = row.iter().filter(|_| flags.probabilities).map(|probability| format!("{probability:?}"));
    [classes[best].clone(), format!("{:.4}", row[best])].into_iter().chain(each).collect()
}

fn predict_hashed(flags: &PredictFlags, plan: &Plan, trained: &TrainedHashed) -> Outcome<()> {
    let (classes, target) = (&plan.data.schema.classes, plan.hashed().and_then(|hashed| hashed.target));
    if flags.id_column.is_some() && plan.hashed().is_some_and(|hashed| hashed.libsvm) {
        return Err(
            Failure::usage("`--id-column` cannot be used with a LIBSVM file").with_hint("remove the flag")
        );
    }
    let source = ExampleSource::Unlabeled(
        TextFiles::of_test(&flags.data).or_exit(Exit::Input)?,
        flags.id_column.clone(),
    );
    // No prediction is printed before all files are known to be valid.
    source.read(plan, &mut |_, _| {}).or_exit(Exit::Input)?;
    let mut printed = crate::ui::print(&match target {
        Some(_) => line(flags.id_column.as_ref(), ["prediction".to_owned()]),
        None => class_header(flags, classes),
    });
    let read = source.read(plan, &mut |batch, ids| {
        let mut text = String::new();
        for (index, scores) in trained.scores(batch).chunks_exact_mut(trained.model.outputs()).enumerate() {
            trained.model.activate(scores, 0.0);
            let cells = match (target, &*scores) {
                (Some([mean, deviation]), _) => {
                    vec![((mean + deviation * f64::from(scores[0])) as f32).to_string()]
                }
                (None, &[second]) => class_cells(flags, classes, &[1.0 - second, second]),
                (None, probabilities) => class_cells(flags, classes, probabilities),
            };
            text += &line(ids.get(index), cells);
        }
        if printed.is_ok() {
            printed = crate::ui::print(&text);
        }
    });
    trained.warnings().iter().for_each(|warning| crate::ui::remark(warning));
    read.or_exit(Exit::Input).and(printed)
}

fn predict_ratings(flags: &PredictFlags, columns: &RatingColumns, model: &Recommender) -> Outcome<()> {
    let mut reader = RatingReader::open_pairs(&flags.data, columns).or_exit(Exit::Input)?;
    note_columns(&flags.data, &reader);
    flags.id_column.iter().try_for_each(|column| reader.carry(column)).or_exit(Exit::Input)?;
    // No prediction is printed before the whole file is known to be valid.
    let (mut text, mut unknown) =
        (line(flags.id_column.as_ref(), ["user", "item", "rating"].map(String::from)), 0_u64);
    while let Some(row) = reader.next_row().or_exit(Exit::Input)? {
        let (user, item) = (key_of(&row.user), key_of(&row.item));
        unknown += u64::from(!model.knows(user, item));
        let cells = [row.user.into_owned(), row.item.into_owned(), rating(model.predict(user, item))];
        text += &line(reader.carried_cell().as_ref(), cells);
    }
    if unknown > 0 {
        crate::ui::remark(&format!(
            "note: in {}, the user or the item is unknown, so only biases are used",
            pluralize(unknown, "row")
        ));
    }
    crate::ui::print(&text)
}
