//! Renders a run as a self-contained HTML page: the viewer, followed by the trace
//! (`docs/internals/trace-format.md`).
//!
//! Events are appended as they occur, so the page is usable even if the process aborts.

use std::{io, time::Duration};

use crate::report::trace::{Event, JsonTrace, Listener, RunName};

/// The viewer's modules, in dependency order.
const MODULES: [(&str, &str); 6] = [
    ("words.js", include_str!("picture/words.js")),
    ("model.js", include_str!("picture/model.js")),
    ("layout.js", include_str!("picture/layout.js")),
    ("draw.js", include_str!("picture/draw.js")),
    ("panel.js", include_str!("picture/panel.js")),
    ("page.js", include_str!("picture/page.js")),
];

const PAGE: &str = include_str!("picture/page.html");
const STYLE: &str = include_str!("picture/page.css");

/// A [`Listener`] that writes runs to a self-contained HTML trace viewer.
#[doc(alias = "TraceViewer", alias = "html")]
#[derive(Debug)]
pub struct Picture<W>(JsonTrace<W>);

impl<W: io::Write> Picture<W> {
    /// Creates a listener that streams the HTML page to `out`.
    pub fn new(out: W) -> Self {
        let mut trace = JsonTrace::new(out);
        trace.out.write(&program());
        Self(trace)
    }

    /// Flushes the output.
    ///
    /// # Errors
    ///
    /// Returns the first write error.
    pub fn finish(&mut self) -> io::Result<()> {
        self.0.finish()
    }
}

impl<W: io::Write> Listener for Picture<W> {
    fn begin(&mut self, run: &RunName) {
        self.0.out.write("<script type=\"application/x-ndjson\">\n");
        self.0.begin(run);
    }

    fn event(&mut self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn end(&mut self, at: Duration, failure: Option<&str>) {
        self.0.end(at, failure);
        self.0.out.write("</script>\n");
        self.0.out.flush();
    }
}

/// Returns the viewer page without a trace.
fn program() -> String {
    let modules: String = MODULES.iter().map(|(_, source)| joined(source)).collect();
    PAGE.replace("/* STYLE */", STYLE).replace("/* PROGRAM */", &modules)
}

/// Prepares a module for concatenation, which makes imports unnecessary.
fn joined(source: &str) -> String {
    let mut is_import = false;
    let mut text = String::with_capacity(source.len());
    for line in source.lines() {
        is_import |= line.starts_with("import ");
        if !is_import {
            text.push_str(line.strip_prefix("export ").unwrap_or(line));
            text.push('\n');
        }
        is_import &= !line.ends_with(';');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_are_concatenated() {
        let source = "import {\n  a,\n} from \"./a.js\";\nimport { b } from \"./b.js\";\n\
                      export function c() {}\nconst d = \"import x\";\n";
        assert_eq!(joined(source), "function c() {}\nconst d = \"import x\";\n");
        let all = program();
        assert!(!all.contains("\nimport ") && !all.contains("\nexport "));
        // The first occurrence closes the script element, even inside a string or a comment.
        assert_eq!(all.matches("</script").count(), 1);
        assert!(!all.contains("/* STYLE */") && !all.contains("/* PROGRAM */"));
    }

    /// The modules are concatenated, so their top-level names must be unique.
    #[test]
    fn top_level_names_are_unique_across_modules() {
        let mut names = std::collections::BTreeSet::new();
        for (module, source) in MODULES {
            for line in source.lines() {
                let line = line.strip_prefix("export ").unwrap_or(line);
                let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '$');
                if matches!(words.next(), Some("const" | "let" | "function" | "class")) {
                    let name = words.next().unwrap_or_default();
                    assert!(
                        name.is_empty() || names.insert(name),
                        "{module} defines a duplicate name {name}"
                    );
                }
            }
        }
        assert!(50 < names.len(), "{names:?}");
    }
}
