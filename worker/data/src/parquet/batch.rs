//! Gives the cells of a record batch as numbers, or as the text that pandas writes to a CSV file.

use std::cell::OnceCell;
use std::fmt::{self, Write};
use std::hint::black_box;
use std::rc::Rc;
use std::sync::Arc;

use arrow_array::builder::StringViewBuilder;
use arrow_array::cast::AsArray;
use arrow_array::types::{
    Decimal128Type, Decimal256Type, Float16Type, Float32Type, Float64Type, Int32Type, IntervalDayTimeType,
};
use arrow_array::{
    Array, ArrayRef, ArrowPrimitiveType, BinaryViewArray, Int32Array, PrimitiveArray, RecordBatch,
    downcast_integer_array, downcast_temporal_array, make_array,
};
use arrow_schema::DataType;
use parquet::basic::LogicalType;
use parquet::errors::{ParquetError, Result};
use parquet::schema::types::SchemaDescriptor;
use time::Date;

use crate::ReadRules;
use crate::record::AS_TEXT;

/// The Julian day of 1970-01-01.
const UNIX_EPOCH_DAY: i64 = 2_440_588;
const DAY_S: i64 = 86_400;
/// The number of rows that are prefetched together.
const PREFETCH_ROWS: usize = 64;

/// Where the cells of a column come from.
pub(super) enum Source {
    /// The file's column with this index.
    Leaf(usize),
    Constant(String),
}

/// Consecutive rows. A null is an empty cell.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(super) rows: usize,
    columns: Vec<Column>,
    /// The result of [`Self::number`] for each cell of the numeric columns.
    numbers: Vec<Vec<f32>>,
}

/// What the type of an array leaves open about its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Spelling {
    Usual,
    Uuid,
    /// A UUID has no hyphens, and a time of day is an integer.
    Legacy,
}

/// The two hashes of each of some strings. They are adjacent, so that one cache miss serves both.
type Hashes = OnceCell<Vec<[u64; 2]>>;

#[derive(Debug)]
enum Column {
    Constant(String),
    Text(BinaryViewArray),
    /// The keys and the strings, and the results of [`Batch::hashes`] for the strings and for the rows.
    Dictionary(Int32Array, ArrayRef, Rc<Hashes>, Hashes),
    /// Values, and their text once that is needed.
    Typed(ArrayRef, Spelling, OnceCell<BinaryViewArray>),
}

