//! Reads numbers as people and spreadsheets write them, with a decimal point or a decimal comma.
//!
//! 1,500 is one thousand and a half to some, and one and a half to others. The file's other numbers decide:
//! beside 3.3 it is 1500. Until one has decided, a decimal point is assumed. If that was wrong, the file is
//! read again.

use windlass_common::plan::Decimal;

use super::text::decode;

/// The powers of ten that f32 holds exactly.
const POWERS: [f32; 11] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10];

/// What programs and people write where there is no value.
const MISSING: [&str; 9] = ["na", "n/a", "#n/a", "nan", "null", "none", "-", "?", "."];

/// Why a cell gave no number.
#[derive(Debug, PartialEq)]
pub(super) enum Unread {
    /// It holds none that is finite.
    NoNumber,
    /// It is in a boolean column, and is neither true nor false.
    NoBoolean,
    /// It is empty, or says that there is no value.
    Missing,
    /// It shows that numbers are written the other way. The cells before it allowed both.
    OtherWay,
    /// It is written the other way than this earlier cell.
    Contradicts(Seen),
}

/// A cell that was read earlier.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Seen {
    pub(super) line: u64,
    pub(super) text: String,
}

/// How the numbers of a file are written, as far as it has been read.
#[derive(Debug)]
pub(super) struct Numbers {
    decimal: Decimal,
    /// The first number that can be written in no other way.
    decisive: Option<Seen>,
    /// The first number like 1.500 and like 1,500.
    unclear: [Option<Seen>; 2],
    buffer: String,
}

impl Numbers {
    pub(super) fn new(decimal: Decimal) -> Self {
        Self { decimal, decisive: None, unclear: [None, None], buffer: String::new() }
    }

    /// How the numbers are written, if one of them has decided that.
    pub(super) fn decided(&self) -> Option<Decimal> {
        self.decisive.as_ref().map(|_| self.decimal)
    }

    /// The number that could be 1500 or 1.5, if none of the file decides. A point is one of the decimals,
    /// unless there are commas, too, or columns that are separated as where a comma is usual.
    pub(super) fn undecided(self, separator: u8) -> Option<Seen> {
        let [point, comma] = self.unclear;
        let point = point.filter(|_| matches!(separator, b';' | b'\t'));
        if self.decisive.is_some() { None } else { comma.or(point) }
    }

    /// The number in a cell.
    pub(super) fn read(&mut self, cell: &[u8], line: u64) -> Result<f32, Unread> {
        if let Some(value) = digits(cell) {
            return Ok(value);
        }
        if self.decisive.is_some()
            && self.decimal == Decimal::Point
            && let Some(value) =
                short(cell).or_else(|| std::str::from_utf8(cell.trim_ascii()).ok().and_then(finite))
        {
            return Ok(value);
        }
        self.read_any(&decode(cell), line)
    }

    fn read_any(&mut self, text: &str, line: u64) -> Result<f32, Unread> {
        if is_missing(text) {
            return Err(Unread::Missing);
        }
        let plain = plain(text);
        let (mantissa, exponent) = plain.split_at(plain.find(['e', 'E']).unwrap_or(plain.len()));
        let (sign, mantissa) =
            mantissa.split_at(mantissa.len() - mantissa.trim_start_matches(['-', '+']).len());
        let mantissa = without_blanks(mantissa).ok_or(Unread::NoNumber)?;
        let form = Form::of(&mantissa).ok_or(Unread::NoNumber)?;
        self.buffer.clear();
        self.buffer.push_str(sign);
        let decimal = match form {
            Form::Only(decimal) => decimal,
            Form::Either(separator) if !exponent.is_empty() => separator,
            Form::Whole | Form::Either(_) => self.decimal,
        };
        let digits = mantissa.chars().filter(|&c| c != decimal.other().character());
        self.buffer.extend(digits.map(|c| if c == decimal.character() { '.' } else { c }));
        self.buffer.push_str(exponent);
        let value = finite(&self.buffer).ok_or(Unread::NoNumber)?;
        let seen = || Seen { line, text: text.to_owned() };
        match form {
            Form::Whole => {}
            Form::Either(separator) if exponent.is_empty() => {
                self.unclear[separator as usize].get_or_insert_with(seen);
            }
            _ if decimal == self.decimal => {
                self.decisive.get_or_insert_with(seen);
            }
            _ => return Err(self.decisive.clone().map_or(Unread::OtherWay, Unread::Contradicts)),
        }
        Ok(value)
    }
}

/// Whether a cell is empty or marks a missing value.
pub(super) fn is_missing(text: &str) -> bool {
    text.is_empty() || MISSING.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// What the separators of a number say of how it is written.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Form {
    /// It has none.
    Whole,
    /// Its decimals follow this one.
    Only(Decimal),
    /// This one separates decimals or thousands.
    Either(Decimal),
}

