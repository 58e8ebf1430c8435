//! Describes what was not copied, on one line.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use windlass_process::shell;

use super::message::Omission;

/// The most names in a list. The others are counted.
const NAMES_MAX: usize = 5;

/// The files and directories that were not copied.
pub(super) type LeftOut = Vec<(Omission, PathBuf)>;

/// Lists them by reason, or returns `None` if there are none.
pub(super) fn describe(left_out: &[(Omission, PathBuf)]) -> Option<String> {
    let mut groups = BTreeMap::<Omission, BTreeSet<&Path>>::new();
    for (reason, path) in left_out {
        groups.entry(*reason).or_default().insert(path);
    }
    let group =
        |(reason, paths): (Omission, BTreeSet<&Path>)| format!("{} ({})", names(paths), label(reason));
    Some(Vec::from_iter(groups.into_iter().map(group)).join("; ")).filter(|line| !line.is_empty())
}

/// The first few of these paths, starting with those that are least deep.
pub(super) fn names<'a>(paths: impl IntoIterator<Item = &'a Path>) -> String {
    let mut paths = Vec::from_iter(paths);
    paths.sort_by_key(|path| path.components().count());
    let first = Vec::from_iter(paths.iter().take(NAMES_MAX).map(|path| shell::path(path))).join(", ");
    match paths.len().saturating_sub(NAMES_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn label(reason: Omission) -> &'static str {
    match reason {
        Omission::Key => "private keys",
        Omission::OwnerOnly => "owner-only",
        Omission::Link => "links",
        Omission::Unreadable => "unreadable",
        Omission::Ignored => "ignored",
        Omission::Hidden => "hidden",
        Omission::Generated => "environments and caches",
        Omission::Results => "other runs",
        Omission::NotAnInput => "not needed by a built-in model",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_paths_fit_on_one_line() {
        let ignored =
            ["a/deep", "b", "b", "c", "d", "e", "new\nline"].map(|path| (Omission::Ignored, path.into()));
        let line = describe(&[&ignored[..], &[(Omission::Key, "id.pem".into())]].concat()).unwrap();
        assert_eq!(line, "id.pem (private keys); b, c, d, e, $'new\\012line' and 1 more (ignored)");
        assert_eq!(describe(&[]), None);
    }
}
