//! Simulated disks, which lose unsynced writes when their node crashes.

use base_kv::sim::Disk;
use base_types::{Incarnation, NodeId, NodeRun};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use tempfile::TempDir;

/// State of a node that survives a stop or a crash: its simulated disk, its files, and the number of its starts.
pub(crate) struct NodeDisk {
    place: u64,
    wipes: Cell<u64>,
    starts: Cell<u64>,
    /// Other nodes that the node has found by gossip, each with whether it was shut down normally. A real node keeps
    /// them in a file.
    pub(crate) known: RefCell<BTreeMap<NodeId, (NodeRun, bool)>>,
    kv: RefCell<Disk>,
    files: RefCell<TempDir>,
    lies: bool,
}

fn files() -> std::io::Result<TempDir> {
    let memory = std::path::Path::new("/dev/shm");
    if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }
}

impl NodeDisk {
    /// Creates an empty disk for the node with index `place`. With `lies`, the disk reports a sync as done without
    /// doing it.
    pub(crate) fn new(place: usize, lies: bool) -> std::io::Result<Self> {
        let (wipes, starts) = (Cell::new(0), Cell::new(0));
        let (known, kv, files) = (RefCell::default(), RefCell::default(), files()?.into());
        let disk = Self { place: place as u64, wipes, starts, known, kv, files, lies };
        disk.tell_lies();
        Ok(disk)
    }

    fn tell_lies(&self) {
        if self.lies {
            self.kv.borrow().lie();
        }
    }

    /// Counts a start of the node and returns the identity of the started process. The count survives a crash, because
    /// a real node syncs it to its disk before use.
    pub(crate) fn start(&self) -> NodeRun {
        self.starts.set(self.starts.get() + 1);
        let node = NodeId((self.place + 1) * 100 + self.wipes.get());
        NodeRun { node, incarnation: Incarnation(self.starts.get()) }
    }

    /// Returns the index of the node with this id.
    pub(crate) fn place_of(node: NodeId) -> usize {
        (node.0 / 100 - 1) as usize
    }

    pub(crate) fn kv(&self) -> Disk {
        self.kv.borrow().clone()
    }

    pub(crate) fn files(&self) -> PathBuf {
        self.files.borrow().path().to_owned()
    }

    /// Cuts the power of the node, so that its disk loses the writes that were not synced.
    pub(crate) fn crash(&self) {
        self.kv.borrow().crash();
    }

    /// Replaces the disk with an empty one. The node comes back with another id at the same address.
    pub(crate) fn wipe(&self) -> std::io::Result<()> {
        self.wipes.set(self.wipes.get() + 1);
        self.starts.set(0);
        self.known.borrow_mut().clear();
        *self.kv.borrow_mut() = Disk::default();
        *self.files.borrow_mut() = files()?;
        self.tell_lies();
        Ok(())
    }
}
