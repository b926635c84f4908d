//! Unix domain sockets for clients.

use std::{
    fs, io,
    os::{
        fd::OwnedFd,
        unix::{fs::FileTypeExt as _, net},
    },
    path::{Path, PathBuf},
};

use tokio::net::{TcpStream, UnixListener};

/// A listening socket. Its file is removed when it is dropped.
#[derive(Debug)]
pub(crate) struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl UnixSocket {
    /// Replaces a socket left behind by a crash, but no other file and no socket that is in use.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && net::UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        Ok(Self { listener: UnixListener::bind(path)?, path: path.to_owned() })
    }

    /// Accepts a connection. Reads, writes and shutdown are the same system calls for every stream
    /// socket, so it is returned as a `TcpStream` and shares the code for TCP, including TLS. Only
    /// the address and option methods fail.
    pub(crate) async fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.listener.accept().await?;
        TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // On failure, the next start replaces it.
        drop(fs::remove_file(&self.path));
    }
}