impl Batch {
    /// The batch after this one. `batch` has the leaves among the `sources`. A column without a source is empty.
    pub(super) fn next<'a>(
        &self,
        batch: &RecordBatch,
        sources: impl Iterator<Item = Option<&'a Source>>,
        schema: &SchemaDescriptor,
        rules: ReadRules,
    ) -> Result<Self> {
        let mut leaves = Vec::new();
        batch.columns().iter().try_for_each(|array| add_leaves(array, &mut leaves))?;
        let mut leaves = leaves.into_iter();
        let column = |(position, source): (usize, Option<&Source>)| {
            let leaf = match source {
                None => return Ok((Column::Constant(String::new()), Vec::new())),
                Some(Source::Constant(text)) => return Ok((Column::Constant(text.clone()), Vec::new())),
                Some(&Source::Leaf(leaf)) => schema.column(leaf),
            };
            let array = leaves.next().ok_or_else(|| ParquetError::General("a column is missing".into()))?;
            let numbers = numbers_of(&array);
            let column = match array.data_type() {
                DataType::Utf8View => Column::Text(array.as_string_view().clone().to_binary_view()),
                DataType::BinaryView => Column::Text(array.as_binary_view().clone()),
                DataType::Dictionary(..) => {
                    let (keys, values) = array.as_dictionary::<Int32Type>().clone().into_parts();
                    let ids = match self.columns.get(position) {
                        Some(Column::Dictionary(_, before, ids, _)) if Arc::ptr_eq(before, &values) => {
                            Rc::clone(ids)
                        }
                        _ => Rc::default(),
                    };
                    Column::Dictionary(keys, values, ids, Hashes::default())
                }
                _ if rules.is_legacy => Column::Typed(array, Spelling::Legacy, OnceCell::new()),
                _ if leaf.logical_type_ref() == Some(&LogicalType::Uuid) => {
                    Column::Typed(array, Spelling::Uuid, OnceCell::new())
                }
                _ => Column::Typed(array, Spelling::Usual, OnceCell::new()),
            };
            Ok((column, numbers))
        };
        let (columns, numbers) = sources.enumerate().map(column).collect::<Result<_>>()?;
        Ok(Self { rows: batch.num_rows(), columns, numbers })
    }

    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    /// Loads the next numbers and hashes into the cache, so that the misses overlap. A row has one cell of each column, and
    /// the hardware does not follow that many streams.
    pub(super) fn prefetch(&self, row: usize) {
        if !row.is_multiple_of(PREFETCH_ROWS) {
            return;
        }
        let (rows, mut bits) = (row..self.rows.min(row + PREFETCH_ROWS), 0);
        for (column, numbers) in self.columns.iter().zip(&self.numbers) {
            let lines = numbers.get(rows.clone()).unwrap_or_default().chunks(16);
            bits = lines.fold(bits, |bits, line| bits ^ u64::from(line[line.len() - 1].to_bits()));
            if let Column::Dictionary(.., of_rows) = column
                && let Some(hashes) = of_rows.get()
            {
                bits = hashes[rows.clone()].chunks(4).fold(bits, |bits, line| bits ^ line[line.len() - 1][0]);
            }
        }
        black_box(bits);
    }

    /// See [`Record::stored_number`](crate::record::Record::stored_number).
    #[inline]
    pub(crate) fn number(&self, row: usize, column: usize) -> f32 {
        self.numbers[column].get(row).copied().unwrap_or(AS_TEXT)
    }

    /// See [`Record::stored_hashes`](crate::record::Record::stored_hashes).
    #[inline]
    pub(crate) fn hashes(
        &self,
        row: usize,
        column: usize,
        hash: impl Fn(&[u8]) -> [u64; 2],
    ) -> Option<[u64; 2]> {
        let Column::Dictionary(keys, values, of_values, of_rows) = &self.columns[column] else {
            return None;
        };
        let gather = || {
            let strings = values.as_string::<i32>().iter().map(Option::unwrap_or_default);
            let (ids, null) =
                (of_values.get_or_init(|| strings.map(|text| hash(text.as_bytes())).collect()), hash(b""));
            keys.iter().map(|key| key.map_or(null, |key| ids[key as usize])).collect()
        };
        Some(of_rows.get_or_init(gather)[row])
    }

    pub(crate) fn cell(&self, row: usize, column: usize) -> &[u8] {
        match &self.columns[column] {
            Column::Constant(text) => text.as_bytes(),
            Column::Text(text) if text.is_valid(row) => text.value(row),
            Column::Dictionary(keys, values, ..) if keys.is_valid(row) => {
                values.as_string::<i32>().value(keys.value(row) as usize).as_bytes()
            }
            Column::Typed(array, spelling, text) => text.get_or_init(|| text_of(array, *spelling)).value(row),
            Column::Text(_) | Column::Dictionary(..) => b"",
        }
    }
}

/// Adds the fields of a struct, at any depth, or else the array itself.
fn add_leaves(array: &ArrayRef, leaves: &mut Vec<ArrayRef>) -> Result<()> {
    let Some(parent) = array.as_struct_opt() else {
        leaves.push(array.clone());
        return Ok(());
    };
    parent.fields().iter().zip(parent.columns()).try_for_each(|(field, child)| match field.is_nullable() {
        true => add_leaves(child, leaves),
        // A required field has arbitrary values where its struct is null.
        false => add_leaves(
            &make_array(child.to_data().into_builder().nulls(parent.nulls().cloned()).build()?),
            leaves,
        ),
    })
}

/// Returns nothing unless the column is numeric.
fn numbers_of(array: &dyn Array) -> Vec<f32> {
    fn convert<T: ArrowPrimitiveType>(
        array: &PrimitiveArray<T>,
        number: impl Fn(T::Native) -> f32,
    ) -> Vec<f32> {
        let mut numbers = Vec::from_iter(array.values().iter().copied().map(number));
        if let Some(nulls) = array.nulls().filter(|nulls| nulls.null_count() > 0) {
            (!nulls.inner()).set_indices().for_each(|row| numbers[row] = f32::NAN);
        }
        numbers
    }
    downcast_integer_array!(
        array => convert(array, |value| value as f32),
        DataType::Float32 => convert(array.as_primitive::<Float32Type>(), |value| value),
        DataType::Float64 => convert(array.as_primitive::<Float64Type>(), narrow),
        &DataType::Decimal128(_, places @ 0..=22) => {
            // The division rounds correctly if both of its operands are exact.
            let (unit, is_exact) = (10_u128.pow(places as u32) as f64, |n: i128| n.unsigned_abs() < 1 << 53);
            let number = |digits| if is_exact(digits) { narrow(digits as i64 as f64 / unit) } else { AS_TEXT };
            convert(array.as_primitive::<Decimal128Type>(), number)
        }
        _ => Vec::new()
    )
}

