//! A FUSE file system with a disk image for each node, in memory.
//!
//! Each write takes a fixed time. There is no limit on the concurrent writes or on the bandwidth.

use std::{
    ffi::OsStr,
    io,
    ops::Range,
    sync::{
        Mutex,
        mpsc::{self, Sender},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEntry, ReplyWrite, Request, WriteFlags,
};

pub const IMAGES: [&str; 3] = ["1", "2", "3"];

const WRITE_LATENCY: Duration = Duration::from_micros(900);
const IMAGE_BYTES: u64 = 1 << 30;
/// More than the loop devices keep in flight. FUSE's default would limit them.
const QUEUE_DEPTH: u16 = 1024;

const FIRST_IMAGE_INODE: u64 = INodeNo::ROOT.0 + 1;
/// The names and attributes never change.
const CACHE_TIME: Duration = Duration::from_hours(24);

struct PendingWrite {
    due: Instant,
    bytes: u32,
    reply: ReplyWrite,
}

pub struct Storage {
    /// A page takes memory only once it is written.
    images: [Mutex<Vec<u8>>; IMAGES.len()],
    pending: Sender<PendingWrite>,
}

impl Storage {
    pub fn start() -> Self {
        let (pending, writes) = mpsc::channel();
        // All writes take the same time, so they become due in the order of their arrival.
        thread::spawn(move || {
            for PendingWrite { due, bytes, reply } in writes {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                reply.written(bytes);
            }
        });
        Self { images: IMAGES.map(|_| Mutex::new(vec![0; IMAGE_BYTES as usize])), pending }
    }

    fn image(&self, inode: INodeNo) -> &Mutex<Vec<u8>> {
        &self.images[(inode.0 - FIRST_IMAGE_INODE) as usize]
    }
}

impl Filesystem for Storage {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config.set_max_background(QUEUE_DEPTH).expect("the depth is not zero");
        config.set_congestion_threshold(QUEUE_DEPTH).expect("the depth is not zero");
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match (FIRST_IMAGE_INODE..).zip(IMAGES).find(|(_, image)| name == *image) {
            Some((inode, _)) => {
                reply.entry(&CACHE_TIME, &attributes(INodeNo(inode)), Generation(0))
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHE_TIME, &attributes(inode));
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(&self.image(inode).lock().unwrap()[within_image(offset, bytes.into())]);
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let due = Instant::now() + WRITE_LATENCY;
        let range = within_image(offset, data.len() as u64);
        let bytes = range.len();
        self.image(inode).lock().unwrap()[range].copy_from_slice(&data[..bytes]);
        let write = PendingWrite { due, bytes: bytes as u32, reply };
        self.pending.send(write).expect("the thread outlives the storage");
    }
}

fn within_image(offset: u64, bytes: u64) -> Range<usize> {
    offset.min(IMAGE_BYTES) as usize..(offset + bytes).min(IMAGE_BYTES) as usize
}

fn attributes(inode: INodeNo) -> FileAttr {
    FileAttr {
        ino: inode,
        size: IMAGE_BYTES,
        blocks: IMAGE_BYTES / 512,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if inode == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile },
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}