impl Form {
    fn of(mantissa: &str) -> Option<Self> {
        let count = |decimal: Decimal| mantissa.matches(decimal.character()).count();
        let in_groups = |text: &str, of: Decimal| in_groups(text, of.character());
        let one = |decimal| match in_groups(mantissa, decimal) {
            true => Self::Either(decimal),
            false => Self::Only(decimal),
        };
        match (count(Decimal::Point), count(Decimal::Comma)) {
            (0, 0) => Some(Self::Whole),
            (1, 0) => Some(one(Decimal::Point)),
            (0, 1) => Some(one(Decimal::Comma)),
            (_, 0) => in_groups(mantissa, Decimal::Point).then_some(Self::Only(Decimal::Comma)),
            (0, _) => in_groups(mantissa, Decimal::Comma).then_some(Self::Only(Decimal::Point)),
            _ => {
                let last =
                    if mantissa.rfind('.') > mantissa.rfind(',') { Decimal::Point } else { Decimal::Comma };
                let (whole, _) = mantissa.split_once(last.character())?;
                in_groups(whole, last.other()).then_some(Self::Only(last))
            }
        }
    }
}

/// Whether the digits are in groups of three, as in 1,500 or 1,500,000.
fn in_groups(text: &str, separator: char) -> bool {
    let mut groups = text.split(separator);
    let digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
    let first = groups.next().unwrap_or("");
    (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && digits(first)
        && groups.all(|group| group.len() == 3 && digits(group))
}

/// Digits without the blanks or apostrophes between groups of three, as in 1 500,25 and 1'500.25.
fn without_blanks(mantissa: &str) -> Option<std::borrow::Cow<'_, str>> {
    let Some(blank) = mantissa.chars().find(|&c| c.is_whitespace() || c == '\'' || c == '’') else {
        return Some(mantissa.into());
    };
    let whole = mantissa.split(['.', ',']).next().unwrap_or("");
    in_groups(whole, blank).then(|| mantissa.replace(blank, "").into())
}

/// The text with the digits and the minus of ASCII.
fn plain(text: &str) -> std::borrow::Cow<'_, str> {
    if text.is_ascii() {
        return text.into();
    }
    let plain = |c| match c {
        '\u{2212}' | '\u{ff0d}' => '-',
        // Full-width characters, as Asian keyboards type them.
        '\u{ff0b}'..='\u{ff0e}' | '\u{ff10}'..='\u{ff19}' => char::from((u32::from(c) - 0xfee0) as u8),
        _ => c,
    };
    text.chars().map(plain).collect::<String>().into()
}

/// A number of a few digits. Most are, where features are pixels.
fn digits(cell: &[u8]) -> Option<f32> {
    // Up to here each whole number is one in f32.
    const DIGITS_MAX: usize = 7;
    if !(1..=DIGITS_MAX).contains(&cell.len()) {
        return None;
    }
    let digit =
        |value: u32, byte: &u8| Some(value * 10 + u32::from(byte.checked_sub(b'0').filter(|&d| d < 10)?));
    cell.iter().try_fold(0, digit).map(|value| value as f32)
}

fn finite(text: &str) -> Option<f32> {
    text.parse().ok().filter(|value: &f32| value.is_finite())
}

/// The shortest way to write the number in a text, which is the same for 1, 1.0 and 1,0. `None` if there is
/// no number, or its digits are a name, as in 007 and in numbers too long to be exact.
pub(super) fn shortest(text: &str, decimal: Decimal) -> Option<String> {
    let digits = text.trim_start_matches(['-', '+']);
    let begins_as_name = digits.len() > 1 && digits.starts_with('0') && digits.as_bytes()[1].is_ascii_digit();
    if begins_as_name || digits.len() > 15 || !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let (thousands, point) = (decimal.other().character(), decimal.character());
    let whole = digits.split(point).next().unwrap_or("");
    if whole.contains(thousands) && !in_groups(whole, thousands) {
        return None;
    }
    let value: f64 = text.replace(thousands, "").replace(point, ".").parse().ok()?;
    value.is_finite().then(|| format!("{}", value + 0.0))
}

