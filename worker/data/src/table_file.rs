//! Names a file of a dataset, together with the rules by which a run reads it.

use std::borrow::Cow;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use windlass_common::plan::Plan;
use xxhash_rust::xxh3::xxh3_64;

use super::text::decode;
use super::values::canonical;

/// Which of the earlier ways of reading tables a run depends on. A new run depends on none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadRules {
    /// See [`Plan::has_legacy_tables`].
    pub(super) is_legacy: bool,
    /// Whether the plan itself is that old, so that its data may be a Delta table.
    pub(super) is_legacy_plan: bool,
    /// Whether the plan is older than format 19, so that each part has to show by itself that Spark has written it.
    pub(super) has_escapes_by_part: bool,
    /// See [`Plan::depends_on_header`].
    pub(super) depends_on_header: bool,
    /// Whether the plan is older than format 21, so that `01` differs from `1` in a cell, and stands only for `1` in
    /// the name of a directory.
    pub(super) has_old_zeros: bool,
}

impl ReadRules {
    /// The first format of a plan in which `month=01` equals `01`.
    pub const ZEROS_FORMAT: u32 = 21;

    /// The rules of a run.
    pub fn of(plan: &Plan) -> Self {
        Self {
            is_legacy: plan.has_legacy_tables(),
            is_legacy_plan: plan.format < 18,
            has_escapes_by_part: plan.format < 19,
            depends_on_header: plan.depends_on_header(),
            has_old_zeros: plan.format < Self::ZEROS_FORMAT || plan.has_legacy_tables(),
        }
    }

    /// The seed of a column's terms in the hash that decides whether a row is held out.
    pub(super) fn term_seed(self, column: &str) -> u64 {
        xxh3_64(if self.depends_on_header { column.to_owned() } else { column.to_lowercase() }.as_bytes())
    }

    /// The spelling by which a model knows a category, an id or a class.
    pub(super) fn spell(self, text: &str) -> Cow<'_, str> {
        match canonical(text.as_bytes()).filter(|_| !self.is_legacy) {
            Some(bytes) => String::from_utf8_lossy(&bytes).into_owned().into(),
            None => text.into(),
        }
    }

    /// The same for a cell.
    pub(super) fn spell_cell(self, cell: &[u8]) -> Cow<'_, str> {
        match decode(cell) {
            Cow::Borrowed(text) => self.spell(text),
            decoded => self.spell(&decoded).into_owned().into(),
        }
    }

    /// Turns a feature's `01` into `1`. Months, days and hours lose that zero whenever pandas or Spark reads them.
    #[inline(always)]
    pub(super) fn unpadded(self, category: &[u8]) -> &[u8] {
        match category {
            [b'0', b'0'..=b'9'] if !self.has_old_zeros => &category[1..],
            _ => category,
        }
    }

    /// The cell for the value in a directory's name, such as the `01` of `month=01`.
    #[cfg(any(test, feature = "parquet"))]
    pub(super) fn directory_cell(self, value: String) -> String {
        let is_number = self.has_old_zeros && !self.is_legacy;
        value.parse::<i32>().ok().filter(|_| is_number).map_or(value, |number| number.to_string())
    }
}

/// A file with rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableFile {
    path: PathBuf,
    /// The number of directories between the path that the user has given and the file.
    pub(super) depth: usize,
    /// Whether an earlier part of the dataset has decided which columns there are.
    pub(super) is_later_part: bool,
    pub(super) rules: ReadRules,
}

impl TableFile {
    /// A file that a new run reads by itself.
    pub fn new(path: &Path) -> Self {
        Self::below(path, path.to_owned(), ReadRules::default())
    }

    /// A file of the dataset at `root`, which may be the file itself.
    pub(super) fn below(root: &Path, path: PathBuf, rules: ReadRules) -> Self {
        let depth = path.strip_prefix(root).map_or(0, |name| name.components().skip(1).count());
        Self { path, depth, is_later_part: false, rules }
    }

    /// The directories such as `day=3` between the path that the user has given and the file.
    pub fn partitions(&self) -> impl Iterator<Item = &Path> {
        let is_partition =
            |path: &&Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().contains(&b'='));
        self.ancestors().skip(1).take(self.depth).filter(is_partition)
    }
}

impl Deref for TableFile {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}
