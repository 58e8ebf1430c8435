//! Describes an embedding table, and assigns its ids to shards.

use std::borrow::Cow;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::factors::{Conversion, Factors};
use super::hash;
use super::optimizer::RowOptimizer;
use super::record::{RecordKind, RecordLayout};
use crate::blob::even_part;
use crate::ids::ShardId;
use crate::layout::NAME_BYTES_MAX;
use crate::placement::SHARDS_MAX;

/// The maximum number of embedding tables in a model. Each costs about 200 kB even when it is empty.
pub const TABLES_MAX: usize = 256;
/// The maximum number of elements in a row. A row of this size and its optimizer state still fit in one
/// block.
pub const DIM_MAX: u32 = 1 << 16;
/// The maximum number of hash buckets in a table, which is one per shard of the largest possible run.
pub const BUCKETS_MAX: u32 = SHARDS_MAX;
/// The target number of rows per bucket in a table with a row limit. The limit is enforced per bucket, and
/// buckets of this size fill evenly to within about 10%.
const LIMITED_BUCKET_ROWS: u64 = 1024;

/// The settings of an embedding table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TableSpec {
    /// The table's name, which is unique within the model.
    pub name: String,
    /// The number of elements in a row.
    pub dim: u32,
    /// Initial rows are uniform between `-init_range` and `init_range`.
    pub init_range: f64,
    /// The number of steps that must contain an id for it to get a row. The row is created in the last of
    /// those steps.
    pub admit_after: u32,
    /// The number of consecutive steps without an id after which its record expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_after: Option<u64>,
    /// The maximum number of rows. The same limit applies separately to the ids awaiting admission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rows: Option<u64>,
    /// The number of hash buckets. By default, it is derived from `max_rows`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<u32>,
    /// Present if the rows are those of a factorization machine, which exports convert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub factors: Option<Factors>,
    /// The optimizer that updates the rows.
    pub optimizer: RowOptimizer,
}

impl TableSpec {
    /// Creates the settings for a table that admits every id immediately and never evicts a row.
    pub fn new(name: impl Into<String>, dim: u32, init_range: f64, optimizer: RowOptimizer) -> Self {
        let (expire_after, max_rows, buckets) = (None, None, None);
        Self {
            name: name.into(),
            dim,
            init_range,
            admit_after: 1,
            expire_after,
            max_rows,
            buckets,
            factors: None,
            optimizer,
        }
    }

    /// Checks every setting against its limits.
    ///
    /// # Errors
    /// Describes the first setting that is out of range.
    pub fn check(&self) -> Result<(), String> {
        let largest = i64::MAX as u64;
        let counts = [
            ("dim", self.dim.into(), DIM_MAX.into()),
            ("admit_after", self.admit_after.into(), u32::MAX.into()),
            ("expire_after", self.expire_after.unwrap_or(1), largest),
            ("max_rows", self.max_rows.unwrap_or(1), largest),
            ("buckets", self.bucket_count().into(), self.max_rows.unwrap_or(largest).min(BUCKETS_MAX.into())),
        ];
        if let Some((name, found, most)) = counts.iter().find(|(_, found, most)| !(1..=*most).contains(found))
        {
            return Err(format!("{name} is {found}, but it must be from 1 to {most}"));
        }
        if self.name.len() > NAME_BYTES_MAX {
            return Err(format!("the name is longer than {NAME_BYTES_MAX} bytes"));
        }
        if !(0.0..=1e6).contains(&self.init_range) {
            return Err(format!("init_range is {}, but it must be from 0 to 1000000", self.init_range));
        }
        self.optimizer.check()
    }

    /// Returns the layout of the table's records.
    pub fn layout(&self) -> RecordLayout {
        let dim = self.dim as usize;
        let has_step = self.expire_after.is_some() || self.max_rows.is_some();
        RecordLayout { dim, state_len: self.optimizer.state_len(dim), has_step }
    }

