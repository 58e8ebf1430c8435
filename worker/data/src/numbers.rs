//! Parses numbers as people and spreadsheets write them, with a decimal point or a decimal comma.
//!
//! Depending on the locale, `1,500` means 1500 or 1.5. `NumberParser` resolves this from the file's other
//! numbers: in a file that also contains `3.3`, it means 1500. A decimal point is assumed until an
//! unambiguous number appears. If that assumption was wrong, the file is read again.

use windlass_common::plan::DecimalSeparator;

use super::record::Record;
use super::text::decode;

/// The powers of ten that f32 holds exactly.
const POWERS_OF_TEN: [f32; 11] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10];

/// The cell contents that mark a missing value, ignoring letter case.
const MISSING_MARKERS: [&str; 9] = ["na", "n/a", "#n/a", "nan", "null", "none", "-", "?", "."];

/// The reason why a cell could not be parsed as a number.
#[derive(Debug, PartialEq)]
pub(super) enum CellError {
    /// The cell does not contain a finite number.
    NotNumeric,
    /// The cell is in a boolean column, but is neither true nor false.
    NotBoolean,
    /// The cell is empty or contains a missing-value marker.
    Missing,
    /// The cell shows that the assumed decimal separator is wrong. All earlier cells were valid with either
    /// separator.
    WrongDecimalSeparator,
    /// The cell uses a different decimal separator than the given earlier cell.
    ConflictsWith(SeenCell),
}

/// A cell that was read earlier.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SeenCell {
    pub(super) line: u64,
    pub(super) text: String,
}

/// Parses the numeric cells of one file, and infers the file's decimal separator from them.
#[derive(Debug)]
pub(super) struct NumberParser {
    /// The decimal separator that the file is assumed to use.
    decimal: DecimalSeparator,
    /// The first number that is valid with only one decimal separator.
    first_unambiguous: Option<SeenCell>,
    /// The first ambiguous number with a point, such as `1.500`, and the first with a comma, such as `1,500`.
    first_ambiguous: [Option<SeenCell>; 2],
    /// Scratch space for rewriting a number with a decimal point and no thousands separators.
    buffer: String,
}

impl NumberParser {
    pub(super) fn new(decimal: DecimalSeparator) -> Self {
        Self { decimal, first_unambiguous: None, first_ambiguous: [None, None], buffer: String::new() }
    }

    /// A parser that rejects numbers with the other decimal separator.
    pub(super) fn with_known_separator(decimal: DecimalSeparator) -> Self {
        Self { first_unambiguous: Some(SeenCell { line: 0, text: String::new() }), ..Self::new(decimal) }
    }

    /// The file's decimal separator, if an unambiguous number has determined it.
    pub(super) fn detected_decimal(&self) -> Option<DecimalSeparator> {
        self.first_unambiguous.as_ref().map(|_| self.decimal)
    }

    /// Returns a cell that could mean either 1500 or 1.5, if no other number in the file resolves the
    /// ambiguity. A point is assumed to be a decimal point, unless numbers with commas also occur or the
    /// column separator is a semicolon or tab, as is common with decimal commas.
    pub(super) fn ambiguous_cell(&self, separator: u8) -> Option<SeenCell> {
        let [point, comma] = self.first_ambiguous.clone();
        let point = point.filter(|_| matches!(separator, b';' | b'\t'));
        if self.first_unambiguous.is_some() { None } else { comma.or(point) }
    }

    /// Like [`parse`](Self::parse), but takes the numbers of a Parquet file as they are.
    #[inline(always)]
    pub(super) fn read(&mut self, record: &Record, column: usize, line: u64) -> Result<f32, CellError> {
        match record.stored_number(column) {
            number if number.is_infinite() => self.parse(&record[column], line),
            number if number.is_nan() => Err(CellError::Missing),
            number => Ok(number),
        }
    }

    /// Parses a cell as a finite number, and records what it reveals about the decimal separator.
    #[inline(always)]
    pub(super) fn parse(&mut self, cell: &[u8], line: u64) -> Result<f32, CellError> {
        match parse_small_integer(cell) {
            Some(value) => Ok(value),
            None => self.parse_other(cell, line),
        }
    }

