//! Detects import cycles between source files, since no file in a cycle can be understood without the others.
//!
//! The import graph is built from a crate's `use` declarations, by these rules:
//!
//! - An import points to the file that defines the item, not to a module that re-exports it. Importing a
//!   whole module points to that module's file.
//! - `mod child;` is not an import. Neither is `pub use child::X` in a file that does not itself use `X`.
//! - Importing a trait that the file implements does not count.
//! - The `use` declarations in tests do not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use proc_macro2::{Ident, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{ItemImpl, ItemMod, ItemUse, UseTree, Visibility};

/// Pairs of a crate's source directory and the subdirectory within it that must be free of import cycles.
const ACYCLIC_DIRECTORIES: [(&str, &str); 5] = [
    ("ps/src", ""),
    ("worker/src", "client/"),
    ("common/transport/src", ""),
    ("cli/src", ""),
    ("cli/hosts/src", ""),
];

/// The layers of the CLI, from highest to lowest. Each layer may use only the layers after it.
const CLI_LAYERS: [&str; 6] = ["commands", "dashboard", "launcher", "config", "args", "ui"];

#[test]
fn files_have_no_import_cycles() {
    let mut found = String::new();
    for (sources, directory) in ACYCLIC_DIRECTORIES {
        let mut files = BTreeMap::new();
        read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(sources), "", &mut files);
        assert!(files.keys().any(|file| file.starts_with(directory)), "{sources}/{directory} is empty");
        let modules = Modules::parse(&files);
        let mut imports = modules.imports();
        imports.retain(|file, _| file.starts_with(directory));
        for files in find_cycles(&imports) {
            found.push_str(&format!("{sources}: {}\n", format_cycle(&files)));
        }
    }
    assert!(found.is_empty(), "found import cycles:\n{found}");
}

/// This covers paths in expressions as well as `use` lines, but not tests.
#[test]
fn each_layer_of_the_command_line_uses_only_lower_ones() {
    let mut files = BTreeMap::new();
    read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../cli/src"), "", &mut files);
    let level = |path: &str| {
        let name = path.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        CLI_LAYERS.iter().position(|layer| Some(*layer) == name)
    };
    let mut violations = Vec::new();
    for (file, source) in &files {
        if ["main.rs", "testing.rs"].contains(&file.as_str()) || file.starts_with("bin/") {
            continue;
        }
        let own = level(file).unwrap_or_else(|| panic!("{file} belongs to no layer"));
        let code = source.split("#[cfg(test)]\nmod tests").next().unwrap();
        // `pub(in crate::...)` names the file's own layer and passes. `crate::{..}` would hide the layer, so
        // it counts as a violation.
        let upward = code.split("crate::").skip(1).filter(|path| level(path).is_none_or(|used| used < own));
        violations.extend(upward.map(|path| format!("{file}: crate::{}", path.lines().next().unwrap())));
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Recursively reads a directory's non-test source files into `files`, keyed by relative path.
fn read_sources(directory: &Path, prefix: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display())) {
        let path = entry.unwrap().path();
        let name = format!("{prefix}{}", path.file_name().unwrap().to_str().unwrap());
        if path.is_dir() {
            read_sources(&path, &format!("{name}/"), files);
        } else if name.ends_with(".rs") && !name.ends_with("tests.rs") {
            files.insert(name, fs::read_to_string(&path).unwrap());
        }
    }
}

/// Maps each file to the files that it imports.
type ImportGraph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the shortest cycle through each import that is part of a cycle. Each cycle appears once, starting
/// at its alphabetically first file.
fn find_cycles<'a>(imports: &ImportGraph<'a>) -> BTreeSet<Vec<&'a str>> {
    let mut cycles = BTreeSet::new();
    for (&from, imported) in imports {
        for to in imported {
            if let Some(mut files) = shortest_path(imports, to, from) {
                let first = (0..files.len()).min_by_key(|&i| files[i]).unwrap();
                files.rotate_left(first);
                cycles.insert(files);
            }
        }
    }
    cycles
}

