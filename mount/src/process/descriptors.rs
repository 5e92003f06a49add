//! Bundles the file descriptors that keep a [mount] alive, so that one process can pass them to another.
//!
//! `dqlite mount` runs as two processes. The user starts the *supervisor*, which starts a *worker* to answer
//! the kernel's requests.
//!
//! Applications must be able to keep their databases open while the worker is replaced, or while
//! `dqlite mount` is restarted. So the supervisor passes the descriptors to each new worker. If the
//! supervisor stops while files are open, the worker stays alive, and passes the descriptors to the next
//! supervisor. The descriptors refer to:
//!
//! * the in-memory file in which workers save the state of all SQLite connections;
//! * the local directory beneath the mount point, in which the mount stores SQLite's super-journals;
//! * each open `/dev/fuse`, together with an in-memory file of the requests that were read from it and are
//!   not answered yet;
//! * the temporary file that holds large transactions, if there is one.
//!
//! There can be more than one open `/dev/fuse`. Stopping `dqlite mount` detaches the file system from the
//! mount point. But for files that are already open, the kernel still sends requests to the old descriptor.
//! The next `dqlite mount` mounts again with a new descriptor, and serves both descriptors.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, fstat, memfd_create};
use rustix::io::Errno;

use super::channel::MountDescription;
use super::mount_point::PreparedMountPoint;
use super::mount_table::{self, FuseMount};
use crate::fuse::{self, Device, FuseRequest, Handler};
use crate::records::{self, MountRecords};
use crate::{log, open_files};

/// Maximum number of FUSE connections that are served. Each stop that unmounts leaves one behind, until its
/// last file is closed.
const DEVICES_MAX: usize = 120;

/// The descriptors of the current mount, and of earlier mounts at the same path that still have open files.
pub struct MountDescriptors {
    pub description: MountDescription,
    /// In-memory file in which workers save their state.
    pub records: OwnedFd,
    /// The directory that the mount hides.
    pub beneath: OwnedFd,
    /// The FUSE connections, with the newest last.
    pub devices: Vec<Arc<Device>>,
    /// File without a name in which workers keep large transactions. It is empty while there are none.
    pub spill: Option<OwnedFd>,
}

impl MountDescriptors {
    /// Mounts a new file system on a prepared directory. Keeps the records and the live FUSE connections of
    /// `earlier`, so that its open files continue to work.
    pub fn mount(
        path: &Path,
        beneath: PreparedMountPoint,
        allows_other: bool,
        earlier: Option<MountDescriptors>,
    ) -> Result<MountDescriptors, String> {
        let failed = |error: io::Error| format!("cannot create a file in memory: {error}");
        let (records, mut devices, spill) = match earlier {
            Some(earlier) => (earlier.records, earlier.devices, earlier.spill),
            None => {
                let created = memfd_create("dqlite-records", MemfdFlags::CLOEXEC);
                (created.map_err(|error| failed(error.into()))?, Vec::new(), None)
            }
        };
        devices.retain(|device| !device.has_ended());
        devices.push(Device::new(mount_table::attach(path, allows_other)?).map_err(failed)?.into());
        let number = mount_table::find(path)?.map(|mount| mount.number);
        let description = MountDescription { version: records::VERSION, path: path.into(), number };
        Ok(MountDescriptors { description, records, beneath: beneath.directory.into(), devices, spill })
    }

    /// Rebuilds the holdings from a message of another process.
    pub fn adopt(
        description: MountDescription,
        mut descriptors: Vec<OwnedFd>,
    ) -> io::Result<MountDescriptors> {
        // The spill file is optional, and all other descriptors come in pairs.
        let spill = if descriptors.len() % 2 == 1 { descriptors.pop() } else { None };
        let mut descriptors = descriptors.into_iter();
        let mut next_pair = || descriptors.next().zip(descriptors.next());
        let (records, beneath) = next_pair().ok_or_else(|| io::Error::other("descriptors are missing"))?;
        let devices =
            std::iter::from_fn(next_pair).map(|(fuse, inbox)| Ok(Device::adopt(fuse, inbox)?.into()));
        Ok(MountDescriptors {
            description,
            records,
            beneath,
            devices: devices.collect::<io::Result<_>>()?,
            spill,
        })
    }

