//! Looks up columns and classes by name, and finds names that are easily confused.

use std::collections::HashMap;

/// Maps names to their positions in a list, with a case-insensitive fallback.
pub(super) struct NameIndex {
    /// The position of each name's first occurrence, keyed by its case-sensitive spelling.
    exact: HashMap<String, usize>,
    /// The positions by lowercase name. An entry is `None` if several names have the same lowercase form.
    case_insensitive: HashMap<String, Option<usize>>,
}

impl NameIndex {
    pub(super) fn new<S: AsRef<str>>(names: &[S]) -> Self {
        let (mut exact, mut case_insensitive) = (HashMap::new(), HashMap::new());
        for (position, name) in names.iter().map(AsRef::as_ref).enumerate() {
            exact.entry(name.to_owned()).or_insert(position);
            case_insensitive
                .entry(name.to_lowercase())
                .and_modify(|position| *position = None)
                .or_insert(Some(position));
        }
        Self { exact, case_insensitive }
    }

    /// Returns the position of `name`. Without an exact match, a case-insensitive match is used if it is
    /// unique.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.exact.get(name).copied().or_else(|| *self.case_insensitive.get(&name.to_lowercase())?)
    }
}

/// Finds two names that differ only in letter case, spaces or a final period.
pub fn find_similar_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<(&'a str, &'a str)> {
    let mut seen = HashMap::new();
    names.into_iter().find_map(|name| Some((seen.insert(simplified(name), name.as_str())?, name.as_str())))
}

/// A name without its letter case, its spaces and a final period.
pub(super) fn simplified(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).replace(char::is_whitespace, "").to_lowercase()
}
