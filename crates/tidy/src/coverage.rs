//! Parses the files in `data/`, which list requirements and the tests that cover them.

use crate::File;

/// An unindented line of a data file, with the indented lines that follow it.
#[derive(Clone, Debug)]
pub struct Requirement {
    /// The name of the preceding `[section]`.
    pub section: String,
    /// The unindented line.
    pub text: String,
    /// The names of the tests that cover the requirement.
    pub tests: Vec<String>,
}

/// Returns the requirements of a data file, in order. Skips empty lines and `#` comments.
///
/// # Panics
///
/// Panics if a test precedes the first requirement.
#[must_use]
pub fn requirements(file: &File) -> Vec<Requirement> {
    let mut found: Vec<Requirement> = Vec::new();
    let mut section = "";
    for line in file.text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            section = name;
        } else if line.starts_with(' ') {
            let requirement = found.last_mut().expect("a requirement precedes its tests");
            requirement.tests.push(line.trim().to_owned());
        } else {
            found.push(Requirement {
                section: section.to_owned(),
                text: line.to_owned(),
                tests: Vec::new(),
            });
        }
    }
    found
}
