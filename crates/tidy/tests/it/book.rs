//! The manual is complete in a repository browser, which runs neither mdBook nor scripts.

use std::{env, fs};

use kontiki_tidy::{File, files, root};

/// Starts the comment above a copied code block. The path of its source file follows.
const MARKER: &str = "<!-- Copied from ";

/// Returns the page with the current code in each copied block.
fn with_current_code(page: &File) -> String {
    let mut parts = page.text.split(MARKER);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (source, block) = part.split_once(" -->\n```rust").expect("a Rust block follows");
        let (_, rest) = block.split_once("\n```\n").expect("the block ends");
        let code = File::read(source).text;
        text += &format!("{MARKER}{source} -->\n```rust\n{code}```\n{rest}");
    }
    text
}

#[test]
fn the_code_in_the_book_matches_its_sources() {
    for page in files("docs/book", "md") {
        let path = &page.path;
        let blocks = page.text.matches("```rust").count();
        assert_eq!(page.text.matches(MARKER).count(), blocks, "{path}: a block names no source");
        let current = with_current_code(&page);
        if current != page.text {
            assert!(
                env::var_os("UPDATE_GOLDENFILES").is_some(),
                "the code in {path} differs from its sources; rerun with UPDATE_GOLDENFILES=1"
            );
            fs::write(root().join(path), current).unwrap();
        }
    }
}

/// The first Rust in the tutorial is a short program that the build runs.
#[test]
fn the_tutorial_starts_with_the_counter_example() {
    let tutorial = File::read("docs/book/embed.md");
    let example = File::read("crates/kontiki/examples/counter.rs");
    let (_, rest) = tutorial.text.split_once("```rust\n").expect("the tutorial has a Rust block");
    let (block, _) = rest.split_once("```").expect("the block ends");
    assert_eq!(block, example.text, "{} and {} differ", tutorial.path, example.path);
    assert!(example.line_count() < 50, "the counter has {} lines", example.line_count());
}

#[test]
fn no_page_uses_markup_that_works_only_in_the_built_book() {
    for page in files("docs", "md") {
        for markup in ["{{#", "<iframe", "](runs/"] {
            assert!(!page.text.contains(markup), "{} contains {markup}", page.path);
        }
    }
}

#[test]
fn every_chapter_with_a_trace_has_a_picture() {
    let mut chapters = files("docs/book", "md");
    chapters.retain(|page| page.text.contains("data-src=\"runs/"));
    assert!(!chapters.is_empty(), "the chapters were not found");
    for chapter in chapters {
        assert!(chapter.text.contains("](pictures/"), "{} has no picture", chapter.path);
    }
}