    fn parse_other(&mut self, cell: &[u8], line: u64) -> Result<f32, CellError> {
        if cell.is_empty() {
            return Err(CellError::Missing);
        }
        if self.first_unambiguous.is_some()
            && self.decimal == DecimalSeparator::Point
            && let Some(value) = parse_short_decimal(cell)
                .or_else(|| std::str::from_utf8(cell.trim_ascii()).ok().and_then(parse_finite))
        {
            return Ok(value);
        }
        self.parse_general(&decode(cell), line)
    }

    fn parse_general(&mut self, text: &str, line: u64) -> Result<f32, CellError> {
        if is_missing(text) {
            return Err(CellError::Missing);
        }
        let plain = normalize_to_ascii(text);
        let (mantissa, exponent) = plain.split_at(plain.find(['e', 'E']).unwrap_or(plain.len()));
        let (sign, mantissa) =
            mantissa.split_at(mantissa.len() - mantissa.trim_start_matches(['-', '+']).len());
        let mantissa = strip_group_spaces(mantissa).ok_or(CellError::NotNumeric)?;
        let form = NumberFormat::detect(&mantissa).ok_or(CellError::NotNumeric)?;
        self.buffer.clear();
        self.buffer.push_str(sign);
        let decimal = match form {
            NumberFormat::Unambiguous(decimal) => decimal,
            NumberFormat::Ambiguous(separator) if !exponent.is_empty() => separator,
            NumberFormat::Integer | NumberFormat::Ambiguous(_) => self.decimal,
        };
        let digits = mantissa.chars().filter(|&c| c != decimal.other().character());
        self.buffer.extend(digits.map(|c| if c == decimal.character() { '.' } else { c }));
        self.buffer.push_str(exponent);
        let value = parse_finite(&self.buffer).ok_or(CellError::NotNumeric)?;
        let seen = || SeenCell { line, text: text.to_owned() };
        match form {
            NumberFormat::Integer => {}
            NumberFormat::Ambiguous(separator) if exponent.is_empty() => {
                self.first_ambiguous[separator as usize].get_or_insert_with(seen);
            }
            _ if decimal == self.decimal => {
                self.first_unambiguous.get_or_insert_with(seen);
            }
            _ => {
                return Err(self
                    .first_unambiguous
                    .clone()
                    .map_or(CellError::WrongDecimalSeparator, CellError::ConflictsWith));
            }
        }
        Ok(value)
    }
}

/// Whether a cell is empty or marks a missing value.
pub(super) fn is_missing(text: &str) -> bool {
    text.is_empty() || MISSING_MARKERS.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// What the points and commas in a number reveal about its decimal separator.
#[derive(Clone, Copy, Debug, PartialEq)]
enum NumberFormat {
    /// The number has neither a point nor a comma.
    Integer,
    /// The decimal separator must be the given one.
    Unambiguous(DecimalSeparator),
    /// The given character could be either the decimal separator or the thousands separator.
    Ambiguous(DecimalSeparator),
}

impl NumberFormat {
    fn detect(mantissa: &str) -> Option<Self> {
        let count = |decimal: DecimalSeparator| mantissa.matches(decimal.character()).count();
        let in_groups = |text: &str, of: DecimalSeparator| has_thousands_groups(text, of.character());
        let one = |decimal| match in_groups(mantissa, decimal) {
            true => Self::Ambiguous(decimal),
            false => Self::Unambiguous(decimal),
        };
        match (count(DecimalSeparator::Point), count(DecimalSeparator::Comma)) {
            (0, 0) => Some(Self::Integer),
            (1, 0) => Some(one(DecimalSeparator::Point)),
            (0, 1) => Some(one(DecimalSeparator::Comma)),
            (_, 0) => in_groups(mantissa, DecimalSeparator::Point)
                .then_some(Self::Unambiguous(DecimalSeparator::Comma)),
            (0, _) => in_groups(mantissa, DecimalSeparator::Comma)
                .then_some(Self::Unambiguous(DecimalSeparator::Point)),
            _ => {
                let last = if mantissa.rfind('.') > mantissa.rfind(',') {
                    DecimalSeparator::Point
                } else {
                    DecimalSeparator::Comma
                };
                let (whole, _) = mantissa.split_once(last.character())?;
                in_groups(whole, last.other()).then_some(Self::Unambiguous(last))
            }
        }
    }
}

/// Whether the digits are in groups of three, as in 1,500 or 1,500,000.
fn has_thousands_groups(text: &str, separator: char) -> bool {
    let mut groups = text.split(separator);
    let digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
    let first = groups.next().unwrap_or("");
    (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && digits(first)
        && groups.all(|group| group.len() == 3 && digits(group))
}

/// Removes spaces or apostrophes between groups of three digits, as in `1 500,25` and `1'500.25`. Returns
/// `None` if the grouping is invalid.
fn strip_group_spaces(mantissa: &str) -> Option<std::borrow::Cow<'_, str>> {
    let Some(blank) = mantissa.chars().find(|&c| c.is_whitespace() || c == '\'' || c == '’') else {
        return Some(mantissa.into());
    };
    let whole = mantissa.split(['.', ',']).next().unwrap_or("");
    has_thousands_groups(whole, blank).then(|| mantissa.replace(blank, "").into())
}

/// Converts the Unicode minus sign and full-width digits, signs and separators to ASCII.
fn normalize_to_ascii(text: &str) -> std::borrow::Cow<'_, str> {
    if text.is_ascii() {
        return text.into();
    }
    let plain = |c| match c {
        '\u{2212}' | '\u{ff0d}' => '-',
        // Full-width characters, as produced by East Asian input methods.
        '\u{ff0b}'..='\u{ff0e}' | '\u{ff10}'..='\u{ff19}' => char::from((u32::from(c) - 0xfee0) as u8),
        _ => c,
    };
    text.chars().map(plain).collect::<String>().into()
}