    /// Returns the descriptors in the order that [`MountDescriptors::adopt`] expects.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let devices = self.devices.iter().flat_map(|device| device.descriptors());
        let spill = self.spill.as_ref().map(AsFd::as_fd);
        [self.records.as_fd(), self.beneath.as_fd()].into_iter().chain(devices).chain(spill).collect()
    }

    /// Returns whether a transaction has frames in the spill file.
    pub fn uses_spill_file(&self) -> bool {
        self.spill.as_ref().is_some_and(|file| !fstat(file).is_ok_and(|status| status.st_size == 0))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.description.path.as_ref()
    }

    /// Returns the mount table's entry for the newest mount, if that mount is alive and the path still leads
    /// to it.
    pub fn attached(&self) -> Option<FuseMount> {
        self.listed().filter(|_| self.devices.last().is_some_and(|device| !device.has_ended()))
    }

    /// Returns the entry like [`MountDescriptors::attached`], but also if the FUSE connection has ended. In
    /// that case the entry may belong to another mount that has reused the device number.
    pub fn listed(&self) -> Option<FuseMount> {
        let mount = mount_table::find(self.path()).ok()??;
        (Some(&mount.number) == self.description.number.as_ref()).then_some(mount)
    }

    /// Unmounts the newest mount if it is still attached to the path.
    pub fn unmount(&self) -> Result<(), String> {
        let shown = self.path().display();
        if self.attached().is_some() {
            mount_table::detach(self.path()).map_err(|error| format!("cannot unmount {shown}: {error}"))?;
        }
        Ok(())
    }

    /// Closes the oldest FUSE connections if there are more than `DEVICES_MAX`, which makes their open files
    /// fail. Must not be called while a worker is serving.
    pub fn limit_devices(&mut self) {
        let excess = self.devices.len().saturating_sub(DEVICES_MAX);
        if excess > 0 {
            log::say(&format!(
                "closing connections that have stayed open through {DEVICES_MAX} stops of the mount: restart \
                 their programs"
            ));
            refuse_requests(&self.devices[..excess]);
            self.dismiss(&self.devices[..excess]);
            self.devices.drain(..excess);
        }
    }

    /// Makes all SQLite connections fail permanently, and unmounts.
    pub fn end(&self) -> Result<(), String> {
        self.dismiss(&self.devices);
        self.unmount()
    }

    /// Ends the mount like [`MountDescriptors::end`], in the case that no worker is left to answer the
    /// kernel.
    pub fn end_unserved(&self) -> Result<(), String> {
        refuse_requests(&self.devices);
        self.end()
    }

    fn dismiss(&self, devices: &[Arc<Device>]) {
        if let Err(error) =
            MountRecords::open(&self.records).and_then(|all| open_files::fail_connections(&all, devices))
        {
            log::say(&format!("cannot read the records of the connections: {error}"));
        }
    }
}

/// Starts threads that fail all requests on `devices`. `MountDescriptors::dismiss` writes into the kernel's
/// page cache, and would otherwise wait forever behind a page fault that nobody answers.
fn refuse_requests(devices: &[Arc<Device>]) {
    struct Refusal;

    impl Handler for Refusal {
        fn handle(&self, _: &FuseRequest<'_>, _: &mut Vec<u8>) -> Result<(), Errno> {
            Err(Errno::NOTCONN)
        }
    }

    for device in devices {
        if let Err(error) = fuse::serve(device.clone(), Arc::new(Refusal), || {}) {
            log::say(&format!("cannot answer the requests that wait: {error}"));
        }
    }
}
