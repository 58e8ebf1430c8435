//! Writes the values of a Parquet column as text, as pandas writes them to a CSV file.

use std::io::{self, Write};
use std::ops::Range;

use half::f16;
use parquet::basic::{ConvertedType, LogicalType, TimeUnit};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::DataType;
use parquet::errors::{ParquetError, Result};
use parquet::schema::types::ColumnDescriptor;
use time::Date;

/// The Julian day of 1970-01-01.
const UNIX_EPOCH_DAY: i64 = 2_440_588;
const DAY_S: i64 = 86_400;

/// Consecutive cells of a column. A null is empty.
#[derive(Default)]
pub(super) struct Cells {
    text: Vec<u8>,
    ends: Vec<usize>,
}

/// What the stored numbers or bytes of a column stand for.
#[derive(Clone, Copy)]
enum Meaning {
    Plain,
    Unsigned,
    Decimal { places: u32 },
    Date,
    Timestamp { per_second: i64, is_utc: bool },
    Half,
}

impl Cells {
    pub(super) fn get(&self, row: usize) -> &[u8] {
        &self.text[row.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[row]]
    }

    /// Replaces the cells with those of some rows of a row group.
    pub(super) fn decode(
        &mut self,
        column: &ColumnDescriptor,
        reader: ColumnReader,
        rows: &Range<usize>,
    ) -> Result<()> {
        let (meaning, place) = (Meaning::of(column), (rows, column.max_def_level()));
        match reader {
            ColumnReader::BoolColumnReader(reader) => self
                .fill(reader, place, |text, &value| text.write_all(if value { b"True" } else { b"False" })),
            ColumnReader::Int32ColumnReader(reader) => {
                self.fill(reader, place, |text, &value| match meaning {
                    Meaning::Unsigned => write!(text, "{}", value.cast_unsigned()),
                    _ => write_integer(text, value.into(), meaning),
                })
            }
            ColumnReader::Int64ColumnReader(reader) => {
                self.fill(reader, place, |text, &value| write_integer(text, value, meaning))
            }
            // Spark's default for timestamps.
            ColumnReader::Int96ColumnReader(reader) => {
                self.fill(reader, place, |text, value| write_timestamp(text, value.to_micros(), 1_000_000))
            }
            ColumnReader::FloatColumnReader(reader) => {
                self.fill(reader, place, |text, value| write!(text, "{value}"))
            }
            ColumnReader::DoubleColumnReader(reader) => {
                self.fill(reader, place, |text, value| write!(text, "{value}"))
            }
            ColumnReader::ByteArrayColumnReader(reader) => {
                self.fill(reader, place, |text, value| match meaning {
                    Meaning::Plain => text.write_all(value.data()),
                    _ => write_bytes(text, value.data(), meaning),
                })
            }
            ColumnReader::FixedLenByteArrayColumnReader(reader) => {
                self.fill(reader, place, |text, value| write_bytes(text, value.data(), meaning))
            }
        }
    }

    /// A row has a value if its definition level is `present`.
    fn fill<T: DataType>(
        &mut self,
        mut reader: ColumnReaderImpl<T>,
        (rows, present): (&Range<usize>, i16),
        write: impl Fn(&mut Vec<u8>, &T::T) -> io::Result<()>,
    ) -> Result<()> {
        let (mut levels, mut values) = (Vec::new(), Vec::new());
        let skipped = reader.skip_records(rows.start)?;
        let (read, ..) = reader.read_records(rows.len(), Some(&mut levels), None, &mut values)?;
        if skipped + read != rows.end {
            return Err(ParquetError::EOF("a column has fewer rows than its row group".into()));
        }
        // A column that cannot be null has no levels.
        levels.resize(read, present);
        let mut values = values.iter();
        self.text.clear();
        self.ends.clear();
        for level in levels {
            if let Some(value) = (level == present).then(|| values.next()).flatten() {
                write(&mut self.text, value)?;
            }
            self.ends.push(self.text.len());
        }
        Ok(())
    }
}

