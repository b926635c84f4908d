//! Combines all mutants into one program. A mutated function has one body per mutant and selects
//! the active one at run time.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::{Path, PathBuf},
};

use crate::{
    Result,
    catalog::Mutant,
    functions::{self, Function, Layout},
    tokens,
};

/// The environment variable with the name of the active mutant.
pub(crate) const ACTIVE: &str = "KONTIKI_MUTANT";

/// File contents by path.
pub type Sources = BTreeMap<PathBuf, String>;

/// Mutated sources.
#[derive(Debug, Default)]
pub struct Woven {
    /// The sources with all mutants that apply.
    pub sources: Sources,
    /// Why the remaining mutants do not apply, by name.
    pub stale: BTreeMap<&'static str, String>,
}

/// A function that mutants may target.
struct Target<'a> {
    path: &'a Path,
    function: Function,
    text: &'a str,
    /// The `if` branches that precede each mutated body, by body index.
    branches: BTreeMap<usize, String>,
}

/// A mutated version of one body of a target.
struct Variant {
    target: usize,
    body: usize,
    text: String,
}

/// Weaves `mutants` into the `sources` of one crate.
///
/// # Errors
///
/// If a source file with a mutated function does not parse.
pub fn weave(sources: &Sources, mutants: &[&Mutant]) -> Result<Woven> {
    let patches = mutants.iter().flat_map(|mutant| mutant.patches);
    let names: BTreeSet<_> =
        patches.filter_map(|(function, ..)| function.rsplit("::").next()).collect();
    let mut targets = Vec::new();
    for (path, source) in sources.iter().filter(|(_, source)| functions::may_define(source, &names))
    {
        let found = functions::in_file(source);
        for function in found.map_err(|error| format!("{}: {error}", path.display()))? {
            let text = &source[function.range.clone()];
            targets.push(Target { path, function, text, branches: BTreeMap::new() });
        }
    }
    let mut woven = Woven { sources: sources.clone(), ..Woven::default() };
    for mutant in mutants {
        let variants = variants(&targets, mutant).unwrap_or_else(|error| {
            woven.stale.insert(mutant.name, error.to_string());
            Vec::new()
        });
        for Variant { target, body, text } in variants {
            let branch = format!("if crate::is_mutant({:?}) {{ {text} }} else ", mutant.name);
            targets[target].branches.entry(body).or_default().push_str(&branch);
        }
    }
    for (path, source) in &mut woven.sources {
        let mutated = targets.iter().filter(|it| !it.branches.is_empty() && it.path == path);
        // Back to front, so that earlier offsets stay valid.
        for target in mutated.rev() {
            source.replace_range(target.function.range.clone(), &target.render()?);
        }
        if path.ends_with("src/lib.rs") {
            *source = with_switch(source);
        }
    }
    Ok(woven)
}

impl Target<'_> {
    fn render(&self) -> Result<String> {
        let layout = Layout::parse(self.text)?;
        let mut text = self.text.to_owned();
        for (body, branches) in self.branches.iter().rev() {
            let range = layout.bodies[*body].clone();
            let original = &self.text[range.clone()];
            text.replace_range(range, &format!("{{ {branches}{{ {original} }} }}"));
        }
        text.replace_range(layout.constness, "");
        Ok(text)
    }
}

fn with_switch(crate_root: &str) -> String {
    format!(
        "#![expect(unused, reason = \"mutants leave dead code\")] {crate_root}
pub(crate) fn is_mutant(name: &str) -> bool {{
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var({ACTIVE:?}).unwrap_or_default()) == name
}}\n"
    )
}

fn variants(targets: &[Target<'_>], mutant: &Mutant) -> Result<Vec<Variant>> {
    let mut variants = Vec::new();
    for (target, mutated) in patch(targets, mutant)? {
        let original = targets[target].text;
        let before = Layout::parse(original)?;
        let after = Layout::parse(&mutated).map_err(|error| format!("syntax error: {error}"))?;
        if !tokens::equal(&before.skeleton(original), &after.skeleton(&mutated)) {
            return Err("only a function body can change; if the function returns `impl Trait`, \
                        only its closures and async blocks"
                .into());
        }
        for (body, (old, new)) in before.bodies.into_iter().zip(after.bodies).enumerate() {
            if !tokens::equal(&original[old], &mutated[new.clone()]) {
                variants.push(Variant { target, body, text: mutated[new].to_owned() });
            }
        }
    }
    if variants.is_empty() { Err("the patches change nothing".into()) } else { Ok(variants) }
}

/// Applies the patches in order. Returns the text of the changed functions by target index.
fn patch(targets: &[Target<'_>], mutant: &Mutant) -> Result<BTreeMap<usize, String>> {
    let mut patched: BTreeMap<usize, String> = BTreeMap::new();
    for (function, original, replacement) in mutant.patches {
        let mut matches: Vec<(usize, Range<usize>)> = Vec::new();
        for (index, target) in targets.iter().enumerate() {
            if target.function.has_name(function) {
                let text = patched.get(&index).map_or(target.text, String::as_str);
                matches.extend(tokens::find(text, original).into_iter().map(|at| (index, at)));
            }
        }
        let [(index, range)] = matches.as_slice() else {
            let count = matches.len();
            return Err(format!("{count} matches in `{function}` for `{original}`").into());
        };
        let text = patched.entry(*index).or_insert_with(|| targets[*index].text.to_owned());
        text.replace_range(range.clone(), replacement);
    }
    Ok(patched)
}
