//! Rejects the table formats whose directories also contain the Parquet files of deleted and replaced rows.

use std::path::Path;

use super::{DataError, idx};

/// Fails if the directory is the root of a Delta Lake, Iceberg or Hudi table.
pub(super) fn check(directory: &Path) -> Result<(), DataError> {
    const SAVE: &str = "to_pandas().to_parquet(\"data.parquet\")";
    // Iceberg names its versions like `v3.metadata.json` or `00003-UUID.metadata.json`.
    let version = |name: &String| {
        let digits = name.strip_suffix(".metadata.json")?.trim_start_matches('v').split(['-', '.']).next()?;
        Some((digits.parse::<u64>().ok()?, directory.join("metadata").join(name)))
    };
    let versions = idx::file_names(&directory.join("metadata")).unwrap_or_default();
    let (format, export) = if directory.join("_delta_log").is_dir() {
        ("a Delta Lake", format!("deltalake.DeltaTable({directory:?}).{SAVE}"))
    } else if let Some((_, latest)) = versions.iter().filter_map(version).max() {
        ("an Iceberg", format!("pyiceberg.table.StaticTable.from_metadata({latest:?}).scan().{SAVE}"))
    } else if directory.join(".hoodie").is_dir() {
        let load = format!("spark.read.format(\"hudi\").load({directory:?})");
        (
            "a Hudi",
            format!(
                "t = {load}; t.drop(*[c for c in t.columns if \"_hoodie_\" in c]).write.parquet(\"data\")"
            ),
        )
    } else {
        return Ok(());
    };
    let problem =
        format!("this is {format} table, whose files also contain the rows that were deleted or replaced");
    Err(DataError::invalid(
        directory,
        None,
        problem,
        &format!("export its current rows in Python with `{export}`"),
    ))
}