impl Meaning {
    /// Older writers give only the converted type, which the reader derives if it is the logical type that is given.
    fn of(column: &ColumnDescriptor) -> Self {
        match (column.logical_type_ref(), column.converted_type()) {
            (Some(LogicalType::Float16), _) => Self::Half,
            (Some(LogicalType::Timestamp(timestamp)), _) => Self::Timestamp {
                per_second: match timestamp.unit {
                    TimeUnit::MILLIS => 1_000,
                    TimeUnit::MICROS => 1_000_000,
                    TimeUnit::NANOS => 1_000_000_000,
                },
                is_utc: timestamp.is_adjusted_to_u_t_c,
            },
            (_, ConvertedType::TIMESTAMP_MILLIS) => Self::Timestamp { per_second: 1_000, is_utc: true },
            (_, ConvertedType::TIMESTAMP_MICROS) => Self::Timestamp { per_second: 1_000_000, is_utc: true },
            (_, ConvertedType::DECIMAL) => Self::Decimal { places: column.type_scale().unsigned_abs() },
            (_, ConvertedType::DATE) => Self::Date,
            (_, ConvertedType::UINT_32 | ConvertedType::UINT_64) => Self::Unsigned,
            _ => Self::Plain,
        }
    }
}

fn write_integer(text: &mut Vec<u8>, value: i64, meaning: Meaning) -> io::Result<()> {
    match meaning {
        Meaning::Unsigned => write!(text, "{}", value.cast_unsigned()),
        Meaning::Decimal { places } => write_decimal(text, value.into(), places),
        Meaning::Date => write_date(text, value),
        Meaning::Timestamp { per_second, is_utc } => {
            write_timestamp(text, value, per_second)?;
            text.write_all(if is_utc { b"+00:00" } else { b"" })
        }
        Meaning::Plain | Meaning::Half => write!(text, "{value}"),
    }
}

fn write_bytes(text: &mut Vec<u8>, bytes: &[u8], meaning: Meaning) -> io::Result<()> {
    match (meaning, bytes) {
        (Meaning::Half, &[low, high]) => write!(text, "{}", f16::from_le_bytes([low, high])),
        (Meaning::Decimal { places }, [first, rest @ ..]) => {
            let append = |value: i128, &byte: &u8| value.checked_mul(256)?.checked_add(byte.into());
            let digits = rest.iter().try_fold(first.cast_signed().into(), append);
            write_decimal(text, digits.ok_or_else(too_many_digits)?, places)
        }
        _ => bytes.iter().try_for_each(|byte| write!(text, "{byte:02x}")),
    }
}

fn write_decimal(text: &mut Vec<u8>, digits: i128, places: u32) -> io::Result<()> {
    let (unit, magnitude) = (10_u128.checked_pow(places).ok_or_else(too_many_digits)?, digits.unsigned_abs());
    write!(text, "{}{}", if digits < 0 { "-" } else { "" }, magnitude / unit)?;
    if places > 0 { write!(text, ".{:01$}", magnitude % unit, places as usize) } else { Ok(()) }
}

fn too_many_digits() -> io::Error {
    io::Error::other("a decimal has more than 38 digits")
}

fn write_date(text: &mut Vec<u8>, days: i64) -> io::Result<()> {
    let day = i32::try_from(days.saturating_add(UNIX_EPOCH_DAY)).ok();
    match day.and_then(|day| Date::from_julian_day(day).ok()) {
        Some(date) => write!(text, "{date}"),
        // Some databases store infinity like this.
        None => write!(text, "day {days}"),
    }
}

fn write_timestamp(text: &mut Vec<u8>, ticks: i64, per_second: i64) -> io::Result<()> {
    let (seconds, fraction) = (ticks.div_euclid(per_second), ticks.rem_euclid(per_second));
    write_date(text, seconds.div_euclid(DAY_S))?;
    let time = seconds.rem_euclid(DAY_S);
    write!(text, " {:02}:{:02}:{:02}", time / 3600, time / 60 % 60, time % 60)?;
    if fraction > 0 { write!(text, ".{fraction:00$}", per_second.ilog10() as usize) } else { Ok(()) }
}
