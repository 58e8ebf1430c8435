//! Applies what a site has decided about its own CSV files to the plan that all sites share.

use std::path::Path;

use windlass_common::plan::Plan;
use windlass_common::wire::Moments;

use super::names::NameIndex;
use super::{
    DataError, Overview, ReadRules, TableFile, TextFiles, load_for_plan, load_test_examples, preview_names,
    select_columns,
};

/// How a site reads its data, and what it reveals about them. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct SiteDataOptions {
    /// The columns to ignore, by name, position or range.
    pub dropped: Vec<String>,
    /// Whether missing cells are filled with their column's mean.
    pub fills_missing: bool,
    /// The fewest rows whose statistics or validation metrics may leave the site.
    pub rows_min: u64,
    /// Whether the site has only test examples.
    pub validates_only: bool,
}

impl SiteDataOptions {
    /// Returns the plan with which this site loads `path`. A missing cell gets its column's mean over all sites, or
    /// over this one if the study does not standardize the column.
    ///
    /// # Errors
    /// If the data cannot be loaded, or a column cannot be dropped.
    pub fn local_plan(&self, plan: &Plan, path: &Path) -> Result<Plan, DataError> {
        let mut plan = self.unfilled_plan(plan, path)?;
        if self.fills_missing {
            let mut fills = self.own_moments(&plan, path)?.scale().means;
            let pooled =
                plan.data.schema.scale.iter().flat_map(|scale| scale.means.iter().zip(&scale.deviations));
            for (fill, (&mean, &deviation)) in fills.iter_mut().zip(pooled) {
                // These are the fixed scales of indicators and of pixels.
                if ![(0.0, 1.0), (0.0, 255.0)].contains(&(mean, deviation)) {
                    *fill = mean;
                }
            }
            plan.data.schema.missing = Some(fills);
        }
        Ok(plan)
    }

    /// Computes the moments that this site contributes to the common feature scale.
    ///
    /// # Errors
    /// As [`Self::local_plan`].
    pub fn moments(&self, plan: &Plan, path: &Path) -> Result<Moments, DataError> {
        if self.validates_only {
            return Ok(Moments::default());
        }
        let mut moments = self.own_moments(&self.unfilled_plan(plan, path)?, path)?;
        // Indicators are not scaled, and their means would reveal how often each category occurs at this site.
        moments.withhold(plan.data.schema.indicators());
        let is_scarce = |input: &usize| (1..self.rows_min).contains(&moments.counts[*input]);
        let scarce = Vec::from_iter((0..moments.counts.len()).filter(is_scarce));
        if !scarce.is_empty() {
            let columns = plan.data.schema.input_columns();
            tracing::warn!(
                "this site sends no statistics of columns with fewer training rows than `--min-rows {}`: {}",
                self.rows_min,
                preview_names(&Vec::from_iter(scarce.iter().filter_map(|&input| columns.get(input))))
            );
        }
        moments.withhold(scarce);
        Ok(moments)
    }

    fn own_moments(&self, plan: &Plan, path: &Path) -> Result<Moments, DataError> {
        match self.validates_only {
            true => Ok(load_test_examples(plan, path)?.moments()),
            false => Ok(load_for_plan(plan, path)?.train.moments()),
        }
    }

    /// A plan that ignores the dropped columns, and loads missing cells as NaN.
    fn unfilled_plan(&self, plan: &Plan, path: &Path) -> Result<Plan, DataError> {
        let mut local = plan.clone();
        if self.dropped.is_empty() && !self.fills_missing {
            return Ok(local);
        }
        let files = match self.validates_only {
            true => TextFiles::of_test(path, ReadRules::of(plan)).ok(),
            false => TextFiles::find(path, None, ReadRules::of(plan))?.map(|files| files.train),
        };
        let (schema, file) = (&mut local.data.schema, files.into_iter().flatten().next());
        let Some(file) = file.filter(|_| !schema.features.is_empty()) else {
            let problem = "`--missing` and `--drop-column` require CSV data";
            return Err(DataError::invalid(path, None, problem, "check the path, or remove the flags"));
        };
        let names = self.dropped_names(plan, &file)?;
        schema.dropped.retain(|name| !names.contains(name));
        schema.dropped.extend(names);
        if self.fills_missing {
            schema.missing = Some(vec![f32::NAN; schema.input_columns().len()]);
        }
        Ok(local)
    }

    fn dropped_names(&self, plan: &Plan, file: &TableFile) -> Result<Vec<String>, DataError> {
        let columns = Overview::read(file, &plan.data.label_column)?.columns;
        let needed =
            Vec::from_iter(plan.data.schema.features.iter().chain([&plan.data.label_column]).cloned());
        let (in_file, in_study) = (NameIndex::new(&columns), NameIndex::new(&needed));
        let checked = |name: String| match (in_file.find(&name), in_study.find(&name)) {
            (Some(_), None) => Ok(name),
            (None, _) => {
                let problem =
                    format!("cannot drop {name:?}, because the columns are {}", preview_names(&columns));
                Err(DataError::invalid(file, None, problem, "check the spelling of `--drop-column`"))
            }
            (_, Some(_)) => {
                let problem = format!("cannot drop {name:?}, because the study trains on it");
                Err(DataError::invalid(file, None, problem, "drop only columns that the study does not have"))
            }
        };
        self.dropped.iter().flat_map(|flag| select_columns(flag, &columns)).map(checked).collect()
    }
}
