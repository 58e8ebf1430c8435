//! Formats numbers for display, in reports, on the dashboard and on the command line.

use crate::statistics::Mean;

/// The unit of a number, which determines its formatting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Seconds,
    /// A time in seconds, displayed in a unit that suits its magnitude.
    Duration,
    Count,
    Bytes,
    /// A fraction from 0 to 1, displayed as a percentage.
    Fraction,
    Plain,
    Loss,
    /// A metric of any scale, which gets more decimals if it is small.
    Metric,
}

/// Formats a mean with its confidence interval, such as `97.7 ± 0.4%`, or `12.3 s (11.9–12.7)` for a cost.
pub(crate) fn format_mean(unit: Unit, mean: Option<Mean>) -> String {
    let Some(Mean { value, half_width, .. }) = mean else { return "–".to_owned() };
    let (divisor, suffix) = match unit {
        Unit::Seconds => (1.0, " s"),
        Unit::Count | Unit::Plain | Unit::Loss | Unit::Metric => (1.0, ""),
        Unit::Duration => time_unit(value),
        Unit::Bytes => byte_unit(value),
        Unit::Fraction => (0.01, "%"),
    };
    let (value, half_width) = (value / divisor, half_width.map(|half| half / divisor));
    let decimals = match unit {
        Unit::Count if value.abs() >= 100.0 || value.fract() == 0.0 => 0,
        Unit::Fraction | Unit::Plain => 2,
        Unit::Metric if value != 0.0 && value.abs() < 0.01 => {
            (3.0 - value.abs().log10().floor()).min(12.0) as usize
        }
        Unit::Loss | Unit::Metric => 4,
        // With an interval, a size gets three significant digits, so that a small spread is not rounded to 0.
        Unit::Bytes if half_width.is_none() || value == 0.0 => usize::from(divisor > 1.0),
        _ if value.abs() >= 99.95 => 0,
        _ if value.abs() >= 9.995 => 1,
        _ => 2,
    };
    let written = |number: f64| decimal_with_commas(number, decimals);
    let is_cost = matches!(unit, Unit::Seconds | Unit::Duration | Unit::Count | Unit::Bytes);
    if is_cost && let Some((low, high)) = (Mean { value, half_width, runs: 0 }).positive_bounds() {
        let (value, low, high) = (written(value), written(low), written(high));
        return if low == high {
            format!("{value}{suffix}")
        } else {
            format!("{value}{suffix} ({low}–{high})")
        };
    }
    match half_width {
        // Identical values are shown with a spread of exactly 0, to distinguish them from a small spread that
        // was rounded.
        Some(half) if half <= 1e-12 * value.abs() => format!("{} ± 0{suffix}", written(value)),
        Some(half) => format!("{} ± {}{suffix}", written(value), written(half)),
        None => format!("{}{suffix}", written(value)),
    }
}

/// Formats a single value with its unit.
pub(crate) fn format_value(unit: Unit, value: f64) -> String {
    format_mean(unit, value.is_finite().then_some(Mean { value, half_width: None, runs: 1 }))
}

/// A fraction from 0 to 1 as a whole percentage, such as `71%`.
pub(crate) fn whole_percent(fraction: f64) -> String {
    format!("{:.0}%", 100.0 * fraction)
}

/// A ratio with two significant digits, such as `0.25` or `1.3`, or more if it is at least 100.
pub(crate) fn ratio(value: f64) -> String {
    let decimals = if value >= 9.95 {
        0
    } else if value >= 0.995 {
        1
    } else if value >= 0.0995 {
        2
    } else {
        3
    };
    decimal_with_commas(value, decimals)
}

