//! What the targets for the rows of data files have in common.

use std::fmt::Debug;
use std::path::Path;
use std::sync::LazyLock;

use windlass_common::plan::{FORMAT, Plan, Schema};
use windlass_data::{DataError, FileKind, Overview, TableFile};

/// A difference from the mean that overflows an f32, and a standard deviation whose reciprocal does.
#[cfg(test)]
pub(crate) const EXTREME_TABLES: [&str; 2] = [
    "a,label\n3e38,0\n3e38,1\n-3e38,0\n-3e38,1\n-3e38,0\n-3e38,1\n-3e38,0\n",
    "a,label\n1e-44,0\n1e-44,1\n0,0\n0,1\n0,0\n0,1\n",
];

/// Tables with each kind of separator, header, quoting, number and label.
pub(crate) fn tables() -> Vec<Vec<u8>> {
    let texts = [
        "a,b,label\n1,2.5,x\n-3,1e3,y\n,4,x\nNA,5,y\n6,7,\n8,9,x\n0,1,y\n",
        "\u{feff}Export\n\nsite;size;ok;label\nr;1,5;true;0\ns;2.000,25;false;1\nr;3;true;0\ns;4;false;1\nr;5;true;0\ns;6;true;1\n;;;\n",
        "\"a\",\"b\"\"c\",label,\n1,\"two\nlines\",0,\n2,é,1,\n3,é,0,\n4,\"x,y\",1,\n5,é,0,\n6,é,1,\n",
        "a,b,label\n3e37,1e-37,1e30\n-3e37,0,-1e30\n3e37,0,1e-30\n3e37,1e-37,0.5\n3e37,0,1.5\n3e37,0,2.5\n",
        "1\t2\t0.5\n3\t4\t1.5\n5\t6\t2.25\n7\t8\t3.5\n9\t1\t4.75\n2\t3\t5.5\n",
    ];
    let utf_16 = format!("\u{feff}{}", texts[0]).encode_utf16().flat_map(u16::to_le_bytes).collect();
    texts.into_iter().map(Vec::from).chain([utf_16]).collect()
}

/// Saves the input as a file, and returns whether `read` accepts it. An error must name the file, and the result must
/// be the same with the line endings of Windows.
pub(crate) fn check<T: Debug + PartialEq>(input: &[u8], read: fn(&Path) -> Result<T, DataError>) -> bool {
    // Inflating is the work of a library, and may rightly take a thousand times the memory.
    if input.starts_with(b"\x1f\x8b") {
        return false;
    }
    let read_text = |text: &[u8]| {
        let file = tempfile::NamedTempFile::with_suffix(".txt").unwrap();
        std::fs::write(&file, text).unwrap();
        let name = file.path().to_str().unwrap();
        read(file.path()).inspect_err(|error| assert!(error.to_string().contains(name), "{error}")).ok()
    };
    let result = read_text(input);
    // The signature of R's data files is text with line breaks, which is an ordinary title with other line endings.
    if let Ok(text) = str::from_utf8(input)
        && !matches!(text.get(..7), Some("RDX2\nX\n" | "RDX3\nX\n"))
        && !text.contains(|character: char| character.is_control() && !matches!(character, '\n' | '\t'))
    {
        assert_eq!(result, read_text(text.replace('\n', "\r\n").as_bytes()));
    }
    result.is_some()
}

/// Returns a plan with the columns of a file, as the launcher begins it, and the kind of file.
pub(crate) fn plan_for(file: &Path) -> Result<(Plan, FileKind), DataError> {
    static PLAN: LazyLock<Plan> =
        LazyLock::new(|| Plan::parse(include_str!("../../../released/efa2f69/runs/sync/plan.toml")).unwrap());
    let Overview { kind, columns, label } = Overview::read(&TableFile::new(file), "label")?;
    let (Ok(label) | Err(label)) = label;
    let mut plan = Plan { format: FORMAT, ..PLAN.clone() };
    plan.data.label_column = columns.get(label).cloned().unwrap_or_default();
    plan.data.schema = Schema { columns, ..Schema::default() };
    Ok((plan, kind))
}
