//! `kontiki health`: a liveness check that needs no certificate, password or port number.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;

use crate::failure::Failure;

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(crate) struct HealthArgs {
    /// The server's --health-socket
    #[arg(long, value_name = "PATH", env = "KONTIKI_HEALTH_SOCKET", hide_env_values = true)]
    health_socket: PathBuf,
}

/// Succeeds if `/livez` does. That does not depend on a quorum.
pub(crate) fn run(args: &HealthArgs) -> Result<(), Failure> {
    let path = args.health_socket.display();
    match status_line(&args.health_socket) {
        Ok(line) if line.split(' ').nth(1) == Some("200") => Ok(()),
        Ok(line) => {
            Err(Failure::new(format!("the server at {path} is unhealthy: {}", line.trim())))
        }
        Err(error) => Err(Failure::new(format!("cannot reach the server at {path}: {error}"))),
    }
}

fn status_line(path: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}
