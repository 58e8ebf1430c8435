//! Describes the data of a new run with hashed features in its plan.

use std::path::Path;

use windlass_common::exit::Exit;
use windlass_common::plan::{HashedSchema, Partition, Plan, RowList};
use windlass_process::{Failure, OrExit, Outcome, remark_once, shell};
use windlass_runs::evaluation::SAMPLE_ROWS_MAX;
use windlass_runs::evaluation::memo::Memo;
use windlass_worker::data::hashed::{LabelKind, Scan, digest, scan};
use windlass_worker::data::{
    ColumnKind, DataError, Extent, FileKind, Hashing, InferredColumn, ReadRules, TEST_ONE_IN, TextFiles,
    preview_names,
};
use xxhash_rust::xxh3::xxh3_64;

use super::run_config::RunConfig;
use super::table::{Table, list, note_if_named_like_ids, note_row_number, select_all, warn_if_similar};
use crate::args::{Flag, ScaleFlag, Task};
use crate::ui::format::{pluralize, with_commas};

/// The plan lists the rows of `--validation`, and has a limited size.
const VALIDATION_MAX: u64 = 2_000_000;
/// The number of features in a worker's shuffle buffer. Each takes 12 bytes.
const SHUFFLE_FEATURES: u64 = 1 << 20;
/// The flags that need a table with columns.
const COLUMN_FLAGS: [Flag; 5] =
    [Flag::LabelColumn, Flag::DropColumn, Flag::Categorical, Flag::Missing, Flag::Decimal];

impl RunConfig {
    /// Sets the schema, the number of examples and the fingerprint. Returns the mean squared norm of a row's features.
    pub(super) fn scan_hashed_data(&self, plan: &mut Plan, path: &Path) -> Outcome<f64> {
        static SCANS: Memo<Scan> = Memo::new();
        let Some(mut table) = Table::open(plan, path, !self.given.has(Flag::LabelColumn))? else {
            if let Err(reason @ DataError::Invalid { .. }) =
                TextFiles::require(path, None, ReadRules::of(plan))
            {
                return Err(Failure::of(Exit::Input, reason));
            }
            let message =
                format!("the model {} needs a table, and {} has none", plan.model.name, path.display());
            return Err(Failure::new(Exit::Input, message).with_hint(
                "pass `--data` with a CSV, TSV, LIBSVM or Parquet file, or a directory of such files",
            ));
        };
        let initial = self.initial_hashed_plan(plan)?;
        self.choose_features(plan, &mut table, initial.as_ref())?;
        let is_regression =
            initial.as_ref().map(Plan::is_regression).or(self.task().map(|task| task == Task::Regression));
        let files = &table.files.train;
        if plan.data.validation > VALIDATION_MAX {
            return Err(Failure::usage(format!(
                "`--validation` is over the limit of {VALIDATION_MAX} rows for this model"
            ))
            .with_hint("hold out fewer rows, or pass them in a file with `--test-data`"));
        }
        let test_max = if table.files.test.is_empty() { SAMPLE_ROWS_MAX } else { 0 };
        let key = format!("{:?}", (files, &plan.data, is_regression, test_max));
        let scan =
            SCANS.get(key, || scan(plan, path, files, is_regression, test_max).or_exit(Exit::Input))?;
        add_labels(plan, path, &scan.labels)?;
        add_rows(plan, path, &scan, table.files.test.is_empty())?;
        let hashed = hashed_mut(plan);
        if let Some(initial) = initial.as_ref().and_then(Plan::hashed) {
            // The trained weights are in these units.
            (hashed.target, hashed.intercepts) = (initial.target, initial.intercepts.clone());
        } else if self.settings.data.scale != Some(ScaleFlag::None) {
            hashed.numeric.clone_from(&scan.numeric);
        }
        if table.files.test.is_empty() {
            self.warn_if_split_differs(plan, "pass `--test-data` with rows that neither run trains on");
        }
        hashed_mut(plan).digest = match plan.has_legacy_tables() {
            true => digest(plan, files).or_exit(Exit::Input)?,
            false => scan.digest.clone(),
        };
        announce(plan, path, &table, &scan);
        let is_scaled =
            plan.hashed().is_some_and(|hashed| hashed.numeric.values().any(|&moments| moments != [0.0, 1.0]));
        Ok(if is_scaled { scan.squared_norm } else { scan.unscaled_squared_norm })
    }

