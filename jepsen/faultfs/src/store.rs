//! [`Store`] is the file system's logic without FUSE: the visible image, the durable image, and unsynced changes.
//!
//! Each change is applied to the visible image at once, then numbered and queued until a sync applies it to the durable
//! image. FUSE is in `mount`, faults are in `fault`, and power loss is in `loss`.
//!
//! Invariants: applying all queued changes to the durable image gives the visible image, except for bytes lost by a
//! failed sync. Changes to one file or directory become durable in order. A sync never makes another file's bytes
//! durable. Used space never exceeds the capacity.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::time::SystemTime;

use nix::errno::Errno;

use crate::content::Content;
use crate::image::{Body, Edit, Image, Node, Place, Rename};

/// The resource limits of one file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Total bytes of all files, held in this process's memory. Writes beyond it fail with ENOSPC.
    pub capacity: u64,
    /// Total number of files, directories and links. Creating more fails with ENOSPC.
    pub nodes: usize,
    /// Maximum unsynced bytes. Beyond it the oldest changes become durable, as with the kernel's write-back.
    pub unsynced_bytes: u64,
    /// Maximum number of unsynced changes. Beyond this limit, the oldest changes become durable.
    pub unsynced_changes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            capacity: 1 << 30,
            nodes: 100_000,
            unsynced_bytes: 64 << 20,
            unsynced_changes: 1 << 17,
        }
    }
}

/// The maximum file name length, as on Linux.
const NAME_MAX: usize = 255;
/// The maximum file size: ample for a replica, and it bounds the page numbers.
const FILE_MAX: u64 = 1 << 40;

/// A directory change that is not yet durable.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) change: Rename,
    /// Whether any sync followed this change. On a file system with one journal, such as ext4, any sync makes the
    /// change durable. Strict POSIX requires a sync of the directory itself.
    pub(crate) journaled: bool,
}

/// The owner and mode of a new node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

/// The kind of node to create.
#[derive(Clone, Debug)]
pub(crate) enum New {
    File,
    Folder,
    Link(OsString),
}

#[derive(Debug)]
pub(crate) struct Store {
    /// The state that processes see.
    pub(crate) now: Image,
    /// The state that survives any power loss.
    pub(crate) durable: Image,
    /// Unsynced edits by change number, each with its node.
    pub(crate) edits: BTreeMap<u64, (u64, Edit)>,
    /// The change numbers of each file's unsynced edits, ascending.
    of_file: HashMap<u64, Vec<u64>>,
    pub(crate) names: BTreeMap<u64, Waiting>,
    /// For each node, the number of unsynced links to it in `names`.
    coming: HashMap<u64, u32>,
    /// Nodes that are unreachable in the visible image, but may still be reachable in the durable image.
    doomed: Vec<u64>,
    last_change: u64,
    last_node: u64,
    weight: u64,
    used: u64,
    quota: u64,
    limits: Limits,
}

type Result<T> = std::result::Result<T, Errno>;

impl Store {
    pub(crate) fn new(limits: Limits, uid: u32, gid: u32) -> Store {
        let image = Image::new(uid, gid);
        Store {
            now: image.clone(),
            durable: image,
            edits: BTreeMap::new(),
            of_file: HashMap::new(),
            names: BTreeMap::new(),
            coming: HashMap::new(),
            doomed: Vec::new(),
            last_change: 0,
            last_node: crate::image::ROOT,
            weight: 0,
            used: 0,
            quota: limits.capacity,
            limits,
        }
    }

    pub(crate) fn node(&self, node: u64) -> Result<&Node> {
        self.now.nodes.get(&node).ok_or(Errno::ENOENT)
    }

    fn node_mut(&mut self, node: u64) -> Result<&mut Node> {
        self.now.nodes.get_mut(&node).ok_or(Errno::ENOENT)
    }

    pub(crate) fn lookup(&self, folder: u64, name: &OsStr) -> Result<u64> {
        self.node(folder)?.entries().ok_or(Errno::ENOTDIR)?;
        self.now.find(folder, name).ok_or(Errno::ENOENT)
    }

    /// Returns the latest change number. A sync covers changes up to it, not those made while the sync runs.
    pub(crate) fn last_change(&self) -> u64 {
        self.last_change
    }

    /// Returns the bytes in use and the quota.
    pub(crate) fn space(&self) -> (u64, u64) {
        (self.used, self.quota)
    }

    /// Returns the number of nodes and their limit.
    pub(crate) fn node_count(&self) -> (usize, usize) {
        (self.now.nodes.len(), self.limits.nodes)
    }