/// The text with its first letter in upper case.
pub(crate) fn capitalize(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

/// A fraction from 0 to 1 as a percentage, such as `97.70%`. NaN is shown as a dash.
pub fn percent(fraction: f64) -> String {
    format_value(Unit::Fraction, fraction)
}

/// A size in decimal units, such as `62.8 kB`. NaN is shown as a dash.
pub fn bytes(count: f64) -> String {
    format_value(Unit::Bytes, count)
}

/// A duration rounded to whole seconds or minutes, such as `1 min 23 s`.
pub fn duration(seconds: f64) -> String {
    let whole = seconds.clamp(0.0, 1e12).round() as u64;
    match whole {
        0..60 => format!("{whole} s"),
        60..3600 => format!("{} min {:02} s", whole / 60, whole % 60),
        _ => format!("{} h {:02} min", whole / 3600, whole % 3600 / 60),
    }
}

/// Formats a fraction as a percentage without trailing zeros. It is meant for configured values rather than
/// measured ones.
pub(crate) fn compact_percent(fraction: f64) -> String {
    format!("{}%", compact_number(fraction * 100.0))
}

/// Formats an integer with thousands separators, such as `1,234,567`.
pub fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with its noun, such as `1 server` or `2 servers`.
pub fn pluralize(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", with_commas(number))
}

/// The name of an embedding table on one short line. A long name keeps its end, where the paths of modules differ.
pub fn table_name(name: &str) -> String {
    const CHARS_MAX: usize = 48;
    let printable = name.chars().map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c });
    match name.chars().count() {
        0 => "(unnamed)".to_owned(),
        1..=CHARS_MAX => printable.collect(),
        count => std::iter::once('…').chain(printable.skip(count + 1 - CHARS_MAX)).collect(),
    }
}

/// Truncates text with an ellipsis if it has more than `characters_max` characters.
pub fn ellipsize(text: &str, characters_max: usize) -> String {
    if text.chars().count() <= characters_max {
        return text.to_owned();
    }
    text.chars().take(characters_max.saturating_sub(1)).chain(['…']).collect()
}

/// Joins items as in `a, b and c`. A long list is cut short.
pub fn join_list(items: &[impl AsRef<str>]) -> String {
    const SHOWN_MAX: usize = 6;
    let mut items: Vec<String> = items.iter().map(|item| item.as_ref().to_owned()).collect();
    if items.len() > SHOWN_MAX {
        let others = items.split_off(SHOWN_MAX - 1).len();
        items.push(format!("{others} others"));
    }
    match items.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

/// Formats a number, such as a learning rate, with enough decimals for five significant digits and no
/// trailing zeros.
pub fn compact_number(number: f64) -> String {
    if !number.is_finite() {
        return "–".to_owned();
    }
    if number == 0.0 {
        return "0".to_owned();
    }
    let decimals = (4 - number.abs().log10().floor() as i32).clamp(0, 12) as usize;
    trim_trailing_zeros(&format!("{number:.decimals$}"))
}

/// Formats a tick label for a count, such as `0`, `500`, `20 k` or `1.5 M`.
pub(crate) fn count_tick(value: f64) -> String {
    match value.abs() {
        size if size >= 1e9 => format!("{} G", compact_number(value / 1e9)),
        size if size >= 1e6 => format!("{} M", compact_number(value / 1e6)),
        size if size >= 1e4 => format!("{} k", compact_number(value / 1e3)),
        _ => compact_number(value),
    }
}

/// Formats a tick label for a size, such as `200 kB` or `1 GB`.
pub(crate) fn byte_tick(value: f64) -> String {
    let (divisor, suffix) = byte_unit(value);
    format!("{}{suffix}", compact_number(value / divisor))
}

/// Chooses a display unit for a duration. Returns the unit's length in seconds, and its symbol with a leading
/// space.
pub(crate) fn time_unit(seconds: f64) -> (f64, &'static str) {
    match seconds {
        7200.0.. => (3600.0, " h"),
        300.0.. => (60.0, " min"),
        0.0 | 1.0.. => (1.0, " s"),
        0.001.. => (1e-3, " ms"),
        _ => (1e-6, " µs"),
    }
}

fn byte_unit(value: f64) -> (f64, &'static str) {
    match value.abs() {
        size if size >= 999.5e12 => (1e15, " PB"),
        size if size >= 999.5e9 => (1e12, " TB"),
        size if size >= 999.5e6 => (1e9, " GB"),
        size if size >= 999.5e3 => (1e6, " MB"),
        size if size >= 999.5 => (1e3, " kB"),
        _ => (1.0, " B"),
    }
}

fn decimal_with_commas(number: f64, decimals: usize) -> String {
    let text = format!("{:.decimals$}", number.abs());
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let whole = whole.parse().map_or_else(|_| whole.to_owned(), with_commas);
    let sign = if number < 0.0 { "−" } else { "" };
    match fraction {
        "" => format!("{sign}{whole}"),
        _ => format!("{sign}{whole}.{fraction}"),
    }
}

fn trim_trailing_zeros(text: &str) -> String {
    match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    }
}

