//! Decides whether labels are classes or a continuous target, and encodes them.

use std::collections::BTreeMap;

use windlass_common::plan::{DecimalSeparator, Schema};
use xxhash_rust::xxh3::xxh3_64;

use super::reader::ExampleReader;
use crate::columns::preview_names;
use crate::numbers::{canonical_number, parse_small_integer};
use crate::scaling::RunningMoments;
use crate::table::quote;
use crate::text::decode;
use crate::{DataError, ReadRules};

/// The maximum number of classes. Every feature has a weight for each.
const CLASSES_MAX: usize = 1000;
/// Up to this many distinct numbers are plausible classes, such as ratings.
const FEW_CLASSES: usize = 20;

/// Whether these distinct labels of so many rows look like measurements rather than classes.
pub fn is_continuous(labels: &[String], rows: usize) -> bool {
    let mut numbers =
        Vec::<f64>::from_iter(labels.iter().filter_map(|label| label.replace(',', ".").parse().ok()));
    // A few words such as `<5` or `unknown` do not turn many numbers into classes.
    let words = labels.len() - numbers.len();
    if words > 0 && (numbers.len() <= FEW_CLASSES || 10 * words > numbers.len()) {
        return false;
    }
    numbers.sort_by(f64::total_cmp);
    numbers.dedup();
    if numbers.len() <= FEW_CLASSES {
        return numbers.len() > rows / 2 && numbers.iter().any(|number| number.fract() != 0.0);
    }
    let counts_from =
        |first: u32| numbers.iter().zip(first..).all(|(&number, index)| number == f64::from(index));
    !counts_from(0) && !counts_from(1)
}

/// What the labels of the training files are.
#[derive(Clone, Debug)]
pub enum LabelKind {
    /// The classes in sorted order, each with its number of rows.
    Classes(Vec<(String, u64)>),
    /// Numbers with this mean and standard deviation.
    Continuous([f64; 2]),
}

/// A label before the classes are known: the bits of its number or of NaN, and the hash of its class.
pub(super) type LabelWords = [u64; 2];

/// Converts a label to the index of its class, or standardizes it.
#[derive(Debug)]
pub(super) struct LabelEncoder {
    classes: Vec<String>,
    class_hashes: Vec<u64>,
    target: Option<[f64; 2]>,
    rules: ReadRules,
}

impl LabelEncoder {
    pub(super) fn new(schema: &Schema, rules: ReadRules) -> Self {
        Self {
            classes: schema.classes.clone(),
            class_hashes: schema.classes.iter().map(|class| xxh3_64(rules.spell(class).as_bytes())).collect(),
            rules,
            target: schema.hashed.as_ref().and_then(|hashed| hashed.target),
        }
    }

    pub(super) fn encode(&self, cell: &[u8], decimal: DecimalSeparator) -> Result<f32, String> {
        if let Some([mean, deviation]) = self.target {
            return Ok(((number(cell, decimal).ok_or_else(|| not_a_number(cell))? - mean) / deviation) as f32);
        }
        let find = |name: &[u8]| self.classes.iter().position(|class| class.as_bytes() == name);
        let class =
            find(cell).or_else(|| find(self.class_name(cell, decimal).as_bytes())).ok_or_else(|| {
                format!("the label {:?} is not one of {}", quote(&decode(cell)), preview_names(&self.classes))
            })?;
        Ok(class as f32)
    }

    /// The same for a label's words. Returns `None` if the plan does not fit them.
    pub(super) fn decode(&self, [number, class]: LabelWords) -> Option<f32> {
        match self.target {
            Some([mean, deviation]) => {
                Some(((f64::from_bits(number) - mean) / deviation) as f32).filter(|x| !x.is_nan())
            }
            None => self.class_hashes.iter().position(|&hash| hash == class).map(|class| class as f32),
        }
    }

    /// The same name for `1`, `+1` and `1.0`, or for `true` and `True`. The plan's spelling of it takes precedence.
    fn class_name(&self, cell: &[u8], decimal: DecimalSeparator) -> String {
        let name = canonical_number(&decode(cell), decimal)
            .unwrap_or_else(|| self.rules.spell_cell(cell).into_owned());
        let known = self.classes.iter().find(|class| **class == name);
        known
            .or_else(|| self.classes.iter().find(|class| self.rules.spell(class) == name))
            .cloned()
            .unwrap_or(name)
    }
}