    /// Sets the quota in bytes, capped at the capacity.
    pub(crate) fn set_quota(&mut self, bytes: u64) {
        self.quota = bytes.min(self.limits.capacity);
    }

    /// Returns the number of unsynced changes and of unsynced bytes.
    pub(crate) fn unsynced(&self) -> (usize, u64) {
        (self.edits.len() + self.names.len(), self.weight)
    }

    pub(crate) fn create(&mut self, at: &Place, what: New, owner: Owner) -> Result<u64> {
        self.vacant(at)?;
        if self.now.nodes.len() >= self.limits.nodes {
            return Err(Errno::ENOSPC);
        }
        self.last_node += 1;
        let number = self.last_node;
        let node = Node {
            body: match what {
                New::File => Body::File(Content::default()),
                New::Folder => Body::Folder {
                    entries: BTreeMap::new(),
                    parent: at.folder,
                },
                New::Link(target) => Body::Link(target),
            },
            mode: owner.mode & 0o7777,
            uid: owner.uid,
            gid: owner.gid,
            changed: SystemTime::now(),
            links: 0,
            opens: 0,
            name: at.name.clone(),
        };
        // Adding the node to the durable image is harmless: it is unreachable until a link to it is durable.
        self.durable.nodes.insert(number, node.clone());
        self.now.nodes.insert(number, node);
        self.rename(Rename::Link {
            at: at.clone(),
            node: number,
        });
        Ok(number)
    }

    pub(crate) fn link(&mut self, node: u64, at: &Place) -> Result<()> {
        if self.node(node)?.is_folder() {
            return Err(Errno::EPERM);
        }
        self.vacant(at)?;
        self.rename(Rename::Link { at: at.clone(), node });
        Ok(())
    }

    pub(crate) fn unlink(&mut self, at: &Place) -> Result<()> {
        let node = self.lookup(at.folder, &at.name)?;
        if self.node(node)?.is_folder() {
            return Err(Errno::EISDIR);
        }
        self.rename(Rename::Unlink { at: at.clone() });
        Ok(())
    }

    pub(crate) fn remove_folder(&mut self, at: &Place) -> Result<()> {
        let node = self.lookup(at.folder, &at.name)?;
        let entries = self.node(node)?.entries().ok_or(Errno::ENOTDIR)?;
        if !entries.is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        self.rename(Rename::Unlink { at: at.clone() });
        Ok(())
    }

    /// Renames an entry. `replace` allows overwriting an existing target.
    pub(crate) fn move_name(&mut self, from: &Place, to: &Place, replace: bool) -> Result<()> {
        let node = self.lookup(from.folder, &from.name)?;
        match self.lookup(to.folder, &to.name) {
            Ok(_) if !replace => return Err(Errno::EEXIST),
            Ok(before) if before == node => return Ok(()),
            Ok(before) => {
                let folder = self.node(node)?.is_folder();
                match self.node(before)?.entries() {
                    Some(_) if !folder => return Err(Errno::EISDIR),
                    Some(entries) if !entries.is_empty() => return Err(Errno::ENOTEMPTY),
                    None if folder => return Err(Errno::ENOTDIR),
                    _ => {}
                }
            }
            Err(Errno::ENOENT) => self.vacant(to)?,
            Err(error) => return Err(error),
        }
        self.rename(Rename::Move {
            from: from.clone(),
            to: to.clone(),
        });
        Ok(())
    }

    pub(crate) fn exchange(&mut self, from: &Place, to: &Place) -> Result<()> {
        self.lookup(from.folder, &from.name)?;
        self.lookup(to.folder, &to.name)?;
        if from != to {
            self.rename(Rename::Exchange {
                from: from.clone(),
                to: to.clone(),
            });
        }
        Ok(())
    }

