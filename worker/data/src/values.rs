//! Gives one spelling to the values that programs write in several ways. Saved models depend on these exact rules.

use std::borrow::Cow;

use time::{Date, Duration};

const UUID_BYTES: usize = 36;

/// Returns the usual spelling of a boolean, a UUID, a date, a time or a whole number, or `None` if the cell can stay as it is.
#[inline(always)]
pub(super) fn canonical(cell: &[u8]) -> Option<Cow<'_, [u8]>> {
    match cell {
        [_, _, _, b'e' | b'E'] if cell.eq_ignore_ascii_case(b"true") => Some(b"True".into()),
        [_, _, _, _, b'e' | b'E'] if cell.eq_ignore_ascii_case(b"false") => Some(b"False".into()),
        [_, _, b':', _, _, b':', _, _, b'.', ..] => {
            let end = cell
                .iter()
                .rposition(|&byte| byte != b'0')
                .filter(|&last| last > 8)
                .map_or(8, |last| last + 1);
            Some(cell[..end].into())
        }
        // These patterns rule out most ids without a search.
        [.., b'.' | b',' | b'0', b'0']
        | [_, b'.', ..]
        | [_, _, b'.' | b'+', ..]
        | [_, _, _, _, b'-' | b'/', ..]
        | [b'0'..=b'9', .., b' ' | b'-', _, _, _, _] => punctuated(cell),
        _ if cell.len() == UUID_BYTES => punctuated(cell),
        _ => None,
    }
}

#[cold]
fn punctuated(cell: &[u8]) -> Option<Cow<'_, [u8]>> {
    let text = str::from_utf8(cell).ok()?;
    let is_integer = |text: &str| text.strip_prefix('-').unwrap_or(text).parse::<u128>().is_ok();
    let whole = text.trim_end_matches('0');
    // The comma in `1,000` may separate thousands.
    let decimals = text.len() - whole.len();
    let whole = whole.strip_suffix('.').or(whole.strip_suffix(',').filter(|_| decimals < 3));
    if let Some(whole) = whole.filter(|whole| decimals > 0 && is_integer(whole)) {
        return Some(whole.as_bytes().into());
    }
    let spelled = match cell {
        // An id such as `12e34` has no point and no plus sign.
        [b'1'..=b'9', b'.' | b'e', ..] if text.contains(['e', 'E']) => {
            text.parse::<f64>().ok().filter(|number| number.fract() == 0.0 && *number < 1e20)?.to_string()
        }
        _ if cell.len() == UUID_BYTES && [8, 13, 18, 23].iter().all(|&at| cell[at] == b'-') => {
            cell.iter().any(u8::is_ascii_uppercase).then(|| text.to_ascii_lowercase())?
        }
        [_, _, _, _, b'-', _, _, b'-', _, _] => return None,
        _ => timestamp(text).or_else(|| timestamp(&with_month_number(text)?))?,
    };
    Some(spelled.into_bytes().into())
}

/// Spells `2024-03-13` or `13.03.2024`, with any time and zone, as a time in UTC without trailing zeros.
fn timestamp(text: &str) -> Option<String> {
    let (date, time) = text.split_once([' ', 'T']).unwrap_or((text, "0:0"));
    let [year, month, day] =
        numbers(date, ['-', '/']).or_else(|| numbers(date, ['.']).map(|[d, m, y]| [y, m, d]))?;
    let date = Date::from_calendar_date(
        year.into(),
        u8::try_from(month).ok()?.try_into().ok()?,
        day.try_into().ok()?,
    );
    let (time, zone) = time.split_at(time.find(['+', '-', 'Z']).unwrap_or(time.len()));
    let (time, fraction) = time.trim_end().split_once('.').unwrap_or((time.trim_end(), ""));
    // Without seconds, `9:00-11:00` is more likely a range than a time with a zone.
    let [hour, minute, second] =
        numbers(time, [':']).or_else(|| numbers(&format!("{time}:0{}", zone.trim_matches('Z')), [':']))?;
    let offset: i64 =
        if let "" | "Z" = zone { 0 } else { format!("{:0<5}", zone.replace(':', "")).parse().ok()? };
    let seconds =
        3600 * (i64::from(hour) - offset / 100) + 60 * (i64::from(minute) - offset % 100) + i64::from(second);
    let is_valid = year >= 1000 && offset.abs() < 2400 && fraction.bytes().all(|byte| byte.is_ascii_digit());
    let utc = date.ok().filter(|_| is_valid)?.midnight().checked_add(Duration::seconds(seconds))?;
    let (hour, minute, second) = utc.as_hms();
    let time = format!(" {hour:02}:{minute:02}:{second:02}.{}", fraction.trim_end_matches('0'));
    Some(format!("{}{}", utc.date(), if time == " 00:00:00." { "" } else { time.trim_end_matches('.') }))
}

/// Turns `13 Mar 2024` or `13-MAR-2024` into `13.3.2024`.
fn with_month_number(text: &str) -> Option<String> {
    let [day, name, year] = text.split([' ', '-']).collect::<Vec<_>>().try_into().ok()?;
    let month = "jan feb mar apr may jun jul aug sep oct nov dec"
        .split(' ')
        .position(|month| name.eq_ignore_ascii_case(month))?;
    Some(format!("{day}.{}.{year}", month + 1))
}

fn numbers<const N: usize>(text: &str, separator: [char; N]) -> Option<[u16; 3]> {
    let mut parts = text.splitn(3, separator).map(|part| part.parse().ok());
    Some([parts.next()??, parts.next()??, parts.next()??])
}

#[cfg(test)]
mod tests {
    use crate::ReadRules;

    #[test]
    fn each_value_has_one_spelling() {
        for spellings in [
            "True|true|TRUE",
            "False|false",
            "09:05:00|09:05:00.000",
            "09:05:00.5|09:05:00.500000",
            "-7|-7.0|-7,0|-7.000",
            "12345678|1.2345678E7",
            "10000000000000000|1e+16",
            "2024-03-01|2024/03/01|1 Mar 2024|01-MAR-2024|01.03.2024|1.3.2024|2024-03-01 00:00:00.000000000|2024-02-29T19:00:00-05:00",
            "2024-03-13 09:05:00|13.03.2024 09:05|2024-03-13T09:05:00.000Z|2024-03-13 14:35:00+0530",
            "2024-03-13 09:05:07.25|2024-03-13 09:05:07.250+00",
            "a0000000-0000-4000-8000-00000000000b|A0000000-0000-4000-8000-00000000000B",
        ] {
            for text in spellings.split('|') {
                assert_eq!(Some(&*ReadRules::default().spell(text)), spellings.split('|').next());
            }
        }
        for text in
            "007|1.10|1,000|7.|12e34|1.5e-3|1.2.3|31.02.2024|03/04/2024|2024-03-13 9:00-11:00|tree|A-1"
                .split('|')
        {
            assert_eq!(ReadRules::default().spell(text), text);
        }
    }
}