    /// The name of one of the table's tensors in a file, which is also its key in a PyTorch `state_dict`.
    pub fn tensor_name(&self, tensor: &str) -> String {
        if self.name.is_empty() { tensor.to_owned() } else { format!("{}.{tensor}", self.name) }
    }

    /// Derives the seed of the initial rows from the run's seed. A run that starts from a saved table does
    /// not use it.
    pub fn default_seed(&self, run_seed: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(self.name.as_bytes(), run_seed)
    }

    /// Writes an id's initial weights, which lookups return while the id has no stored row.
    pub fn fill_initial(&self, seed: u64, id: u64, row: &mut [f32]) {
        hash::fill_initial(seed, id, self.init_range as f32, row);
    }

    /// Whether exports omit the rows that are zero. FTRL makes many, and they read the same as missing rows.
    pub fn omits_zero_rows(&self) -> bool {
        self.init_range == 0.0 && matches!(self.optimizer, RowOptimizer::Ftrl(_))
    }

    /// The records of those rows that belong in an export, in the form in which they are saved.
    pub fn exported<'a>(&self, records: &'a [u32]) -> Cow<'a, [u32]> {
        let mut exported = match self.omits_zero_rows() {
            true => Vec::from_iter(self.exported_rows(records)).concat().into(),
            false => Cow::Borrowed(records),
        };
        if let Some(factors) = self.factors {
            factors.convert_records(Conversion::Save, self.layout(), exported.to_mut());
        }
        exported
    }

    /// The number of rows among these records that belong in an export.
    pub fn count_exported(&self, records: &[u32]) -> u64 {
        self.exported_rows(records).count() as u64
    }

    fn exported_rows<'a>(&self, records: &'a [u32]) -> impl Iterator<Item = &'a [u32]> {
        let (layout, keeps_zeros) = (self.layout(), !self.omits_zero_rows());
        let rows = records.chunks_exact(layout.words(RecordKind::Row));
        rows.filter(move |row| keeps_zeros || layout.weights(row).iter().any(|&weight| weight != 0.0))
    }

    /// The number of hash buckets.
    pub fn bucket_count(&self) -> u32 {
        let for_limit = |rows: u64| (rows / LIMITED_BUCKET_ROWS).clamp(1, BUCKETS_MAX.into()) as u32;
        self.buckets.or(self.max_rows.map(for_limit)).unwrap_or(BUCKETS_MAX)
    }

    /// The bucket of an id.
    pub fn bucket_of(&self, id: u64) -> u32 {
        hash::bucket(id, self.bucket_count())
    }

    /// Checks that rows with these distinct ids can be loaded without any of them being evicted.
    ///
    /// # Errors
    /// If a bucket would be over its part of the row limit.
    pub fn check_room(&self, ids: &[u64]) -> Result<(), String> {
        let Some(max_rows) = self.max_rows else { return Ok(()) };
        let (rows, buckets) = (ids.len() as u64, self.bucket_count());
        let mut counts = vec![0; buckets as usize];
        ids.iter().for_each(|&id| counts[self.bucket_of(id) as usize] += 1);
        if (0..).zip(counts).all(|(bucket, count)| count <= even_part(max_rows, buckets, bucket).len()) {
            return Ok(());
        }
        Err(format!(
            "there are {rows} rows, but max_rows is {max_rows}, and eviction begins before a table is full; hint: \
             raise max_rows to {}",
            (rows.max(max_rows) * 6).div_ceil(5)
        ))
    }

    /// The shard that owns an id.
    pub fn shard_of(&self, id: u64, shards: u32) -> ShardId {
        ShardId(self.bucket_of(id) * shards / self.bucket_count())
    }

    /// The buckets that a shard owns.
    pub fn buckets_of(&self, shard: ShardId, shards: u32) -> Range<u32> {
        let first = |shard: u32| (shard * self.bucket_count()).div_ceil(shards);
        first(shard.0)..first(shard.0 + 1)
    }
}
