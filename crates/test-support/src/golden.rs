//! Renders annotated hex dumps and compares them with golden files.

use std::{env, fmt::Write as _, fs, path::Path};

/// The name, length in bytes and display format of a field.
pub type Field = (&'static str, usize, Shown);

/// How the value of a field is displayed after its name.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Shown {
    /// As a decimal little-endian integer.
    Number,
    /// As a hexadecimal little-endian integer.
    Hex,
    /// As a quoted string.
    Text,
    /// Only the name is displayed.
    Nothing,
}

/// Renders `bytes` as an annotated hex dump, with at most 16 bytes per line.
///
/// # Panics
///
/// Panics unless `fields` cover `bytes` exactly.
#[must_use]
pub fn render(bytes: &[u8], fields: &[Field]) -> String {
    let mut text = String::new();
    let mut at = 0;
    for &(name, len, shown) in fields {
        let value = &bytes[at..at + len];
        let mut number = [0; 8];
        if len <= 8 {
            number[..len].copy_from_slice(value);
        }
        let number = u64::from_le_bytes(number);
        let mut meaning = match shown {
            Shown::Number => format!("{name} = {number}"),
            Shown::Hex => format!("{name} = {number:#x}"),
            Shown::Text => format!("{name} = {:?}", String::from_utf8_lossy(value)),
            Shown::Nothing => name.to_owned(),
        };
        for line in value.chunks(16) {
            let hex: Vec<String> = line.iter().map(|byte| format!("{byte:02x}")).collect();
            writeln!(text, "{at:>4}  {:<47}  {meaning}", hex.join(" "))
                .expect("writing to a string cannot fail");
            meaning.clear();
            at += line.len();
        }
    }
    assert_eq!(at, bytes.len(), "the fields must cover all bytes");
    text.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Whether `UPDATE_GOLDEN` is set, which rewrites the expected output instead of checking it.
#[must_use]
pub fn is_update() -> bool {
    env::var_os("UPDATE_GOLDEN").is_some()
}

/// Compares each example with the file `NAME.txt` in `dir`, where hyphens replace the spaces in
/// its name.
///
/// # Panics
///
/// Panics if a file is missing or differs, or on an I/O error.
pub fn check_files(dir: &Path, examples: &[(&str, String)]) {
    for (name, rendered) in examples {
        let path = dir.join(format!("{}.txt", name.replace(' ', "-")));
        if is_update() {
            fs::write(&path, rendered).expect("the golden file is writable");
        }
        let expected = fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
        assert_eq!(expected, *rendered, "{name}: the format has changed");
    }
}
