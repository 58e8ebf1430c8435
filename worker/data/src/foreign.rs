//! Recognizes the file formats that built-in models cannot read, so that none is taken for CSV.

use std::path::Path;

use super::DataError;

const DECOMPRESS: &str = "decompress it, or compress it with gzip instead";
const UNPACK: &str = "unpack it first";
const CONVERT: &str = "convert it to CSV or Parquet";

/// The first bytes of each format, its description and the remedy.
const SIGNATURES: [(&[u8], &str, &str); 21] = [
    (b"\xfd7zXZ\0", "compressed with xz", DECOMPRESS),
    (b"\x28\xb5\x2f\xfd", "compressed with Zstandard", DECOMPRESS),
    (b"\x04\x22\x4d\x18", "compressed with LZ4", DECOMPRESS),
    (b"\xff\x06\0\0sNaPpY", "compressed with Snappy", DECOMPRESS),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", UNPACK),
    (b"Rar!\x1a\x07", "a RAR archive", UNPACK),
    (b"ARROW1\0\0", "an Arrow (Feather) file", CONVERT),
    (
        b"\xff\xff\xff\xff",
        "an Arrow stream",
        "convert it to Parquet, in Hugging Face Datasets with `to_parquet`",
    ),
    (b"Obj\x01", "an Avro file", CONVERT),
    (b"\x89HDF\r\n", "an HDF5 file", CONVERT),
    (b"SQLite format 3\0", "an SQLite database", CONVERT),
    (b"\x93NUMPY", "a NumPy array", CONVERT),
    (b"\x80\x04\x95", "a Python pickle", CONVERT),
    (b"\x80\x05\x95", "a Python pickle", CONVERT),
    (b"X\n\0\0\0", "an R data file", CONVERT),
    (b"RDX2\nX\n", "an R data file", CONVERT),
    (b"RDX3\nX\n", "an R data file", CONVERT),
    (b"<stata_dta>", "a Stata file", CONVERT),
    (b"$FL2@(#)", "an SPSS file", CONVERT),
    (b"<?xml ", "an XML file", CONVERT),
    (b"PAR1\x15", "a Parquet file that is compressed as a whole", "decompress it"),
];

/// Rejects a file whose first bytes, after any gzip is undone, are those of a known format, or cannot be text.
pub(super) fn check(file: &Path, start: &[u8]) -> Result<(), DataError> {
    if start.starts_with(b"PK\x03\x04") || start.starts_with(b"\xd0\xcf\x11\xe0") {
        return Err(DataError::Workbook { file: file.to_owned() });
    }
    let signed = SIGNATURES.iter().find(|(signature, ..)| start.starts_with(signature));
    let found = signed.map(|&(_, format, hint)| (format, hint)).or_else(|| unsigned_format(start));
    let Some((format, hint)) = found else { return Ok(()) };
    Err(DataError::invalid(
        file,
        None,
        format!("built-in models cannot read this, because it is {format}"),
        hint,
    ))
}

/// The formats that their first bytes alone do not tell from a table.
fn unsigned_format(start: &[u8]) -> Option<(&'static str, &'static str)> {
    let text = start.strip_prefix(b"\xef\xbb\xbf").unwrap_or(start);
    let mut lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let begins =
        |line: &[u8], word: &[u8]| line.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
    let visible = Vec::from_iter(text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).take(3));
    if start.starts_with(b"BZh") && start.get(4..10) == Some(b"1AY&SY") {
        Some(("compressed with bzip2", DECOMPRESS))
    } else if start.starts_with(b"ORC") && is_binary(start) {
        Some(("an ORC file", CONVERT))
    } else if start.get(257..262) == Some(b"ustar") && start[..257].contains(&0) {
        Some(("a tar archive", UNPACK))
    } else if visible.starts_with(b"{\"") && lines.clone().nth(1).is_some_and(|line| line.starts_with(b"{")) {
        Some((
            "JSON Lines",
            "convert it with `pandas.read_json(FILE, lines=True).to_csv(\"data.csv\", index=False)`",
        ))
    } else if [&b"{\""[..], b"[{\"", b"[["].iter().any(|json| visible.starts_with(json)) {
        Some(("JSON", "convert it with `pandas.read_json(FILE).to_csv(\"data.csv\", index=False)`"))
    } else if begins(text.trim_ascii_start(), b"<!doctype html") || begins(text.trim_ascii_start(), b"<html")
    {
        Some(("an HTML page", "download the data itself instead of the page that links to it"))
    } else if lines.find(|line| !line.starts_with(b"%")).is_some_and(|line| begins(line, b"@relation")) {
        Some(("an ARFF file", CONVERT))
    } else if is_binary(start) {
        let format = "binary data in an unknown format, or UTF-16 without a byte order mark";
        Some((format, "convert it to Parquet, or to CSV in UTF-8"))
    } else {
        None
    }
}

/// Whether more than 5% of the first bytes are control characters that text does not have.
fn is_binary(start: &[u8]) -> bool {
    let start = &start[..start.len().min(1 << 12)];
    let controls = start.iter().filter(|&&byte| byte < 0x1a && !byte.is_ascii_whitespace()).count();
    controls > 4 && 20 * controls > start.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_formats_are_named_and_tables_that_resemble_them_are_not() {
        let error = |start: &[u8]| check(Path::new("a"), start).err().map(|error| error.to_string());
        for (start, name) in [
            (&b"{\"a\": 1}\n{\"a\": 2}\n"[..], "is JSON Lines;"),
            (b"[\n  {\n    \"a\": 1", "is JSON;"),
            (b"BZh91AY&SY\xc3", "bzip2"),
            (b"\xfd7zXZ\0\0", "xz"),
            (b"ORC\x11\0\0\n\x06\x12\x04\x08\x03", "ORC"),
            (b"% Iris\n\n@RELATION iris\n", "ARFF"),
            (b"\n<!DOCTYPE html>", "HTML"),
            (b"\x07\0\0\0\x01\x02abc", "unknown format"),
            (b"a\0,\0b\0\n\x001\0,\x002\0", "UTF-16"),
        ] {
            assert!(error(start).is_some_and(|error| error.contains(name)), "{name}");
        }
        for table in ["ORC\n1\n", "BZh,b\n1,2\n", "[m],{x}\n1,2\n", "a,b\n\"{\"\"k\"\": 1}\",2\n", ""] {
            assert_eq!(error(table.as_bytes()), None);
        }
    }
}