/// Returns the shortest chain of imports from one file to another.
fn shortest_path<'a>(imports: &ImportGraph<'a>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut seen = BTreeSet::from([from]);
    let mut paths = VecDeque::from([vec![from]]);
    while let Some(path) = paths.pop_front() {
        let last = path[path.len() - 1];
        if last == to {
            return Some(path);
        }
        for next in imports.get(last).into_iter().flatten().filter(|next| seen.insert(next)) {
            paths.push_back([path.as_slice(), &[next]].concat());
        }
    }
    None
}

/// Formats a cycle as a path that ends at its first file.
fn format_cycle(files: &[&str]) -> String {
    format!("{} -> {}", files.join(" -> "), files[0])
}

/// One name that a `use` line brings into a module.
struct Import {
    name: String,
    path: Vec<String>,
    /// Whether other modules can import the name from this one.
    is_public: bool,
}

/// The imports, identifiers and trait implementations found in one source file.
#[derive(Default)]
struct Module {
    file: String,
    imports: Vec<Import>,
    /// All identifiers in the file outside `use` declarations.
    names: BTreeSet<String>,
    /// The traits that are implemented here.
    implemented_traits: BTreeSet<String>,
}

impl Module {
    fn add_imports(&mut self, tree: &UseTree, mut path: Vec<String>, is_public: bool) {
        let name = match tree {
            UseTree::Path(inner) => {
                path.push(inner.ident.to_string());
                return self.add_imports(&inner.tree, path, is_public);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_imports(tree, path.clone(), is_public));
            }
            UseTree::Name(name) if name.ident == "self" => path[path.len() - 1].clone(),
            UseTree::Name(name) => {
                path.push(name.ident.to_string());
                name.ident.to_string()
            }
            UseTree::Rename(renamed) => {
                if renamed.ident != "self" {
                    path.push(renamed.ident.to_string());
                }
                renamed.rename.to_string()
            }
            UseTree::Glob(_) => "*".into(),
        };
        self.imports.push(Import { name, path, is_public });
    }
}

impl Visit<'_> for Module {
    fn visit_item_use(&mut self, item: &ItemUse) {
        // A path that starts with `::` names another crate. An empty first segment ensures that it matches no
        // module.
        let path = item.leading_colon.iter().map(|_| String::new()).collect();
        self.add_imports(&item.tree, path, !matches!(item.vis, Visibility::Inherited));
    }

    /// Skips submodules. Except for test modules, they all have their own files.
    fn visit_item_mod(&mut self, _: &ItemMod) {}

    fn visit_item_impl(&mut self, item: &ItemImpl) {
        let name = item.trait_.as_ref().and_then(|(path, _)| path.segments.last());
        self.implemented_traits.extend(name.map(|name| name.ident.to_string()));
        visit::visit_item_impl(self, item);
    }

    fn visit_ident(&mut self, name: &Ident) {
        self.names.insert(name.to_string());
    }

    /// Collects the identifiers in a macro's arguments.
    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        for token in tokens.clone() {
            match token {
                TokenTree::Ident(name) => self.visit_ident(&name),
                TokenTree::Group(group) => self.visit_token_stream(&group.stream()),
                TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
    }
}

/// A crate's modules, keyed by module path. The crate root has the empty path.
struct Modules(BTreeMap<Vec<String>, Module>);

impl Modules {
    fn parse(files: &BTreeMap<String, String>) -> Self {
        let modules = files.iter().map(|(file, text)| {
            let parsed = syn::parse_file(text).unwrap_or_else(|e| panic!("{file}: {e}"));
            let mut module = Module { file: file.clone(), ..Module::default() };
            module.visit_file(&parsed);
            let mut path: Vec<String> = file.trim_end_matches(".rs").split('/').map(String::from).collect();
            path.pop_if(|last| ["lib", "mod"].contains(&last.as_str()));
            (path, module)
        });
        Self(modules.collect())
    }

