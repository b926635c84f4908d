//! The error message index quotes messages that the product emits.

use kontiki_tidy::{File, quoted, sources};

const INDEX: &str = "docs/troubleshooting/errors.md";

/// Returns a file's code without tests and comment lines, with continued string literals joined.
fn product_code(file: &File) -> String {
    let mut code = String::new();
    let lines = file.without_tests().lines().map(str::trim_start);
    for line in lines.filter(|line| !line.starts_with("//")) {
        code.push_str(line.strip_suffix('\\').unwrap_or(line));
        if !line.ends_with('\\') {
            code.push('\n');
        }
    }
    code
}

/// Whether one line of `code` contains all parts of `message` in order. `…` separates the parts.
fn contains_message(code: &str, message: &str) -> bool {
    // A macro in `status.rs` adds this prefix to etcd's messages.
    let message = message.trim_start_matches("etcdserver: ");
    let parts = message.split('…').map(str::trim);
    let longest = parts.clone().max_by_key(|part| part.len()).unwrap_or_default();
    code.match_indices(longest).any(|(at, _)| {
        let start = code[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let line = code[start..].lines().next().unwrap_or_default();
        let mut parts = parts.clone();
        parts.try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    })
}

#[test]
fn every_indexed_message_exists_in_the_sources() {
    let is_product = |file: &&File| {
        let path = &file.path;
        path.starts_with("crates/") && path.contains("/src/") && !path.ends_with("tests.rs")
    };
    let code: String = sources().iter().filter(is_product).map(product_code).collect();
    let page = File::read(INDEX).text;
    let first_cells = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    let messages: Vec<String> = first_cells.flat_map(quoted).collect();
    assert!(50 <= messages.len(), "found only {} messages in {INDEX}", messages.len());
    let missing: Vec<_> = messages.iter().filter(|it| !contains_message(&code, it)).collect();
    assert!(missing.is_empty(), "{INDEX} quotes messages that do not exist: {missing:#?}");
}

#[test]
fn messages_match_across_continuations_but_not_comments_or_tests() {
    let text = "// a comment\nwarn!(\"disk {path} is \\\n    full\");\n#[cfg(test)]\n\"a test\"";
    let code = product_code(&File { path: String::new(), text: text.to_owned() });
    assert!(contains_message(&code, "disk … is full"));
    for absent in ["is full … disk", "a comment", "a test"] {
        assert!(!contains_message(&code, absent), "{absent}");
    }
}
