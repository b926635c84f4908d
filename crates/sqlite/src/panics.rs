//! Notices the panics that rusqlite catches in an application's functions and collations.
//!
//! A function's panic becomes an ordinary error, which a command may handle, and a collation's becomes
//! "less than". The application registers both directly, so only a panic hook can see them.

use std::{
    backtrace::Backtrace,
    cell::RefCell,
    panic::{self, PanicHookInfo},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use rusqlite::Error;

#[derive(Default)]
enum Watch {
    #[default]
    Off,
    On,
    Panicked(String),
}

thread_local! {
    static WATCH: RefCell<Watch> = const { RefCell::new(Watch::Off) };
}

static HAS_HOOK: AtomicBool = AtomicBool::new(false);

/// The hook owns it, so it is dropped if the program replaces that hook without calling it.
struct Installed;

impl Drop for Installed {
    fn drop(&mut self) {
        HAS_HOOK.store(false, Ordering::Release);
    }
}

/// Resumes the outer watch, also if a panic ends the inner one.
struct Outer(Watch);

impl Drop for Outer {
    fn drop(&mut self) {
        WATCH.set(std::mem::take(&mut self.0));
    }
}

/// Returns the message if a callback of SQLite panics on this thread during `run`.
pub(crate) fn watch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    install_hook();
    let _outer = Outer(WATCH.replace(Watch::On));
    let result = run();
    match WATCH.take() {
        Watch::Panicked(message) => Err(message),
        Watch::Off | Watch::On => Ok(result),
    }
}

/// Recognizes the error of a function whose panic has skipped the hook, as a resumed one does.
pub(crate) fn on_error(error: &Error) {
    if let Error::SqliteFailure(_, Some(message)) = error
        && *message == Error::UnwindingPanic.to_string()
    {
        record(|| Some("a SQL function has panicked".to_owned()));
    }
}

fn install_hook() {
    static INSTALLING: Mutex<()> = Mutex::new(());
    if HAS_HOOK.load(Ordering::Acquire) || thread::panicking() {
        return;
    }
    let _installing = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if !HAS_HOOK.load(Ordering::Acquire) {
        let previous = panic::take_hook();
        let installed = Installed;
        panic::set_hook(Box::new(move |info| {
            let _owned = &installed;
            on_panic(info);
            previous(info);
        }));
        HAS_HOOK.store(true, Ordering::Release);
    }
}

fn on_panic(info: &PanicHookInfo<'_>) {
    record(|| is_in_callback().then(|| info.payload_as_str().unwrap_or("no message").to_owned()));
}

/// Keeps the first message of a watch.
fn record(message: impl FnOnce() -> Option<String>) {
    // A thread that is exiting has no watch.
    _ = WATCH.try_with(|watch| {
        if let Ok(mut watch) = watch.try_borrow_mut()
            && matches!(*watch, Watch::On)
            && let Some(message) = message()
        {
            *watch = Watch::Panicked(message);
        }
    });
}

/// A command may catch a panic of its own code. Only a program with symbols can prove that. In doubt,
/// the command has no result, so the nodes cannot diverge.
#[inline(never)]
fn is_in_callback() -> bool {
    let trace = Backtrace::force_capture().to_string();
    let callbacks = ["sqlite3", "rusqlite::functions", "rusqlite::collation", "call_boxed_"];
    !trace.contains("is_in_callback") || callbacks.iter().any(|name| trace.contains(name))
}
