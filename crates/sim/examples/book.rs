//! Generates the trace viewer pages and figures of the Learning Raft chapters.
//!
//! ```text
//! cargo run -p kontiki-sim --example book               all pages and figures
//! cargo run -p kontiki-sim --example book -- election   the page of one chapter
//! ```
//!
//! Pages are written to `docs/book/runs`, which is ignored by git. Figures are written to
//! `docs/book/pictures`, which is checked in.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::{cell::RefCell, error::Error, fs, io::BufWriter, path::Path, rc::Rc};

use kontiki_sim::{
    Listeners, Picture,
    book::{CHAPTERS, Chapter, FIGURES, chapter_named},
};

fn main() -> Result<(), Box<dyn Error>> {
    let book = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/book").canonicalize()?;
    let runs = book.join("runs");
    fs::create_dir_all(&runs)?;
    if let Some(name) = std::env::args().nth(1) {
        let names = CHAPTERS.map(|chapter| chapter.name).join(", ");
        let chapter =
            chapter_named(&name).ok_or(format!("unknown chapter; choose from {names}"))?;
        return draw(chapter, &runs);
    }
    CHAPTERS.iter().try_for_each(|chapter| draw(chapter, &runs))?;
    for figure in &FIGURES {
        let path = book.join("pictures").join(figure.name).with_extension("svg");
        fs::write(&path, figure.draw()?)?;
        println!("{}", path.display());
    }
    Ok(())
}

/// Writes a chapter's page. A failed run is written too, so that the page shows the violation.
fn draw(chapter: &Chapter, runs: &Path) -> Result<(), Box<dyn Error>> {
    let path = runs.join(chapter.name).with_extension("html");
    let picture = Rc::new(RefCell::new(Picture::new(BufWriter::new(fs::File::create(&path)?))));
    let mut listeners = Listeners::default();
    listeners.add(Rc::clone(&picture) as _);
    let played = chapter.play(&listeners);
    picture.borrow_mut().finish()?;
    println!("{}", path.display());
    Ok(played?)
}
