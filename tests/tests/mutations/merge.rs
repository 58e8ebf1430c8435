//! Merges all mutations of a source file into one copy, so that a program can select a mutation at startup.
//!
//! A patch may change only function bodies. Each changed function becomes a `match` with one arm per mutation
//! and one for the original body.

use std::collections::BTreeMap;
use std::ops::Range;

use syn::visit::{self, Visit};
use syn::{Block, ReturnType, Signature, Type};

/// The environment variable that holds the number of the active mutation. If it is unset, no mutation is
/// active.
pub(super) const MUTATION_ENV_VAR: &str = "WINDLASS_BROKEN";

/// The source of the selector function, which is appended to the crate that all others depend on.
pub(super) const SELECTOR_SOURCE: &str = r#"
/// The number of the rule that is broken.
pub fn broken() -> usize {
    static BROKEN: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        std::env::var("WINDLASS_BROKEN").map_or(0, |number| number.parse().expect("a rule has a number"))
    });
    *BROKEN
}
"#;

/// Merges mutations into `text`, a source file of `common` or of a crate that depends on it. `changed` maps
/// each mutation's number to the text of the same file with that mutation applied.
pub(super) fn merge_mutations(
    text: &str,
    changed: &BTreeMap<usize, String>,
    is_common: bool,
) -> Result<String, String> {
    let own = FunctionBodies::parse(text)?;
    let mut others = Vec::new();
    for (number, changed) in changed {
        let bodies = FunctionBodies::parse(changed)?;
        if own.text_outside(text) != bodies.text_outside(changed) {
            return Err(format!("number {number} changes more than what functions do"));
        }
        others.push((number, changed, bodies));
    }
    let selector = if is_common { "crate::broken()" } else { "windlass_common::broken()" };
    let (mut merged, mut end) = (String::new(), 0);
    for (at, FunctionBody { range, impl_trait_bounds }) in own.0.iter().enumerate() {
        let body = &text[range.clone()];
        // Two bodies return different concrete types even behind the same `impl Trait`, so box them.
        let arm = |body: &str| match impl_trait_bounds.clone() {
            Some(impl_trait_bounds) => format!("Box::new({body}) as Box<dyn {}>", &text[impl_trait_bounds]),
            None => body.to_owned(),
        };
        let arms: String = others
            .iter()
            .map(|(number, changed, bodies)| (number, &changed[bodies.0[at].range.clone()]))
            .filter(|(_, changed)| *changed != body)
            .map(|(number, changed)| format!("{number} => {},\n", arm(changed)))
            .collect();
        merged.push_str(&text[end..range.start]);
        if arms.is_empty() {
            merged.push_str(body);
        } else {
            merged.push_str(&format!("{{ match {selector} {{\n{arms}_ => {},\n}} }}", arm(body)));
        }
        end = range.end;
    }
    Ok(merged + &text[end..])
}

/// The byte range of a function's body in its file, including the braces.
struct FunctionBody {
    range: Range<usize>,
    /// The byte range of the trait bounds, if the function returns `impl Trait`.
    impl_trait_bounds: Option<Range<usize>>,
}

/// The bodies of all functions in a file that are not nested in another function, in source order.
struct FunctionBodies(Vec<FunctionBody>);

impl FunctionBodies {
    fn parse(text: &str) -> Result<Self, String> {
        let file = syn::parse_file(text).map_err(|e| format!("line {}: {e}", e.span().start().line))?;
        let mut bodies = Self(Vec::new());
        bodies.visit_file(&file);
        Ok(bodies)
    }

    /// Returns the parts of the text outside all function bodies.
    fn text_outside<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let ends = self.0.iter().map(|body| body.range.end);
        let starts = self.0.iter().map(|body| body.range.start).chain([text.len()]);
        [0].into_iter().chain(ends).zip(starts).map(|(end, start)| &text[end..start]).collect()
    }

    fn add(&mut self, signature: &Signature, block: &Block) {
        let braces = block.brace_token.span;
        let range = braces.open().byte_range().start..braces.close().byte_range().end;
        let impl_trait_bounds = match &signature.output {
            ReturnType::Type(_, impl_trait_bounds) => match &**impl_trait_bounds {
                Type::ImplTrait(named) => Some(named.impl_token.span.byte_range().end..range.start),
                _ => None,
            },
            ReturnType::Default => None,
        };
        self.0.push(FunctionBody { range, impl_trait_bounds });
    }
}

impl<'a> Visit<'a> for FunctionBodies {
    fn visit_item_fn(&mut self, function: &'a syn::ItemFn) {
        self.add(&function.sig, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &'a syn::ImplItemFn) {
        self.add(&function.sig, &function.block);
    }

    fn visit_trait_item_fn(&mut self, function: &'a syn::TraitItemFn) {
        match &function.default {
            Some(block) => self.add(&function.sig, block),
            None => visit::visit_trait_item_fn(self, function),
        }
    }
}

#[test]
fn only_mutated_functions_get_a_selector() {
    let text = "const A: u8 = 1;\nfn a() -> u8 { A }\nimpl B {\n    fn b(&self) -> impl Iterator<Item = u8> { [A].into_iter() }\n}\n";
    let with = |from: &str, to: &str| text.replace(from, to);
    let changed = BTreeMap::from([(3, with("{ A }", "{ 2 }")), (7, with("[A]", "[A, A]"))]);
    let expected = "const A: u8 = 1;\nfn a() -> u8 { match crate::broken() {\n3 => { 2 },\n_ => { A },\n} }\nimpl B {\n    \
                    fn b(&self) -> impl Iterator<Item = u8> { match crate::broken() {\n\
                    7 => Box::new({ [A, A].into_iter() }) as Box<dyn  Iterator<Item = u8> >,\n\
                    _ => Box::new({ [A].into_iter() }) as Box<dyn  Iterator<Item = u8> >,\n} }\n}\n";
    assert_eq!(merge_mutations(text, &changed, true).unwrap(), expected);
    let refused = merge_mutations(text, &BTreeMap::from([(3, with("u8 = 1", "u8 = 2"))]), true);
    assert_eq!(refused.unwrap_err(), "number 3 changes more than what functions do");
}