/// Rounds a number as its text would be rounded. The two can differ halfway between two f32, and among the subnormals.
fn narrow(value: f64) -> f32 {
    let is_halfway = value.to_bits() % (1 << 29) == 1 << 28;
    if is_halfway | (value != 0.0) & (value.abs() < f32::MIN_POSITIVE.into()) {
        AS_TEXT
    } else {
        value as f32
    }
}

fn text_of(array: &dyn Array, spelling: Spelling) -> BinaryViewArray {
    let (mut cells, mut text, nulls) =
        (StringViewBuilder::with_capacity(array.len()), String::new(), array.logical_nulls());
    for row in 0..array.len() {
        text.clear();
        if nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)) {
            write_cell(&mut text, array, row, spelling).expect("writing to a string succeeds");
        }
        cells.append_value(&text);
    }
    cells.finish().to_binary_view()
}

#[allow(clippy::useless_conversion, reason = "the macro repeats the code for 32 and 64 bits")]
fn write_cell(text: &mut String, array: &dyn Array, row: usize, spelling: Spelling) -> fmt::Result {
    downcast_integer_array!(
        array => write!(text, "{}", array.value(row)),
        DataType::Boolean => text.write_str(if array.as_boolean().value(row) { "True" } else { "False" }),
        DataType::Float16 => write!(text, "{}", array.as_primitive::<Float16Type>().value(row)),
        DataType::Float32 => write!(text, "{}", array.as_primitive::<Float32Type>().value(row)),
        DataType::Float64 => write!(text, "{}", array.as_primitive::<Float64Type>().value(row)),
        DataType::Decimal128(..) => text.write_str(&array.as_primitive::<Decimal128Type>().value_as_string(row)),
        DataType::Decimal256(..) => {
            text.write_str(&array.as_primitive::<Decimal256Type>().value_as_string(row))
        }
        DataType::FixedSizeBinary(_) => (0..).zip(array.as_fixed_size_binary().value(row)).try_for_each(|(at, byte)| {
            write!(text, "{}{byte:02x}", if spelling == Spelling::Uuid && matches!(at, 4 | 6 | 8 | 10) { "-" } else { "" })
        }),
        _ => downcast_temporal_array!(
            array => write_time(text, array.value(row).into(), array.data_type(), spelling),
            _ => write!(text, "{:?}", array.as_primitive::<IntervalDayTimeType>().value(row))
        )
    )
}

fn write_time(text: &mut String, ticks: i64, kind: &DataType, spelling: Spelling) -> fmt::Result {
    let write_date = |text: &mut String, days: i64| {
        let day = i32::try_from(days.saturating_add(UNIX_EPOCH_DAY)).ok();
        match day.and_then(|day| Date::from_julian_day(day).ok()) {
            Some(date) => write!(text, "{date}"),
            // Some databases store infinity like this.
            None => write!(text, "day {days}"),
        }
    };
    let (unit, zone) = match kind {
        DataType::Date32 => return write_date(text, ticks),
        DataType::Timestamp(unit, zone) => (unit, zone),
        DataType::Time32(unit) | DataType::Time64(unit) if spelling != Spelling::Legacy => (unit, &None),
        _ => return write!(text, "{ticks}"),
    };
    // The units are numbered from seconds to nanoseconds.
    let places = 3 * *unit as usize;
    let per_second = 10_i64.pow(places as u32);
    let (seconds, fraction) = (ticks.div_euclid(per_second), ticks.rem_euclid(per_second));
    if let DataType::Timestamp(..) = kind {
        write_date(text, seconds.div_euclid(DAY_S))?;
        text.push(' ');
    }
    let time = seconds.rem_euclid(DAY_S);
    write!(text, "{:02}:{:02}:{:02}", time / 3600, time / 60 % 60, time % 60)?;
    if fraction > 0 {
        write!(text, ".{fraction:0places$}")?;
    }
    text.write_str(if zone.is_some() { "+00:00" } else { "" })
}