/// A summary of the labels so far, whose size does not grow with the files.
#[derive(Debug, Default)]
pub(super) struct LabelStatistics {
    /// The class, its hash and the number of rows of each spelling, for up to [`CLASSES_MAX`] of them.
    counts: BTreeMap<Vec<u8>, (String, u64, u64)>,
    numbers: RunningMoments,
    /// The number of labels that are not numbers, and the error for the first.
    texts: u64,
    first_text: Option<DataError>,
    /// The error for the first class that is one too many.
    overflow: Option<DataError>,
    previous: (Option<f64>, Vec<u8>),
    /// How often a label is above the one before it, and how often below.
    rises: u64,
    falls: u64,
}

impl LabelStatistics {
    pub(super) fn add(&mut self, reader: &ExampleReader) -> Result<LabelWords, DataError> {
        let (decimal, encoder, reader) =
            (reader.format.decimal, &reader.format.encoders.labels, &reader.rows);
        let cell = reader.label().unwrap_or_default();
        let value = number(cell, decimal);
        let mut class = 0;
        if let Some((_, hash, count)) = self.counts.get_mut(cell) {
            (class, *count) = (*hash, *count + 1);
        } else if value.is_none() && reader.is_header() {
            return Err(reader.repeated_header());
        } else if self.counts.len() < CLASSES_MAX {
            let name = encoder.class_name(cell, decimal);
            class = xxh3_64(encoder.rules.spell(&name).as_bytes());
            self.counts.insert(cell.to_owned(), (name, class, 1));
        } else {
            let problem = || format!("there are more than {CLASSES_MAX} classes");
            self.overflow.get_or_insert_with(|| reader.error(problem(), "choose another `--label-column`"));
        }
        if let Some(value) = value {
            self.numbers.add(value);
        } else {
            self.texts += 1;
            let hint = "correct it, leave it empty to skip the row, or pass `--task classification` if the labels are classes";
            self.first_text.get_or_insert_with(|| reader.error(not_a_number(cell), hint));
        }
        self.rises += u64::from((value, cell) > (self.previous.0, &self.previous.1));
        self.falls += u64::from((value, cell) < (self.previous.0, &self.previous.1));
        self.previous.0 = value;
        cell.clone_into(&mut self.previous.1);
        Ok([value.unwrap_or(f64::NAN).to_bits(), class])
    }

    /// Whether the labels change direction far less often than they would in a random order.
    pub(super) fn are_sorted(&self) -> bool {
        let most_common = self.counts.values().map(|(.., count)| *count).max().unwrap_or(0);
        20 * self.rises.min(self.falls) < self.numbers.count + self.texts - most_common
    }

    /// `is_regression` overrides what the labels look like.
    pub(super) fn finish(self, is_regression: Option<bool>) -> Result<LabelKind, DataError> {
        let mut counts = BTreeMap::<String, u64>::new();
        self.counts.into_values().for_each(|(name, _, count)| *counts.entry(name).or_default() += count);
        let (names, numbers) = (Vec::from_iter(counts.keys().cloned()), self.numbers.count);
        // Among numbers, a rare word is a mistake and not one more class.
        let expects_numbers =
            numbers > 20 * self.texts || self.texts > 0 && is_continuous(&names, numbers as usize);
        if let Some(error) = self.first_text.filter(|_| is_regression.unwrap_or(expects_numbers)) {
            return Err(error);
        }
        let looks_continuous =
            self.texts == 0 && (self.overflow.is_some() || is_continuous(&names, numbers as usize));
        if is_regression.unwrap_or(looks_continuous) {
            return Ok(LabelKind::Continuous(self.numbers.finish()));
        }
        let mut classes = Vec::from_iter(counts);
        classes.sort_by_key(|(name, _)| name.parse::<i64>().ok());
        self.overflow.map_or(Ok(LabelKind::Classes(classes)), Err)
    }
}

fn number(cell: &[u8], decimal: DecimalSeparator) -> Option<f64> {
    if let Some(integer) = parse_small_integer(cell) {
        return Some(integer.into());
    }
    let text = std::str::from_utf8(cell).ok()?;
    let value: f64 =
        match text.bytes().any(|byte| byte == b',' || byte == b'.' && decimal == DecimalSeparator::Comma) {
            true => canonical_number(text, decimal)
                .unwrap_or_else(|| text.replace(decimal.character(), "."))
                .parse()
                .ok()?,
            false => text.parse().ok()?,
        };
    (value as f32).is_finite().then_some(value)
}

fn not_a_number(cell: &[u8]) -> String {
    format!("the label {:?} is not a number", quote(&decode(cell)))
}
