//! A pipelined TCP connection to each peer, which sends all queued messages with one write.

use std::{io, net, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc::{self, UnboundedReceiver, UnboundedSender},
};

use crate::node::Setup;

const READ_BYTES: usize = 256 << 10;
const LENGTH_BYTES: usize = size_of::<u32>();

#[derive(Clone)]
pub struct Outbox(Arc<[UnboundedSender<Vec<u8>>]>);

impl Outbox {
    pub async fn connect(setup: &Setup) -> io::Result<Self> {
        let mut senders = Vec::new();
        for (id, address) in (1..).zip(&setup.addresses) {
            let (sender, messages) = mpsc::unbounded_channel();
            if id != setup.id {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                tokio::spawn(write(stream, messages));
            }
            senders.push(sender);
        }
        Ok(Self(senders.into()))
    }

    pub fn send(&self, to: u64, message: Vec<u8>) {
        self.0[to as usize - 1].send(message).ok(); // the run has ended
    }
}

async fn write(mut stream: TcpStream, mut messages: UnboundedReceiver<Vec<u8>>) -> io::Result<()> {
    let mut queued = Vec::new();
    let mut buffer = Vec::new();
    while 0 < messages.recv_many(&mut queued, usize::MAX).await {
        buffer.clear();
        for message in queued.drain(..) {
            buffer.extend((message.len() as u32).to_be_bytes());
            buffer.extend_from_slice(&message);
        }
        stream.write_all(&buffer).await?;
    }
    Ok(())
}

/// Passes the messages of each connection to its own clone of `handle`.
pub fn listen(
    listener: net::TcpListener,
    handle: impl FnMut(Bytes) + Clone + Send + 'static,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(read(stream, handle.clone()));
        }
    });
    Ok(())
}

async fn read(mut stream: TcpStream, mut handle: impl FnMut(Bytes)) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        if buffer.capacity() == buffer.len() {
            buffer.reserve(READ_BYTES);
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        while let Some(length) =
            buffer.first_chunk().map(|bytes| u32::from_be_bytes(*bytes) as usize)
        {
            if buffer.len() < LENGTH_BYTES + length {
                buffer.reserve(LENGTH_BYTES + length - buffer.len());
                break;
            }
            buffer.advance(LENGTH_BYTES);
            handle(buffer.split_to(length).freeze());
        }
    }
}