    /// The plan of `--init-from`, which defines what the model's weights mean.
    fn initial_hashed_plan(&self, plan: &mut Plan) -> Outcome<Option<Plan>> {
        let Some(file) = self.initial_model_file()? else { return Ok(None) };
        let bits = |plan: &Plan| plan.hashed().map(|hashed| hashed.hash_bits);
        let initial = self.initial_plan()?.filter(|initial| bits(initial) == bits(plan)).ok_or_else(|| {
            Failure::new(Exit::Input, format!("{} does not have the weights of this model and mode", file.display())).with_hint(
                "pass the directory of a run of this model; a federated run needs a federated one, with the same `--hash-bits`",
            )
        })?;
        if let Some(flag) = [Flag::Categorical, Flag::Classes, Flag::Scale, Flag::Missing, Flag::Task]
            .into_iter()
            .find(|flag| self.flags_overridden_by(&initial).contains(flag))
        {
            return Err(Failure::usage(format!("`--{flag}` differs from that of the `--init-from` run"))
                .with_hint("omit the flag, because the model's inputs and outputs are fixed"));
        }
        let (schema, fixed) = (&mut plan.data.schema, initial.data.schema.clone());
        (schema.features, schema.classes, schema.missing) = (fixed.features, fixed.classes, fixed.missing);
        let HashedSchema { libsvm, numeric, .. } = fixed.hashed.unwrap_or_default();
        (hashed_mut(plan).libsvm, hashed_mut(plan).numeric) = (libsvm, numeric);
        Ok(Some(initial))
    }

    /// Lists the features in the plan, and marks the numeric ones.
    fn choose_features(&self, plan: &mut Plan, table: &mut Table, initial: Option<&Plan>) -> Outcome<()> {
        if table.overview.kind == FileKind::Libsvm {
            hashed_mut(plan).libsvm |= initial.is_none();
            if plan.clients.partition.group_column().is_some() {
                return Err(Failure::usage(format!(
                    "`--partition {}` cannot be used with a LIBSVM file",
                    plan.clients.partition
                ))
                .with_hint("it has no columns, so partition it by its labels, as with `dirichlet:0.5`"));
            }
            return COLUMN_FLAGS.into_iter().find(|flag| self.given.has(flag)).map_or(Ok(()), |flag| {
                Err(Failure::usage(format!("`--{flag}` cannot be used with a LIBSVM file"))
                    .with_hint("remove the flag"))
            });
        }
        plan.data.schema.columns.clone_from(&table.overview.columns);
        if initial.is_some() {
            return table.check();
        }
        let marked = select_all(&self.settings.data.categorical, &table.overview.columns);
        for InferredColumn { name, kind, hashing, .. } in table.infer(plan, Extent::Sample)?.columns {
            let word = shell::word(&name);
            match (kind, hashing) {
                (ColumnKind::Categorical(values), _) => warn_if_similar(&name, &values),
                _ if marked.contains(&name) => {}
                (ColumnKind::Numeric, _) => {
                    note_if_named_like_ids(&name);
                    hashed_mut(plan).numeric.insert(name.clone(), [0.0, 1.0]);
                }
                (ColumnKind::Unusable(why), Hashing::Unsuitable) => table.add_unusable(&name, &why),
                (_, Hashing::Unique) => remark_once(&format!(
                    "note: the first rows hardly repeat a value of column {word}; if it numbers the rows, save memory with \
                     `--drop-column {word}`"
                )),
                _ => {}
            }
            plan.data.schema.features.push(name);
        }
        table.check()?;
        let features = &plan.data.schema.features;
        marked.iter().find(|name| !features.contains(name)).map_or(Ok(()), |name| {
            Err(Failure::usage(format!(
                "`--categorical` names {name:?}, but the features are {}",
                preview_names(features)
            )))
        })
    }
}

fn hashed_mut(plan: &mut Plan) -> &mut HashedSchema {
    plan.data.schema.hashed.get_or_insert_default()
}

