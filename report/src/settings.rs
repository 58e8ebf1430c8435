//! Finds the settings that the rows of a report share, and those in which they differ.

use crate::data::{Comparison, SettingKind};
use crate::series::Series;

/// A setting with its values over all rows.
#[derive(Debug)]
pub(crate) struct SettingValues<'a> {
    pub(crate) name: &'a str,
    /// The setting's category, such as data, model or cluster.
    pub(crate) kind: SettingKind,
    /// Each value with the rows that have it. Rows to which the setting does not apply are in none of them.
    pub(crate) values: Vec<(&'a str, Vec<&'a Series<'a>>)>,
    /// Whether all rows have the same value.
    pub(crate) is_shared: bool,
}

/// Every setting of any row, in the order of first appearance. A row whose runs never started has no settings, and
/// does not count.
pub(crate) fn collect_settings<'a>(all: &'a [Series<'a>]) -> Vec<SettingValues<'a>> {
    let mut settings: Vec<SettingValues> = Vec::new();
    for (one, setting) in
        all.iter().flat_map(|one| one.mode.settings.iter().map(move |setting| (one, setting)))
    {
        let index = settings.iter().position(|entry| entry.name == setting.name).unwrap_or_else(|| {
            settings.push(SettingValues {
                name: &setting.name,
                kind: setting.kind,
                values: Vec::new(),
                is_shared: false,
            });
            settings.len() - 1
        });
        let values = &mut settings[index].values;
        match values.iter_mut().find(|(value, _)| *value == setting.value) {
            Some((_, rows)) => rows.push(one),
            None => values.push((&setting.value, vec![one])),
        }
    }
    let started = all.iter().filter(|one| !one.mode.settings.is_empty()).count();
    for entry in &mut settings {
        entry.is_shared = entry.values[0].1.len() == started;
    }
    settings
}

impl SettingValues<'_> {
    /// The values with their rows, such as `64 in sync, async; 10 in fedavg`.
    pub(crate) fn describe(&self, comparison: &Comparison, all: &[Series]) -> String {
        let describe =
            |(value, rows): &(&str, Vec<&Series>)| match row_names(comparison, rows, all).join(", ") {
                _ if self.is_shared => format!("{value} in all rows"),
                rows if rows == format!("{}={value}", self.name) => (*value).to_owned(),
                rows => format!("{value} in {rows}"),
            };
        Vec::from_iter(self.values.iter().map(describe)).join("; ")
    }
}

/// Returns display names for `rows`. In a sweep, a single name stands for all rows of a mode or of a sweep
/// value if all of them are included.
pub(crate) fn row_names(comparison: &Comparison, rows: &[&Series], all: &[Series]) -> Vec<String> {
    let has_all = |belongs: &dyn Fn(&Series) -> bool| {
        all.iter().filter(|one| belongs(one)).all(|one| rows.iter().any(|row| row.index == one.index))
    };
    let mut names: Vec<String> = Vec::new();
    for row in rows {
        let name = match (&comparison.sweep, &row.mode.sweep_value) {
            (Some(_), _) if has_all(&|one| one.name == row.name) => row.name.clone(),
            (Some(sweep), Some(value)) if has_all(&|one| one.mode.sweep_value == row.mode.sweep_value) => {
                format!("{}={value}", sweep.flag)
            }
            _ => row.label.clone(),
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;
    use crate::series::series;

    fn described(comparison: &Comparison, name: &str) -> String {
        let all = series(comparison);
        collect_settings(&all).iter().find(|entry| entry.name == name).unwrap().describe(comparison, &all)
    }

    #[test]
    fn a_setting_that_only_some_rows_have_is_a_difference() {
        let mut comparison = sample::comparison(2, 1);
        assert_eq!(described(&comparison, "workers"), "4 in all rows");
        sample::set_setting(&mut comparison.modes[0], "proximal", "0.1", SettingKind::Training);
        assert_eq!(described(&comparison, "proximal"), "0.1 in sync");
    }

    #[test]
    fn the_rows_of_a_sweep_are_named_in_groups() {
        let mut comparison = sample::sweep(&[1, 2], 1);
        assert_eq!(described(&comparison, "workers"), "1; 2");
        for row in [0, 2, 3] {
            sample::set_setting(&mut comparison.modes[row], "push-codec", "int8", SettingKind::Training);
        }
        assert_eq!(described(&comparison, "push-codec"), "int8 in sync, workers=2");
    }
}