/// A number with few digits. They and the power of ten are exact, so that one division rounds as it should.
/// Tables are full of them, and it takes a third of the time.
fn short(cell: &[u8]) -> Option<f32> {
    let (sign, digits) = match cell {
        [b'-', rest @ ..] => (-1.0, rest),
        _ => (1.0, cell),
    };
    let (mut all, mut places, mut has_point) = (0_u32, 0, false);
    for &byte in digits {
        match byte {
            b'0'..=b'9' => {
                (all, places) = (all * 10 + u32::from(byte - b'0'), places + usize::from(has_point))
            }
            b'.' if !has_point => has_point = true,
            _ => return None,
        }
        if all > 1 << 24 {
            return None;
        }
    }
    let has_digits = digits.len() > usize::from(has_point);
    POWERS.get(places).filter(|_| has_digits).map(|power| sign * all as f32 / power)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(cells: &[&str], decimal: Decimal) -> (Vec<Result<f32, Unread>>, Numbers) {
        let mut numbers = Numbers::new(decimal);
        let found = cells.iter().zip(2..).map(|(cell, line)| numbers.read(cell.as_bytes(), line)).collect();
        (found, numbers)
    }

    fn values(cells: &[&str], decimal: Decimal) -> Vec<f32> {
        read(cells, decimal).0.into_iter().map(Result::unwrap).collect()
    }

    #[test]
    fn short_numbers_are_rounded_as_all_others() {
        for whole in (0..1 << 24).step_by(1_237).chain([1, 9, (1 << 24) - 1, 1 << 24]) {
            for places in 0..=10 {
                let digits = format!("{whole:0>width$}", width = places + 1);
                let text =
                    format!("-{}.{}", &digits[..digits.len() - places], &digits[digits.len() - places..]);
                let expected: f32 = text.parse().unwrap();
                assert_eq!(short(text.as_bytes()).map(f32::to_bits), Some(expected.to_bits()), "{text}");
            }
        }
        for text in ["", "-", ".", "-.", "1.2.3", "1e3", " 1", "16777217", "0.00000000001", "+1"] {
            assert_eq!(short(text.as_bytes()), None, "{text}");
        }
        assert_eq!((short(b".5"), short(b"5.")), (Some(0.5), Some(5.0)));
    }

    #[test]
    fn a_number_is_the_same_however_it_is_written() {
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
        assert_eq!(values(&point, Decimal::Point), [1500.25; 8]);
        let comma = ["1500,25", "1.500,25", "1\u{a0}500,25", "1\u{202f}500,25", "1,50025e3"];
        assert_eq!(values(&comma, Decimal::Comma), [1500.25; 5]);
        assert_eq!(
            values(&["\u{2212}5", "-1,500,000", "7", "0007"], Decimal::Point),
            [-5.0, -1.5e6, 7.0, 7.0]
        );
    }

    #[test]
    fn other_numbers_decide_what_is_unclear() {
        assert_eq!(values(&["3.3", "1,500"], Decimal::Point), [3.3, 1500.0]);
        assert_eq!(values(&["3,3", "1,500"], Decimal::Comma), [3.3, 1.5]);
        assert_eq!(read(&["1,500", "3,3"], Decimal::Point).0[1], Err(Unread::OtherWay));
        let contradicts = Unread::Contradicts(Seen { line: 2, text: "3.3".into() });
        assert_eq!(read(&["3.3", "3,3"], Decimal::Point).0[1], Err(contradicts));

        let undecided = |cells: &[&str], separator| read(cells, Decimal::Point).1.undecided(separator);
        assert_eq!(undecided(&["5", "1,500"], b',').unwrap(), Seen { line: 3, text: "1,500".into() });
        assert_eq!(undecided(&["1.500", "1,500"], b',').unwrap().line, 3);
        assert_eq!(undecided(&["1.500"], b';').unwrap().line, 2);
        assert_eq!(undecided(&["1.500"], b','), None);
        assert_eq!(undecided(&["1.500", "1.5"], b';'), None);
    }

    #[test]
    fn what_is_no_number_is_refused() {
        for text in ["x", "1 2", "1,50,000", "1.2.3", "inf", "1e99", "0x1", "--", "1,5.0,0", "5 %", "e5"] {
            assert_eq!(read(&[text], Decimal::Point).0, [Err(Unread::NoNumber)], "{text}");
        }
        for text in ["", "  ", "NaN", "n/a", "#N/A", "?"] {
            assert_eq!(read(&[text], Decimal::Point).0, [Err(Unread::Missing)], "{text}");
        }
    }

    #[test]
    fn names_made_of_digits_stay_as_they_are() {
        let short = |text| shortest(text, Decimal::Point);
        assert_eq!(["1", "1.0", "1.00", "+1", "1e0"].map(short), ["1"; 5].map(|text| Some(text.to_owned())));
        assert_eq!((short("-0.50"), short("1,500")), (Some("-0.5".into()), Some("1500".into())));
        assert_eq!(shortest("0,0", Decimal::Comma), Some("0".into()));
        assert_eq!(["007", "1234567890123456", "a", "", "1,5", "nan"].map(short), [const { None }; 6]);
    }
}
