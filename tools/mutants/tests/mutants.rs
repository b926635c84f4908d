//! Checks that the catalog applies to the current sources, and how patches are located.

use std::collections::BTreeSet;

use kontiki_mutants::{
    catalog::{self, Mutant, Patch},
    weave::weave,
    workspace::weave_catalog,
};

#[test]
fn every_mutant_applies_to_the_current_sources() {
    let stale = weave_catalog().unwrap().stale;
    assert!(stale.is_empty(), "{stale:#?}");
    let mut names = BTreeSet::new();
    for mutant in catalog::all() {
        assert!(names.insert(mutant.name), "duplicate name: {}", mutant.name);
    }
    assert!(200 < names.len(), "only {} mutants", names.len());
}

#[test]
fn each_model_checked_name_selects_one_mutant() {
    for (start, _) in catalog::MODEL_CHECKED {
        assert_eq!(catalog::all().filter(|it| it.name.starts_with(start)).count(), 1, "{start}");
    }
}

#[test]
fn the_mutated_workspace_includes_every_member() {
    let manifest = include_str!("../../../Cargo.toml");
    let members = manifest.lines().skip_while(|line| !line.starts_with("members"));
    let members = members.take_while(|line| *line != "]").filter_map(|line| line.split('"').nth(1));
    for member in members {
        let is_copied =
            kontiki_mutants::workspace::COPIED.iter().any(|top| member.starts_with(top));
        assert!(is_copied, "{member} is missing from the mutated workspace");
    }
}

const SOURCE: &str = "
impl A { const fn get() -> u8 { 1 } }
impl B { fn get() -> u8 { 1 } }
async fn serve() { check().await; }
fn task() -> impl Future { setup(); async { 1 } }
#[cfg(test)] mod tests { async fn serve() { check().await; } }";

/// Returns the line that `patches` change, or the reason why they do not apply.
fn mutate(patches: &'static [Patch]) -> String {
    let sources = [("any.rs".into(), SOURCE.to_owned())].into();
    let mutant = Mutant { name: "m", krate: "any", patches };
    let mut woven = weave(&sources, &[&mutant]).expect("the source parses");
    let lines = woven.sources.values().flat_map(|text| text.lines());
    let changed = lines.filter(|line| !SOURCE.contains(line)).collect::<String>();
    woven.stale.remove("m").unwrap_or(changed.replace("crate::is_mutant(\"m\")", "M"))
}

#[test]
fn async_code_is_mutated() {
    assert_eq!(
        mutate(&[("serve", "check()\n.await", "skip()")]),
        "async fn serve() { if M { { skip(); } } else { { check().await; } } }",
    );
    assert_eq!(
        mutate(&[("task", "1", "2")]),
        "fn task() -> impl Future { setup(); async { if M { { 2 } } else { { 1 } } } }",
    );
}

#[test]
fn a_type_name_resolves_ambiguity() {
    assert_eq!(mutate(&[("get", "1", "2")]), "2 matches in `get` for `1`");
    assert_eq!(
        mutate(&[("A::get", "1", "2")]),
        "impl A {  fn get() -> u8 { if M { { 2 } } else { { 1 } } } }",
    );
}

#[test]
fn invalid_patches_are_reported() {
    assert!(mutate(&[("missing", "1", "2")]).starts_with("0 matches"));
    assert!(mutate(&[("B::get", "1", "(")]).starts_with("syntax error"));
    assert!(mutate(&[("B::get", "1", " 1 ")]).ends_with("change nothing"));
    assert!(mutate(&[("B::get", "u8", "u16")]).starts_with("only a function body"));
    assert!(mutate(&[("task", "setup();", "")]).starts_with("only a function body"));
}