fn add_labels(plan: &mut Plan, path: &Path, labels: &LabelKind) -> Outcome<()> {
    let constant = || {
        Failure::new(Exit::Input, format!("all rows of {} have the same label", path.display()))
            .with_hint("choose another `--label-column`, or list all classes with `--classes`")
    };
    let counts = match labels {
        LabelKind::Classes(counts) => counts,
        LabelKind::Continuous([_, 0.0]) => return Err(constant()),
        LabelKind::Continuous(moments) => {
            hashed_mut(plan).target = Some(*moments);
            return Ok(());
        }
    };
    let classes = &mut plan.data.schema.classes;
    if classes.is_empty() {
        classes.extend(counts.iter().map(|(name, _)| name.clone()));
    }
    if let Some((name, _)) = counts.iter().find(|(name, _)| !classes.contains(name)) {
        let message = format!(
            "{} has the label {name:?}, but the classes are {}",
            path.display(),
            preview_names(classes)
        );
        return Err(Failure::new(Exit::Input, message));
    }
    if let Some((name, _)) = counts.iter().find(|(_, count)| *count == 1) {
        remark_once(&format!(
            "warning: the class {name:?} occurs only once, so it may be a typo or a header [suspicious-data]"
        ));
    }
    warn_if_similar(&plan.data.label_column, classes);
    let count_of = |class: &String| {
        counts.iter().find(|(name, _)| name == class).map_or(0.5, |(_, count)| *count as f64)
    };
    let log_odds =
        Vec::from_iter(classes.iter().map(|class| (count_of(class) / count_of(&classes[0])).ln() as f32));
    hashed_mut(plan).intercepts = match log_odds[..] {
        [_] => return Err(constant()),
        [_, second] => vec![second],
        _ => log_odds,
    };
    Ok(())
}

fn add_rows(plan: &mut Plan, path: &Path, scan: &Scan, holds_out: bool) -> Outcome<()> {
    let (is_by_position, hashed) = (plan.has_legacy_tables() && holds_out, hashed_mut(plan));
    hashed.files.clone_from(&scan.files);
    hashed.shuffle_rows = SHUFFLE_FEATURES.div_ceil(scan.features_per_row + 1);
    [hashed.test_set, hashed.validation_set] = scan.held_out.clone().map(RowList);
    hashed.test_rows = match is_by_position {
        true => (hashed.rows() / TEST_ONE_IN).clamp(1, SAMPLE_ROWS_MAX as u64),
        false => hashed.test_set.0.len() as u64,
    };
    let (found, sought) = (hashed.rows() - hashed.test_rows, plan.data.validation);
    if sought >= found {
        return Err(DataError::Validation { sought, found: found as usize, source_path: path.to_owned() })
            .or_exit(Exit::Input);
    }
    let checksums = Vec::from_iter(scan.files.iter().flat_map(|file| file.end().checksum.to_le_bytes()));
    plan.data.fingerprint = format!("{:016x}", xxh3_64(&checksums));
    plan.data.train_examples = found - sought;
    Ok(())
}

fn announce(plan: &Plan, path: &Path, table: &Table, scan: &Scan) {
    let (Some(hashed), schema, shown) = (plan.hashed(), &plan.data.schema, path.display()) else { return };
    let (numeric, hashed_columns): (Vec<_>, Vec<_>) =
        schema.features.iter().partition(|name| hashed.numeric.contains_key(*name));
    let task = match hashed.target {
        Some(_) => "a numeric label, so this is a regression".to_owned(),
        None => format!("{} classes", schema.classes.len()),
    };
    let (rows, files) = (pluralize(hashed.rows(), "row"), pluralize(scan.files.len() as u64, "file"));
    let held_out = (hashed.test_rows > 0)
        .then(|| format!("; {} are held out for testing", with_commas(hashed.test_rows)));
    remark_once(&format!("note: {shown} has {rows} in {files}, and {task}{}", held_out.unwrap_or_default()));
    scan.warnings.iter().for_each(|warning| remark_once(&format!("warning: {warning}")));
    for (title, names) in [("numeric columns", numeric), ("hashed columns", hashed_columns)] {
        if !names.is_empty() {
            let words = Vec::from_iter(names.iter().map(|name| shell::word(name).into_owned()));
            remark_once(&format!("note: {title}: {}", list(&words)));
        }
    }
    if hashed.libsvm && !hashed.numeric.is_empty() {
        let features = pluralize(hashed.numeric.len() as u64, "feature");
        remark_once(&format!(
            "note: scaling the values of {features}; to use them as they are, pass `--scale none`"
        ));
    }
    // The numbers of n rows have these moments in any order. Pandas and R write them without a name.
    let (middle, spread) = (hashed.rows() as f32 / 2.0, hashed.rows() as f32 / 12_f32.sqrt());
    for (name, [mean, deviation]) in scan.numeric.iter().filter(|_| !hashed.libsvm) {
        let is_unnamed = name == "column 1" && table.overview.kind == FileKind::Header;
        if is_unnamed || (mean / middle - 1.0).abs().max((deviation / spread - 1.0).abs()) < 0.01 {
            note_row_number(name);
        }
    }
    if scan.is_sorted && plan.clients.partition == Partition::Iid {
        remark_once(&format!(
            "warning: {shown} is sorted by its label, and each worker or client reads only some stretches of \
             it, so the model may be worse [sorted-labels]\n\
             hint: shuffle the rows"
        ));
    }
}
