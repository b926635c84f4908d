//! All mutants in one program: a function that mutants change has one body for each of them, and
//! asks at run time which one is active.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range};

use syn::{
    Block, ExprClosure, ImplItemFn, ItemFn, ReturnType, Signature, TraitItemFn,
    spanned::Spanned as _,
    visit::{self, Visit},
};

use crate::list::Mutant;

/// The number of the mutant that is active.
pub(crate) const ACTIVE: &str = "KONTIKI_MUTANT";

/// A mutant and the number that switches it on.
pub(crate) type Numbered = (usize, &'static Mutant);

/// The number of a mutant that does not fit the sources, and why.
pub(crate) type Misfit = (usize, String);

/// What stands at the end of a crate's root.
pub(crate) fn switch() -> String {
    format!(
        "\npub(crate) fn is_mutant(number: usize) -> bool {{
    static ACTIVE: std::sync::OnceLock<Option<usize>> = std::sync::OnceLock::new();
    *ACTIVE.get_or_init(|| std::env::var(\"{ACTIVE}\").ok()?.parse().ok()) == Some(number)
}}\n"
    )
}

/// The source with all mutants in it that fit, and the others.
pub(crate) fn weave(source: &str, mutants: &[Numbered]) -> syn::Result<(String, Vec<Misfit>)> {
    let bodies = bodies(source)?;
    let mut misfits = Vec::new();
    let mut changes = Vec::new();
    for &(number, mutant) in mutants {
        match changed_bodies(source, &bodies, mutant) {
            Ok(changed) => changes.extend(changed.into_iter().map(|(at, new)| (at, number, new))),
            Err(misfit) => misfits.push((number, misfit)),
        }
    }
    let mut woven = source.to_owned();
    for (at, body) in bodies.iter().enumerate().rev() {
        let mut new = String::new();
        for (_, number, changed) in changes.iter().filter(|(changed, ..)| *changed == at) {
            new += &format!("if crate::is_mutant({number}) {{ {changed} }} else ");
        }
        if !new.is_empty() {
            let range = body.range.clone();
            woven.replace_range(range.clone(), &format!("{{ {new}{{ {} }} }}", &source[range]));
            woven.replace_range(body.constness.clone(), "");
        }
    }
    Ok((woven, misfits))
}

/// The numbers of the bodies that a mutant changes, and what it makes of them.
fn changed_bodies(
    source: &str,
    bodies: &[Body],
    mutant: &Mutant,
) -> Result<BTreeMap<usize, String>, String> {
    mutant.apply(source)?;
    let mut edits: Vec<_> = mutant.patches.iter().map(|patch| edit(source, *patch)).collect();
    edits.sort_by_key(|(range, _)| Reverse(range.start));
    let mut changed = BTreeMap::new();
    for (range, new) in edits {
        let is_around = |it: &Body| it.range.start <= range.start && range.end <= it.range.end;
        let at = bodies.iter().position(is_around);
        let at = at.ok_or_else(|| format!("{}: changes more than a function", mutant.name))?;
        let body = &bodies[at].range;
        let text: &mut String = changed.entry(at).or_insert_with(|| source[body.clone()].into());
        text.replace_range(range.start - body.start..range.end - body.start, new);
    }
    Ok(changed)
}

/// What a patch changes, without the text around it that only says where.
fn edit<'a>(source: &str, (from, to): (&str, &'a str)) -> (Range<usize>, &'a str) {
    let same = |(a, b): &(char, char)| a == b;
    let len = |(a, _): (char, char)| a.len_utf8();
    let before: usize = from.chars().zip(to.chars()).take_while(same).map(len).sum();
    let (from_rest, to_rest) = (&from[before..], &to[before..]);
    let pairs = from_rest.chars().rev().zip(to_rest.chars().rev());
    let after: usize = pairs.take_while(same).map(len).sum();
    let start = source.find(from).unwrap_or_default() + before;
    (start..start + from_rest.len() - after, &to_rest[..to_rest.len() - after])
}

/// What can have variants: the body of a function or, where its type has no name and two bodies
/// would have two types, that of a closure in it.
#[derive(Debug)]
struct Body {
    range: Range<usize>,
    /// The word `const`, if it is there: what asks at run time is not const.
    constness: Range<usize>,
}

fn bodies(source: &str) -> syn::Result<Vec<Body>> {
    let mut finder = Finder { source, found: Vec::new() };
    finder.visit_file(&syn::parse_file(source)?);
    Ok(finder.found)
}

struct Finder<'a> {
    source: &'a str,
    found: Vec<Body>,
}

impl Finder<'_> {
    fn function(&mut self, signature: &Signature, block: &Block) {
        let range = |span: proc_macro2::Span| span.byte_range();
        let returned = match &signature.output {
            ReturnType::Default => "",
            ReturnType::Type(_, returned) => &self.source[range(returned.span())],
        };
        if returned.contains("impl ") {
            return visit::visit_block(self, block);
        }
        let constness = signature.constness.map_or(0..0, |word| range(word.span()));
        self.found.push(Body { range: range(block.span()), constness });
    }
}

impl<'ast> Visit<'ast> for Finder<'_> {
    fn visit_item_fn(&mut self, function: &'ast ItemFn) {
        self.function(&function.sig, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &'ast ImplItemFn) {
        self.function(&function.sig, &function.block);
    }

    fn visit_trait_item_fn(&mut self, function: &'ast TraitItemFn) {
        if let Some(block) = &function.default {
            self.function(&function.sig, block);
        }
    }

    fn visit_expr_closure(&mut self, closure: &'ast ExprClosure) {
        self.found.push(Body { range: closure.body.span().byte_range(), constness: 0..0 });
    }
}
