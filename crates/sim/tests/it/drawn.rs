//! Writes a trace viewer page for a failed run.

use std::{
    cell::RefCell,
    fs::File,
    io::BufWriter,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    rc::Rc,
};

use kontiki_sim::{Listeners, Picture, fail_on_panic};

/// Replays a run and writes its page. Returns a hint to include in the test's failure message.
pub(crate) fn drawn(name: &str, play: impl FnOnce(&Listeners)) -> String {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.html"));
    let file = match File::create(&path) {
        Ok(file) => BufWriter::new(file),
        Err(error) => return format!("{} cannot be written: {error}", path.display()),
    };
    let picture = Rc::new(RefCell::new(Picture::new(file)));
    let mut listeners = Listeners::default();
    listeners.add(Rc::clone(&picture) as _);
    fail_on_panic();
    // The run is known to fail, and the page records the failure.
    drop(catch_unwind(AssertUnwindSafe(|| play(&listeners))));
    match picture.borrow_mut().finish() {
        Ok(()) => format!("to see it: open {} in a browser", path.display()),
        Err(error) => format!("{} is not whole: {error}", path.display()),
    }
}