    fn imports(&self) -> ImportGraph<'_> {
        let mut imports = ImportGraph::new();
        for (path, module) in &self.0 {
            let is_reexport = |import: &Import| import.is_public && !module.names.contains(&import.name);
            let counts = |i: &&Import| !is_reexport(i) && !module.implemented_traits.contains(&i.name);
            let defined =
                module.imports.iter().filter(counts).filter_map(|i| self.defining_file(path, &i.path));
            let others = defined.filter(|file| *file != module.file);
            imports.entry(module.file.as_str()).or_default().extend(others);
        }
        imports
    }

    /// Resolves `path` within `module` to the file that defines the item. Returns `None` for items from other
    /// crates.
    fn defining_file(&self, module: &[String], path: &[String]) -> Option<&str> {
        let (first, rest) = path.split_first()?;
        let (mut at, names) = match first.as_str() {
            "crate" => (Vec::new(), rest),
            "self" => (module.to_vec(), rest),
            "super" => (module[..module.len() - 1].to_vec(), rest),
            name if self.is_in_scope(module, name) => (module.to_vec(), path),
            _ => return None,
        };
        for (i, name) in names.iter().enumerate() {
            let child = [at.as_slice(), std::slice::from_ref(name)].concat();
            if name == "super" {
                at.pop();
            } else if self.0.contains_key(&child) {
                at = child;
            } else if let Some(import) = self.0[&at].imports.iter().find(|import| import.name == *name) {
                return self.defining_file(&at, &[&import.path, &names[i + 1..]].concat());
            } else {
                break;
            }
        }
        Some(&self.0[&at].file)
    }

    /// Returns whether `name` is a child module or an import of `module`, as opposed to the name of another
    /// crate.
    fn is_in_scope(&self, module: &[String], name: &str) -> bool {
        let is_child = self.0.contains_key(&[module, &[name.to_owned()]].concat());
        is_child || self.0[module].imports.iter().any(|import| import.name == name && import.path[0] != name)
    }
}

#[test]
fn import_resolves_to_the_defining_file() {
    let files = [
        (
            "lib.rs",
            "mod disk; mod host; mod shard; pub use host::Host; pub use shard::{Shard, open}; fn f() { open() }",
        ),
        (
            "disk.rs",
            "use std::io; pub use bytes; use ::shard::Other; use crate::shard::Apply; impl Apply for Disk {}",
        ),
        ("host.rs", "use crate::shard::{self, Link as L}; use super::Shard; use crate::disk::bytes::Bytes;"),
        (
            "shard/mod.rs",
            "mod desk; mod link; pub(crate) use link::Link; use desk::Desk; pub trait Apply {} use crate::disk::*;",
        ),
        ("shard/desk.rs", "use super::{super::host::Host, link}; mod tests { use crate::disk::Disk; }"),
        ("shard/link.rs", "fn f() { use crate::Host; g!(Host) }"),
    ];
    let files = files.map(|(file, text)| (file.to_owned(), text.to_owned())).into();
    let modules = Modules::parse(&files);
    let imports = modules.imports();
    let expected = [
        ("disk.rs", vec![]),
        ("host.rs", vec!["shard/link.rs", "shard/mod.rs"]),
        ("lib.rs", vec!["shard/mod.rs"]),
        ("shard/desk.rs", vec!["host.rs", "shard/link.rs"]),
        ("shard/link.rs", vec!["host.rs"]),
        ("shard/mod.rs", vec!["disk.rs", "shard/desk.rs"]),
    ];
    assert_eq!(imports, expected.map(|(file, of)| (file, of.into_iter().collect())).into());
    let cycles: Vec<String> = find_cycles(&imports).iter().map(|files| format_cycle(files)).collect();
    let expected = [
        "host.rs -> shard/link.rs -> host.rs",
        "host.rs -> shard/mod.rs -> shard/desk.rs -> host.rs",
        "host.rs -> shard/mod.rs -> shard/desk.rs -> shard/link.rs -> host.rs",
    ];
    assert_eq!(cycles, expected);
}