/// The fast path for short unsigned integers, which make up most cells when the features are pixels.
#[inline]
pub(super) fn parse_small_integer(cell: &[u8]) -> Option<f32> {
    // Every integer with at most this many digits is exactly representable in `f32`.
    const DIGITS_MAX: usize = 7;
    if !(1..=DIGITS_MAX).contains(&cell.len()) {
        return None;
    }
    let digit =
        |value: u32, byte: &u8| Some(value * 10 + u32::from(byte.checked_sub(b'0').filter(|&d| d < 10)?));
    cell.iter().try_fold(0, digit).map(|value| value as f32)
}

fn parse_finite(text: &str) -> Option<f32> {
    text.parse().ok().filter(|value: &f32| value.is_finite())
}

/// Returns the shortest spelling of a number, which is the same for `1`, `1.0` and `1,0`. Returns `None` if
/// the text is not a number or looks like an identifier, such as `007` or a number that is too long to
/// represent exactly.
pub(super) fn canonical_number(text: &str, decimal: DecimalSeparator) -> Option<String> {
    let digits = text.trim_start_matches(['-', '+']);
    let has_leading_zero =
        digits.len() > 1 && digits.starts_with('0') && digits.as_bytes()[1].is_ascii_digit();
    if has_leading_zero || digits.len() > 15 || !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let (thousands, point) = (decimal.other().character(), decimal.character());
    let whole = digits.split(point).next().unwrap_or("");
    if whole.contains(thousands) && !has_thousands_groups(whole, thousands) {
        return None;
    }
    let value: f64 = text.replace(thousands, "").replace(point, ".").parse().ok()?;
    value.is_finite().then(|| format!("{}", value + 0.0))
}

