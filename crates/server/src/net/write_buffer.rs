//! Coalesces a connection's writes to save system calls.
//!
//! `h2` flushes after each sizable DATA frame, which costs a system call per response and per watch
//! event. This module buffers the output of one poll of the connection's task (a turn) and sends it
//! at the end.

use std::{
    io::{self, IoSlice},
    mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::AsyncWrite;

use crate::{memory::clients::Kept, net::buffers};

/// The buffer is flushed early at this size. Larger writes bypass it.
const BYTES_MAX: usize = 64 << 10;

/// What a connection holds while its socket is full: this buffer, and that of TLS.
const BLOCKED_BYTES: usize = 2 * BYTES_MAX;

/// The writing half of a socket, for a connection that is polled by its [`Turns`].
#[derive(Debug)]
pub(crate) struct WriteBuffer<W>(Arc<Mutex<Buffered<W>>>);

#[derive(Debug)]
struct Buffered<W> {
    socket: W,
    bytes: BytesMut,
    /// The size of the last flush, used to preallocate the next buffer.
    last_len: usize,
    /// The error of a deferred flush, which fails all later writes.
    failure: Option<io::ErrorKind>,
}

/// Drives a connection and flushes after each turn. Completes when all output is sent.
pub(crate) struct Turns<'a, C: Future, W> {
    connection: Pin<&'a mut C>,
    buffered: Arc<Mutex<Buffered<W>>>,
    ended: Option<C::Output>,
    memory: Option<Kept>,
}

impl<W: AsyncWrite + Unpin> WriteBuffer<W> {
    pub(crate) fn new(socket: W) -> Self {
        Self(Arc::new(Mutex::new(Buffered {
            socket,
            bytes: BytesMut::new(),
            last_len: 0,
            failure: None,
        })))
    }

    /// Returns another handle, for [`Turns::new`].
    pub(crate) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<W: AsyncWrite + Unpin> Buffered<W> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.bytes.is_empty() {
            self.last_len = self.bytes.len();
        }
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.bytes)) {
                Ok(count @ 1..) => self.bytes.advance(count),
                broken => {
                    self.bytes.clear();
                    return Poll::Ready(broken.and(Err(io::ErrorKind::WriteZero.into())));
                }
            }
        }
        buffers::give_back(mem::take(&mut self.bytes)); // idle connections need none
        Pin::new(&mut self.socket).poll_flush(cx) // TLS has a buffer of its own
    }
}

fn lock<W>(buffered: &Mutex<Buffered<W>>) -> MutexGuard<'_, Buffered<W>> {
    buffered.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<W: AsyncWrite + Unpin> AsyncWrite for WriteBuffer<W> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffered = lock(&self.0);
        if let Some(kind) = buffered.failure {
            return Poll::Ready(Err(kind.into()));
        }
        let length = slices.iter().map(|slice| slice.len()).sum();
        if BYTES_MAX < buffered.bytes.len() + length {
            ready!(buffered.poll_send(cx))?;
        }
        if BYTES_MAX < length {
            return Pin::new(&mut buffered.socket).poll_write_vectored(cx, slices);
        }
        if buffered.bytes.is_empty() {
            buffered.bytes = buffers::take(buffered.last_len.max(length));
        }
        slices.iter().for_each(|slice| buffered.bytes.extend_from_slice(slice));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Flushing is deferred to the end of the turn.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = lock(&self.0);
        ready!(buffered.poll_send(cx))?;
        Pin::new(&mut buffered.socket).poll_shutdown(cx)
    }
}

impl<'a, C: Future, W> Turns<'a, C, W> {
    /// `connection` writes to another handle of `buffer`.
    pub(crate) fn new(connection: Pin<&'a mut C>, buffer: WriteBuffer<W>) -> Self {
        Self { connection, buffered: buffer.0, ended: None, memory: None }
    }

    /// Adds the output that waits for the socket to `memory`.
    pub(crate) fn charged_to(self, memory: Kept) -> Self {
        Self { memory: Some(memory), ..self }
    }
}

impl<C: Future<Output: Unpin>, W: AsyncWrite + Unpin> Future for Turns<'_, C, W> {
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let Self { connection, buffered, ended, memory } = self.get_mut();
        if ended.is_none()
            && let Poll::Ready(end) = connection.as_mut().poll(cx)
        {
            *ended = Some(end);
        }
        let mut buffered = lock(buffered);
        let sent = buffered.poll_send(cx);
        if let Some(memory) = memory {
            memory.resize(if sent.is_pending() { BLOCKED_BYTES } else { 0 });
        }
        if let Err(error) = ready!(sent) {
            buffered.failure = Some(error.kind());
        }
        ended.take().map_or(Poll::Pending, Poll::Ready)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::pin};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// A socket that records each write.
    struct Counting(Vec<Vec<u8>>);

    impl AsyncWrite for Counting {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn the_writes_of_one_turn_are_coalesced() {
        let mut buffer = WriteBuffer::new(Counting(Vec::new()));
        let (held, kept) = (buffer.share(), buffer.share());
        let connection = pin!(async move {
            for turn in ["one ", "two "] {
                buffer.write_all(turn.as_bytes()).await.unwrap();
                buffer.flush().await.unwrap();
                buffer.write_all(b"more ").await.unwrap();
                tokio::task::yield_now().await;
            }
        });
        Turns::new(connection, held).await;
        assert_eq!(lock(&kept.0).socket.0, [b"one more ".to_vec(), b"two more ".to_vec()]);
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_blocks_later_writes() {
        let (near, mut far) = duplex(1_000);
        let mut buffer = WriteBuffer::new(near);
        let held = buffer.share();
        let connection = pin!(async move {
            for _ in 0..20 {
                buffer.write_all(&[7; 10_000]).await.unwrap();
            }
            buffer.write_all(&[8; 2 * BYTES_MAX]).await.unwrap();
        });
        let mut turns = pin!(Turns::new(connection, held));
        let first = poll_fn(|cx| Poll::Ready(turns.as_mut().poll(cx))).await;
        assert!(first.is_pending());
        assert!(lock(&turns.buffered).bytes.len() <= BYTES_MAX);
        let mut all = vec![0; 200_000 + 2 * BYTES_MAX];
        let (_, read) = tokio::join!(turns, far.read_exact(&mut all));
        assert_eq!(read.unwrap(), all.len());
        assert_eq!(all.iter().filter(|&&byte| byte == 7).count(), 200_000);
    }

    #[tokio::test]
    async fn a_failed_flush_fails_the_next_write() {
        let (socket, client) = duplex(16);
        drop(client);
        let mut writer = WriteBuffer::new(socket);
        let buffer = writer.share();
        let connection = pin!(async {
            writer.write_all(b"first").await.unwrap();
            tokio::task::yield_now().await;
            writer.write_all(b"second").await
        });
        let error = Turns::new(connection, buffer).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
