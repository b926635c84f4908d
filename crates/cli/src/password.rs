//! Reads passwords from stdin. If that is a terminal, it prompts and hides the input.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal as _},
    os::fd::AsFd as _,
};

use console::Term;

use crate::{failure::Failure, output::visible, text_file};

/// Reads the password of `user` for a login.
pub(crate) fn read_existing(user: &str) -> Result<String, Failure> {
    read_unattended()?.map_or_else(|| prompt(&format!("Password of {}: ", visible(user))), Ok)
}

/// Reads a new password for `user`. A typed one must be confirmed.
pub(crate) fn read_new(user: &str) -> Result<String, Failure> {
    if let Some(password) = read_unattended()? {
        return Ok(password);
    }
    let user = visible(user);
    let password = prompt(&format!("Password of {user}: "))?;
    if prompt(&format!("Type password of {user} again for confirmation: "))? != password {
        return Err(Failure::new("the passwords do not match; nothing was changed"));
    }
    Ok(password)
}

/// Reads the next line of stdin like a password file. Returns `None` at the end of the input.
pub(crate) fn read_line() -> Result<Option<String>, Failure> {
    // The buffer of `Stdin` would take the following input from the child of `lock`.
    let stdin = io::stdin().as_fd().try_clone_to_owned().map_err(|error| error.to_string());
    stdin
        .and_then(|stdin| text_file::read_line(BufReader::with_capacity(1, File::from(stdin))))
        .map_err(|cause| Failure::input(format!("cannot read the password from stdin: {cause}")))
}

/// Reads a password from a pipe or a file. Returns `None` if it must be typed.
fn read_unattended() -> Result<Option<String>, Failure> {
    if io::stdin().is_terminal() {
        return Ok(None);
    }
    // `put` and `txn` use up stdin. A person who sees stderr can still type the password.
    Ok(read_line()?.or_else(|| (!io::stderr().is_terminal()).then(String::new)))
}

fn prompt(text: &str) -> Result<String, Failure> {
    let typed = terminal().and_then(|terminal| {
        terminal.write_str(text)?;
        terminal.read_secure_line()
    });
    typed.map_err(|error| {
        Failure::input(format!("cannot read the password from the terminal: {error}"))
    })
}

fn terminal() -> io::Result<Term> {
    if io::stderr().is_terminal() {
        return Ok(Term::stderr());
    }
    // Under `su -c`, stdin is a terminal although the process has no controlling one.
    let device = File::options().write(true).open("/dev/tty");
    let device = device.or_else(|_| io::stdin().as_fd().try_clone_to_owned().map(File::from))?;
    Ok(Term::read_write_pair(io::stdin(), device))
}