/// The fast path for decimals with few digits, which are common in tables. It takes a third of the time of
/// general parsing. The digits and the power of ten are both exact in `f32`, so a single division rounds
/// correctly.
fn parse_short_decimal(cell: &[u8]) -> Option<f32> {
    let (sign, digits) = match cell {
        [b'-', rest @ ..] => (-1.0, rest),
        _ => (1.0, cell),
    };
    let (mut mantissa, mut places, mut has_point) = (0_u32, 0, false);
    for &byte in digits {
        match byte {
            b'0'..=b'9' => {
                (mantissa, places) = (mantissa * 10 + u32::from(byte - b'0'), places + usize::from(has_point))
            }
            b'.' if !has_point => has_point = true,
            _ => return None,
        }
        if mantissa > 1 << 24 {
            return None;
        }
    }
    let has_digits = digits.len() > usize::from(has_point);
    POWERS_OF_TEN.get(places).filter(|_| has_digits).map(|power| sign * mantissa as f32 / power)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(cells: &[&str], decimal: DecimalSeparator) -> (Vec<Result<f32, CellError>>, NumberParser) {
        let mut numbers = NumberParser::new(decimal);
        let found = cells.iter().zip(2..).map(|(cell, line)| numbers.parse(cell.as_bytes(), line)).collect();
        (found, numbers)
    }

    fn values(cells: &[&str], decimal: DecimalSeparator) -> Vec<f32> {
        read(cells, decimal).0.into_iter().map(Result::unwrap).collect()
    }

    #[test]
    fn fast_path_rounds_like_std() {
        for whole in (0..1 << 24).step_by(1_237).chain([1, 9, (1 << 24) - 1, 1 << 24]) {
            for places in 0..=10 {
                let digits = format!("{whole:0>width$}", width = places + 1);
                let text =
                    format!("-{}.{}", &digits[..digits.len() - places], &digits[digits.len() - places..]);
                let expected: f32 = text.parse().unwrap();
                assert_eq!(
                    parse_short_decimal(text.as_bytes()).map(f32::to_bits),
                    Some(expected.to_bits()),
                    "{text}"
                );
            }
        }
        for text in ["", "-", ".", "-.", "1.2.3", "1e3", " 1", "16777217", "0.00000000001", "+1"] {
            assert_eq!(parse_short_decimal(text.as_bytes()), None, "{text}");
        }
        assert_eq!((parse_short_decimal(b".5"), parse_short_decimal(b"5.")), (Some(0.5), Some(5.0)));
    }

    #[test]
    fn locale_formats_parse_to_the_same_number() {
        let point = [
            "1500.25",
            "1,500.25",
            "1 500.25",
            "1'500.25",
            " 1500.25 ",
            "1.50025E+03",
            "+1500.25",
            "１５００.25",
        ];
        assert_eq!(values(&point, DecimalSeparator::Point), [1500.25; 8]);
        let comma = ["1500,25", "1.500,25", "1\u{a0}500,25", "1\u{202f}500,25", "1,50025e3"];
        assert_eq!(values(&comma, DecimalSeparator::Comma), [1500.25; 5]);
        assert_eq!(
            values(&["\u{2212}5", "-1,500,000", "7", "0007"], DecimalSeparator::Point),
            [-5.0, -1.5e6, 7.0, 7.0]
        );
    }

    #[test]
    fn other_cells_resolve_ambiguous_separators() {
        assert_eq!(values(&["3.3", "1,500"], DecimalSeparator::Point), [3.3, 1500.0]);
        assert_eq!(values(&["3,3", "1,500"], DecimalSeparator::Comma), [3.3, 1.5]);
        assert_eq!(
            read(&["1,500", "3,3"], DecimalSeparator::Point).0[1],
            Err(CellError::WrongDecimalSeparator)
        );
        let contradicts = CellError::ConflictsWith(SeenCell { line: 2, text: "3.3".into() });
        assert_eq!(read(&["3.3", "3,3"], DecimalSeparator::Point).0[1], Err(contradicts));

        let undecided =
            |cells: &[&str], separator| read(cells, DecimalSeparator::Point).1.ambiguous_cell(separator);
        assert_eq!(undecided(&["5", "1,500"], b',').unwrap(), SeenCell { line: 3, text: "1,500".into() });
        assert_eq!(undecided(&["1.500", "1,500"], b',').unwrap().line, 3);
        assert_eq!(undecided(&["1.500"], b';').unwrap().line, 2);
        assert_eq!(undecided(&["1.500"], b','), None);
        assert_eq!(undecided(&["1.500", "1.5"], b';'), None);
    }

    #[test]
    fn non_numeric_cells_are_rejected() {
        for text in ["x", "1 2", "1,50,000", "1.2.3", "inf", "1e99", "0x1", "--", "1,5.0,0", "5 %", "e5"] {
            assert_eq!(read(&[text], DecimalSeparator::Point).0, [Err(CellError::NotNumeric)], "{text}");
        }
        for text in ["", "  ", "NaN", "n/a", "#N/A", "?"] {
            assert_eq!(read(&[text], DecimalSeparator::Point).0, [Err(CellError::Missing)], "{text}");
        }
    }

    #[test]
    fn numeric_identifiers_are_not_canonicalized() {
        let short = |text| canonical_number(text, DecimalSeparator::Point);
        assert_eq!(["1", "1.0", "1.00", "+1", "1e0"].map(short), ["1"; 5].map(|text| Some(text.to_owned())));
        assert_eq!((short("-0.50"), short("1,500")), (Some("-0.5".into()), Some("1500".into())));
        assert_eq!(canonical_number("0,0", DecimalSeparator::Comma), Some("0".into()));
        assert_eq!(["007", "1234567890123456", "a", "", "1,5", "nan"].map(short), [const { None }; 6]);
    }
}
