//! The measurements that the server passes to the control plane: the disk's usage, and the self-check's findings.

use crate::components::defects::Defect;
use crate::components::disk::DiskReport;
use crate::control::Control;

impl Control {
    /// Stores the latest disk measurement, which is shown in the cluster status and blocks new work if the disk is
    /// full.
    pub fn note_disk(&self, disk: DiskReport) {
        self.inner.disk.send_replace(disk);
    }

    pub(crate) fn disk(&self) -> DiskReport {
        *self.inner.disk.borrow()
    }

    /// Stores the result of the latest self-check, which is shown in the cluster status.
    pub fn note_defects(&self, defects: Vec<Defect>) {
        self.inner.defects.send_replace(defects);
    }

    /// Returns the result of the latest self-check.
    #[must_use]
    pub fn defects(&self) -> Vec<Defect> {
        self.inner.defects.borrow().clone()
    }
}