    fn vacant(&self, at: &Place) -> Result<()> {
        if at.name.len() > NAME_MAX {
            return Err(Errno::ENAMETOOLONG);
        }
        match self.lookup(at.folder, &at.name) {
            Ok(_) => Err(Errno::EEXIST),
            // A directory that was removed while still open accepts no new entries.
            Err(Errno::ENOENT) if self.node(at.folder)?.links > 0 => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn rename(&mut self, change: Rename) {
        let lost = self.now.rename(&change);
        if let Rename::Link { node, .. } = &change {
            *self.coming.entry(*node).or_default() += 1;
        }
        self.last_change += 1;
        let waiting = Waiting {
            change,
            journaled: false,
        };
        self.names.insert(self.last_change, waiting);
        if let Some(node) = lost {
            self.forget_unreachable(node);
        }
        self.write_back();
    }

    pub(crate) fn open(&mut self, node: u64) -> Result<()> {
        self.node_mut(node)?.opens += 1;
        Ok(())
    }

    pub(crate) fn close(&mut self, node: u64) {
        if let Ok(found) = self.node_mut(node) {
            found.opens = found.opens.saturating_sub(1);
            self.forget_unreachable(node);
        }
    }

    fn forget_unreachable(&mut self, node: u64) {
        let gone = |node: &Node| node.links == 0 && node.opens == 0;
        if self.now.nodes.get(&node).is_some_and(gone)
            && let Some(node_was) = self.now.nodes.remove(&node)
        {
            self.used -= node_was.content().map_or(0, Content::allocated);
            self.bury(node);
        }
    }

    /// Frees an unlinked node, or defers that while a durable or unsynced link still points to it.
    fn bury(&mut self, node: u64) {
        let named = self.durable.nodes.get(&node).is_some_and(|node| node.links > 0);
        if named || self.coming.contains_key(&node) {
            self.doomed.push(node);
        } else {
            self.durable.nodes.remove(&node);
            self.forget_edits(node, u64::MAX);
        }
    }

    /// Makes a directory change durable. After a batch of calls, the caller must call [`Store::reap`] to free nodes.
    fn settle_name(&mut self, change: &Rename) {
        self.durable.rename(change);
        if let Rename::Link { node, .. } = change
            && let Some(coming) = self.coming.get_mut(node)
        {
            *coming -= 1;
            if *coming == 0 {
                self.coming.remove(node);
            }
        }
    }

    fn reap(&mut self) {
        let doomed = std::mem::take(&mut self.doomed);
        doomed.into_iter().for_each(|node| self.bury(node));
    }

    pub(crate) fn read(&self, node: u64, offset: u64, len: usize) -> Result<Vec<u8>> {
        let content = self.node(node)?.content().ok_or(Errno::EISDIR)?;
        Ok(content.read(offset, len))
    }

    pub(crate) fn size(&self, node: u64) -> u64 {
        let content = self.now.nodes.get(&node).and_then(Node::content);
        content.map_or(0, Content::size)
    }

    pub(crate) fn write(&mut self, node: u64, offset: u64, bytes: Arc<[u8]>) -> Result<()> {
        let content = self.node(node)?.content().ok_or(Errno::EISDIR)?;
        if offset.saturating_add(bytes.len() as u64) > FILE_MAX {
            return Err(Errno::EFBIG);
        }
        if self.used + content.growth(offset, bytes.len()) > self.quota {
            return Err(Errno::ENOSPC);
        }
        self.edit(node, Edit::Write { offset, bytes })
    }

    pub(crate) fn resize(&mut self, node: u64, size: u64) -> Result<()> {
        if size > FILE_MAX {
            return Err(Errno::EFBIG);
        }
        self.edit(node, Edit::Resize { size })
    }

    /// Fails with ENOSPC unless `len` more bytes would fit. Reserves nothing, so a later write may still fail.
    pub(crate) fn reserve(&self, len: u64) -> Result<()> {
        match self.used.saturating_add(len) > self.quota {
            true => Err(Errno::ENOSPC),
            false => Ok(()),
        }
    }

    pub(crate) fn zero(&mut self, node: u64, offset: u64, len: u64) -> Result<()> {
        self.edit(node, Edit::Zero { offset, len })
    }

    fn edit(&mut self, node: u64, edit: Edit) -> Result<()> {
        let content = self.now.content_mut(node).ok_or(Errno::EINVAL)?;
        let before = content.allocated();
        edit.apply(content);
        self.used = self.used - before + content.allocated();
        self.node_mut(node)?.changed = SystemTime::now();
        self.last_change += 1;
        self.weight += edit.weight();
        self.edits.insert(self.last_change, (node, edit));
        self.of_file.entry(node).or_default().push(self.last_change);
        self.write_back();
        Ok(())
    }

    /// Changes a node's mode and owner. The change is durable at once, so a power loss never reverts it.
    pub(crate) fn set_owner(
        &mut self,
        node: u64,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<()> {
        self.node(node)?;
        for image in [&mut self.now, &mut self.durable] {
            if let Some(node) = image.nodes.get_mut(&node) {
                node.mode = mode.map_or(node.mode, |mode| mode & 0o7777);
                node.uid = uid.unwrap_or(node.uid);
                node.gid = gid.unwrap_or(node.gid);
            }
        }
        Ok(())
    }

    pub(crate) fn set_changed(&mut self, node: u64, at: SystemTime) -> Result<()> {
        self.node_mut(node)?.changed = at;
        Ok(())
    }

    /// Makes the file's edits up to change `upto` durable, and marks all directory changes up to there as journalled.
    pub(crate) fn sync_file(&mut self, node: u64, upto: u64) {
        let all = self.of_file.remove(&node).unwrap_or_default();
        let bound = all.partition_point(|number| *number <= upto);
        let edits: Vec<Edit> = all[..bound]
            .iter()
            .filter_map(|number| self.edits.remove(number).map(|(_, edit)| edit))
            .collect();
        self.weight -= edits.iter().map(Edit::weight).sum::<u64>();
        let only_writes = edits.iter().all(|edit| matches!(edit, Edit::Write { .. }));
        let present = self.now.nodes.get(&node).and_then(Node::content);
        if let Some(durable) = self.durable.content_mut(node) {
            for edit in &edits {
                match (edit, present) {
                    // These pages have not changed since the write, so the visible and the durable image can share
                    // them.
                    (Edit::Write { offset, bytes }, Some(present)) if only_writes && bound == all.len() => {
                        durable.share(present, *offset, bytes.len());
                    }
                    _ => edit.apply(durable),
                }
            }
        }
        if bound < all.len() {
            self.of_file.insert(node, all[bound..].to_vec());
        }
        self.journal(upto);
    }

    fn journal(&mut self, upto: u64) {
        for waiting in self.names.range_mut(..=upto).map(|(_, waiting)| waiting) {
            waiting.journaled = true;
        }
    }

    /// Makes a directory's changes durable. Includes earlier changes to other directories that its renames depend on.
    pub(crate) fn sync_folder(&mut self, folder: u64, upto: u64) {
        let mut folders = vec![folder];
        let mut ready = Vec::new();
        for (number, waiting) in self.names.range(..=upto).rev() {
            if waiting.change.folders().any(|folder| folders.contains(&folder)) {
                folders.extend(waiting.change.folders());
                ready.push(*number);
            }
        }
        for number in ready.into_iter().rev() {
            if let Some(waiting) = self.names.remove(&number) {
                self.settle_name(&waiting.change);
            }
        }
        self.journal(upto);
        self.reap();
    }

    /// Models a failed write-back: the pages are marked clean and stay visible, but no later sync writes them. Returns
    /// the number of bytes lost.
    pub(crate) fn forget_edits(&mut self, node: u64, upto: u64) -> u64 {
        let all = self.of_file.remove(&node).unwrap_or_default();
        let bound = all.partition_point(|number| *number <= upto);
        let edits = all[..bound].iter().filter_map(|number| self.edits.remove(number));
        let weight = edits.map(|(_, edit)| edit.weight()).sum();
        if bound < all.len() {
            self.of_file.insert(node, all[bound..].to_vec());
        }
        self.weight -= weight;
        weight
    }

    /// Makes the oldest changes durable when too many are unsynced.
    fn write_back(&mut self) {
        let limits = self.limits;
        let over = |store: &Store, share: u64| {
            store.weight > limits.unsynced_bytes / share
                || store.edits.len() + store.names.len() > limits.unsynced_changes / share as usize
        };
        if !over(self, 1) {
            return;
        }
        while over(self, 2) {
            let edit = self
                .edits
                .first_key_value()
                .map_or(u64::MAX, |(number, _)| *number);
            let name = self
                .names
                .first_key_value()
                .map_or(u64::MAX, |(number, _)| *number);
            if edit < name {
                self.write_back_edit();
            } else if let Some((_, waiting)) = self.names.pop_first() {
                self.settle_name(&waiting.change);
            }
        }
        self.reap();
    }

    fn write_back_edit(&mut self) {
        let Some((number, (node, edit))) = self.edits.pop_first() else {
            return;
        };
        self.weight -= edit.weight();
        if let Some(durable) = self.durable.content_mut(node) {
            edit.apply(durable);
        }
        if let Some(numbers) = self.of_file.get_mut(&node) {
            numbers.retain(|other| *other != number);
            if numbers.is_empty() {
                self.of_file.remove(&node);
            }
        }
    }

    /// Resets the visible image to the durable image, as a reboot does.
    pub(crate) fn restart(&mut self) {
        self.durable.sweep();
        self.now = self.durable.clone();
        self.edits.clear();
        self.of_file.clear();
        self.names.clear();
        self.coming.clear();
        self.doomed.clear();
        self.weight = 0;
        self.used = self.now.allocated();
    }
}