/// Formats a rating or its error with four decimals, or in scientific notation if that would lose its digits.
pub fn rating(value: f64) -> String {
    if value != 0.0 && value.abs() < 0.01 { format!("{value:.3e}") } else { format!("{value:.4}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_text_is_truncated() {
        assert_eq!(["abcdef", "abcde", "abcd"].map(|text| ellipsize(text, 4)), ["abc…", "abc…", "abcd"]);
    }

    #[test]
    fn numbers_are_formatted_with_units() {
        let mean = |value, half_width| Some(Mean { value, half_width, runs: 3 });
        assert_eq!(format_mean(Unit::Seconds, mean(12.345, Some(0.44))), "12.3 s (11.9–12.8)");
        assert_eq!(format_mean(Unit::Seconds, mean(4.0, Some(5.2))), "4.00 s (1.09–14.68)");
        assert_eq!(format_mean(Unit::Seconds, mean(0.5, None)), "0.50 s");
        assert_eq!(format_mean(Unit::Count, mean(48_000.4, Some(1_200.0))), "48,000 (46,815–49,216)");
        assert_eq!(format_mean(Unit::Count, mean(12.5, None)), "12.5");
        assert_eq!(format_mean(Unit::Bytes, mean(1.234e9, Some(4e7))), "1.23 GB (1.19–1.27)");
        assert_eq!(format_mean(Unit::Fraction, mean(0.97712, Some(0.0005))), "97.71 ± 0.05%");
        assert_eq!(format_mean(Unit::Plain, mean(2.0, Some(0.0))), "2.00 ± 0");
        assert_eq!((compact_percent(0.97), compact_percent(0.9725)), ("97%".into(), "97.25%".into()));
        assert_eq!(
            (format_mean(Unit::Plain, None), format_value(Unit::Plain, f64::NAN)),
            ("–".into(), "–".into())
        );
        assert_eq!(
            [0.1, 0.000_316_23, 100.0, 0.0, 12_345_678.0].map(compact_number),
            ["0.1", "0.00031623", "100", "0", "12345678"]
        );
        assert_eq!([0.0, 5e3, 2e4, 1.5e6].map(count_tick), ["0", "5000", "20 k", "1.5 M"]);
        assert_eq!([500.0, 2e5, 1e9].map(byte_tick), ["500 B", "200 kB", "1 GB"]);
        assert_eq!([1_u32, 1200].map(|n| pluralize(n, "run")), ["1 run", "1,200 runs"]);
        assert_eq!([0, 999, 1000, 1_234_567].map(with_commas), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0.977, f64::NAN].map(percent), ["97.70%", "–"]);
        assert_eq!(
            [0.0, 999.0, 1000.0, 2.5e6, 7e9].map(bytes),
            ["0 B", "999 B", "1.0 kB", "2.5 MB", "7.0 GB"]
        );
        assert_eq!(
            [0.4, 59.4, 59.6, 3600.0, 9000.0].map(duration),
            ["0 s", "59 s", "1 min 00 s", "1 h 00 min", "2 h 30 min"]
        );
        assert_eq!(duration(f64::INFINITY), duration(1e12));
    }
}
