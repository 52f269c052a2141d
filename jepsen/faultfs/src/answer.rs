//! Converts the store's results into FUSE replies.

use std::ffi::OsStr;
use std::time::Duration;

use fuser::{Errno as Code, FileAttr, FileType, Generation, INodeNo, Mode, ReplyEmpty, ReplyEntry};
use nix::errno::Errno;

use crate::content::PAGE;
use crate::fault::Outcome;
use crate::image::{Body, Place};
use crate::shared::Core;
use crate::store::Owner;

/// How long the kernel may cache a reply.
pub(crate) const TTL: Duration = Duration::ZERO;

pub(crate) fn code(errno: Errno) -> Code {
    Code::from_i32(errno as i32)
}

pub(crate) fn place(folder: INodeNo, name: &OsStr) -> Place {
    Place {
        folder: folder.0,
        name: name.to_owned(),
    }
}

/// Converts an injected outcome to a result, for operations that a fault can only make fail.
pub(crate) fn permitted(outcome: Outcome) -> Result<(), Errno> {
    match outcome {
        Outcome::Fail(errno) => Err(errno),
        _ => Ok(()),
    }
}

pub(crate) fn attributes(core: &Core, node: u64) -> Result<FileAttr, Errno> {
    let found = core.store.node(node)?;
    let (kind, size, blocks, nlink) = match &found.body {
        Body::File(content) => {
            let blocks = content.allocated() / 512;
            (FileType::RegularFile, content.size(), blocks, found.links)
        }
        // A link count of 1 means that subdirectories are not counted, as on btrfs.
        Body::Folder { .. } => (FileType::Directory, PAGE, 8, 1),
        Body::Link(target) => (FileType::Symlink, target.len() as u64, 0, found.links),
    };
    Ok(FileAttr {
        ino: INodeNo(node),
        size,
        blocks,
        atime: found.changed,
        mtime: found.changed,
        ctime: found.changed,
        crtime: found.changed,
        kind,
        perm: found.mode as u16,
        nlink,
        uid: found.uid,
        gid: found.gid,
        rdev: 0,
        blksize: PAGE as u32,
        flags: 0,
    })
}

pub(crate) fn kind(core: &Core, node: u64) -> FileType {
    match core.store.node(node).map(|node| &node.body) {
        Ok(Body::Folder { .. }) => FileType::Directory,
        Ok(Body::Link(_)) => FileType::Symlink,
        _ => FileType::RegularFile,
    }
}

pub(crate) fn reply_entry(core: &Core, node: Result<u64, Errno>, reply: ReplyEntry) {
    match node.and_then(|node| attributes(core, node)) {
        Ok(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
        Err(errno) => reply.error(code(errno)),
    }
}

pub(crate) fn reply_empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(code(errno)),
    }
}

pub(crate) fn owner(creator: fuser::Owner, mode: Mode) -> Owner {
    Owner {
        uid: creator.uid,
        gid: creator.gid,
        mode: mode.bits().into(),
    }
}
