//! Predicts ratings with a trained matrix factorization.

use std::path::Path;

use windlass_checkpoint::{TrainedRows, tables_path};
use windlass_common::exit::Exit;
use windlass_common::ids::TableId;
use windlass_common::metric::RMSE;
use windlass_common::plan::{Plan, RatingColumns, RatingScale};
use windlass_common::records::Metrics;
use windlass_process::{OrExit, Outcome};
use windlass_report::format::with_commas;
use windlass_worker::data::ratings::{
    RatingData, RatingReader, Ratings, adapt_columns, for_each_part, key_of,
};
use windlass_worker::data::{ReadRules, TableFile, TextFiles};
use windlass_worker::models::MatrixFactorization as Mf;

use super::family::{Emit, Prediction, Remark, Rows, SavedModel, TestResults, Unlabeled, as_warnings};
use crate::run_dir::model_file;

/// The parameters of the built-in recommender.
pub struct Recommender {
    pub(super) scale: RatingScale,
    pub(super) bias: f32,
    pub users: TrainedRows,
    pub items: TrainedRows,
}

impl Recommender {
    /// Loads a model file and the tables next to it.
    ///
    /// # Errors
    /// If a file is unreadable, or does not match the plan.
    pub fn load(file: &Path, plan: &Plan, scale: RatingScale) -> Outcome<Self> {
        Mf::of_plan(plan).or_exit(Exit::Input)?;
        let (bias, path) = (model_file::load(file, plan)?[0], tables_path(file));
        let read = |table: TableId| {
            TrainedRows::read(&path, &plan.model.tables[table.index()])
                .or_fail(Exit::Input, format!("could not load the embedding tables from {}", path.display()))
        };
        Ok(Self { scale, bias, users: read(Mf::USERS)?, items: read(Mf::ITEMS)? })
    }

    /// The standardized prediction. It is not clipped, so it also ranks the items beyond the top of the scale.
    pub fn score(&self, user: u64, item: u64) -> f32 {
        Mf::score(self.bias, self.users.get(user), self.items.get(item))
    }

    /// The predicted rating.
    fn rating(&self, user: u64, item: u64) -> f64 {
        self.scale.rating(self.score(user, item))
    }

    /// Whether both the user and the item have been trained.
    pub fn knows(&self, user: u64, item: u64) -> bool {
        self.users.get(user).is_some() && self.items.get(item).is_some()
    }

    /// The mean squared error on these ratings, and its root.
    pub(super) fn metrics(&self, Ratings { users, items, values }: &Ratings) -> Metrics {
        let predictions = users.iter().zip(items).map(|(&user, &item)| self.rating(user, item));
        let errors = predictions.zip(values).map(|(predicted, &rating)| predicted - f64::from(rating));
        let loss = errors.map(|error| error * error).sum::<f64>() / values.len() as f64;
        Metrics { accuracy: None, loss: Some(loss), metrics: [(RMSE.to_owned(), loss.sqrt())].into() }
    }
}

impl SavedModel for Recommender {
    fn plan_for_copy(&self, plan: &Plan, path: &Path) -> Option<Plan> {
        // Loading fails unless the fingerprint matches.
        let schema = plan.ratings().filter(|_| !plan.data.fingerprint.is_empty())?;
        RatingData::load(plan, schema, path).ok().map(|_| plan.clone())
    }

    fn evaluate(&self, plan: &Plan, rows: Rows<'_>, remark: Remark) -> Outcome<TestResults> {
        let (test, warnings) = match (rows, plan.ratings()) {
            (Rows::TestSetOf(path), Some(schema)) => {
                RatingData::load(plan, schema, path).and_then(|data| data.test.load_with_warnings())
            }
            (Rows::TestSetOf(path) | Rows::All(path), _) => {
                let (files, columns) = files_at(path, plan, remark)?;
                note_columns(&files[0], RatingReader::open(&files[0], &columns).ok(), remark);
                Ratings::read_parts(&files, &columns)
            }
        }
        .or_exit(Exit::Input)?;
        as_warnings(&warnings).iter().for_each(|text| remark(text));
        let unknown = test.users.iter().zip(&test.items).filter(|&(&user, &item)| !self.knows(user, item));
        Ok(TestResults {
            metrics: self.metrics(&test),
            examples: test.values.len() as u64,
            unknown: Some(unknown.count() as u64),
            ..TestResults::default()
        })
    }

    fn columns(&self, _plan: &Plan) -> Option<&'static [&'static str]> {
        Some(&["user", "item", "rating"])
    }

    fn predict(&self, plan: &Plan, rows: Unlabeled<'_>, remark: Remark, emit: Emit<'_>) -> Outcome<()> {
        let (path, id_column) = rows;
        let ((files, columns), mut unknown) = (files_at(path, plan, remark)?, 0);
        let first = RatingReader::open_pairs(&files[0], &columns);
        note_columns(
            &files[0],
            if files.len() == 1 { Some(first.or_exit(Exit::Input)?) } else { first.ok() },
            remark,
        );
        let mut carried = id_column.map(str::to_owned);
        for is_valid in [false, true] {
            let read = for_each_part(&files, &columns, false, |reader| {
                carried = carried.as_deref().map(|column| reader.carry(column)).transpose()?;
                while let Some(row) = reader.next_row()? {
                    if is_valid {
                        let (user, item) = (&row.user.into_owned(), &row.item.into_owned());
                        let [user_key, item_key] = [user, item].map(|id| key_of(id, ReadRules::of(plan)));
                        unknown += u64::from(!self.knows(user_key, item_key));
                        let rating = self.rating(user_key, item_key);
                        emit(reader.carried_cell().as_ref(), Prediction::Rating { user, item, rating });
                    }
                }
                Ok(())
            });
            read.or_exit(Exit::Input)?;
        }
        if unknown > 0 {
            let (count, rows) = (with_commas(unknown), if unknown == 1 { "row" } else { "rows" });
            remark(&format!(
                "note: in {count} {rows}, the user or the item is unknown, so only biases are used"
            ));
        }
        Ok(())
    }
}

/// The files to apply a model to, and the columns of the first.
fn files_at(path: &Path, plan: &Plan, remark: Remark) -> Outcome<(Vec<TableFile>, RatingColumns)> {
    let files = TextFiles::of_test(path, ReadRules::of(plan)).or_exit(Exit::Input)?;
    let columns = columns_in(&files[0], plan, remark);
    Ok((files, columns))
}

/// The columns with which to read a file that may have another layout than the plan's training file.
pub fn columns_in(file: &TableFile, plan: &Plan, remark: Remark) -> RatingColumns {
    let Some(schema) = plan.ratings() else { return RatingColumns::default() };
    let columns = adapt_columns(schema, file);
    let RatingColumns { user, item, rating } = &schema.columns;
    let flags = [(user, &columns.user), (item, &columns.item), (rating, &columns.rating)];
    if flags.iter().any(|(given, adapted)| given.is_some() && given != adapted) {
        remark(&format!(
            "note: the header of {} takes precedence over the column positions of the run {}",
            file.display(),
            plan.name
        ));
    }
    columns
}

/// Tells the user which columns of a file are read, if it could be opened.
pub fn note_columns(file: &Path, reader: Option<RatingReader<'_>>, remark: Remark) {
    if let Some(reader) = reader {
        remark(&format!("note: reading {} (columns: {})", file.display(), reader.describe_columns()));
    }
}
