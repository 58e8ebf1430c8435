//! Finds files that import each other in a loop: none of them can be read without the others.
//!
//! What counts, by the `use` lines of a crate:
//!
//! - A file imports the file that defines what is named, not the module that only passes it on. A module that
//!   is imported as a whole counts as the module's own file.
//! - `mod child;` is no import. Nor is `pub use child::X` in a file that does not use `X` itself.
//! - A file that implements a trait may import that trait: it does not count as an import.
//! - The `use` lines of tests do not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use proc_macro2::{Ident, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{ItemImpl, ItemMod, ItemUse, UseTree, Visibility};

/// The sources of a crate, and the folder in them whose files may not import each other in a loop.
const ACYCLIC_DIRECTORIES: [(&str, &str); 4] =
    [("ps/src", ""), ("worker/src", "client/"), ("common/transport/src", ""), ("cli/src", "")];

/// The layers of the command line. Each may use only those after it.
const CLI_LAYERS: [&str; 11] = [
    "commands",
    "dashboard",
    "launcher",
    "hosts",
    "reporting",
    "config",
    "args",
    "ui",
    "evaluation",
    "run_dir",
    "error",
];

#[test]
fn files_have_no_import_cycles() {
    let mut found = String::new();
    for (sources, directory) in ACYCLIC_DIRECTORIES {
        let mut files = BTreeMap::new();
        read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(sources), "", &mut files);
        assert!(files.keys().any(|file| file.starts_with(directory)), "{sources}/{directory} has sources");
        let modules = Modules::parse(&files);
        let mut imports = modules.imports();
        imports.retain(|file, _| file.starts_with(directory));
        for files in find_cycles(&imports) {
            found.push_str(&format!("{sources}: {}\n", format_cycle(&files)));
        }
    }
    assert!(found.is_empty(), "files import each other in loops:\n{found}");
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
        // `pub(in crate::...)` names a file's own layer, and `crate::{..}` would hide the layer, so it counts too.
        let upward = code.split("crate::").skip(1).filter(|path| level(path).is_none_or(|used| used < own));
        violations.extend(upward.map(|path| format!("{file}: crate::{}", path.lines().next().unwrap())));
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Reads all sources of a folder, by their paths in it.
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

/// For each file those that it imports.
type ImportGraph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// For each import that is part of a loop the shortest loop that it is part of. Each loop is there once, from
/// the file on that comes first by name.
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

/// The shortest way from one file to another, by way of what each imports.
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

/// A loop as a path that ends where it begins.
fn format_cycle(files: &[&str]) -> String {
    format!("{} -> {}", files.join(" -> "), files[0])
}

/// One name that a `use` line brings into a module.
struct Import {
    name: String,
    path: Vec<String>,
    /// Whether others may import the name from here.
    is_public: bool,
}

/// What a file says about its module.
#[derive(Default)]
struct Module {
    file: String,
    imports: Vec<Import>,
    /// All names in the code, `use` lines apart.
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
        // What begins with `::` is of another crate, and no module has an empty name.
        let path = item.leading_colon.iter().map(|_| String::new()).collect();
        self.add_imports(&item.tree, path, !matches!(item.vis, Visibility::Inherited));
    }

    /// Other modules have files of their own, those of tests apart.
    fn visit_item_mod(&mut self, _: &ItemMod) {}

    fn visit_item_impl(&mut self, item: &ItemImpl) {
        let name = item.trait_.as_ref().and_then(|(path, _)| path.segments.last());
        self.implemented_traits.extend(name.map(|name| name.ident.to_string()));
        visit::visit_item_impl(self, item);
    }

    fn visit_ident(&mut self, name: &Ident) {
        self.names.insert(name.to_string());
    }

    /// What a macro is given.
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

/// The modules of a crate by their paths; that of the crate itself is empty.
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

    /// The file that defines what a path names in a module; none if that is of another crate.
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

    /// Whether a path in a module may begin with this name, which is then not that of another crate.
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
