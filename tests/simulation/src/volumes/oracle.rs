//! What must be true of the data of one volume, given only what pods have written and what users have agreed to lose.
//!
//! It never reads a PV or a generation, so it does not share the product's opinion about which copy is the newest.

use std::collections::BTreeMap;

use copepod_api::Timestamp;

use super::{
    VolumeInvariant, VolumeViolation,
    storage::{SimCopy, WriteSet},
};

#[derive(Default)]
pub struct WriteOracle {
    /// The writes that the serving copy must have.
    required: WriteSet,
    /// The writes that must be in a copy that does not expire. Those that a promotion loses stay in this set.
    protected: WriteSet,
    /// The writes that must be in some copy.
    existing: WriteSet,
    /// The writes that a disk has lost by going back in time. An unused copy may be the last one that has them.
    reverted: WriteSet,
    /// The writes that became part of the volume at each time.
    history: BTreeMap<Timestamp, WriteSet>,
}

impl WriteOracle {
    pub fn acknowledge(&mut self, write: WriteSet, now: Timestamp, is_given_up: bool) {
        self.protected |= write;
        self.existing |= write;
        if !is_given_up {
            self.require(write, now);
        }
    }

    /// Makes writes part of the volume. Those that a restore or an adoption brings back count as made at that time.
    pub fn require(&mut self, writes: WriteSet, now: Timestamp) {
        *self.history.entry(now).or_default() |= writes & !self.required;
        self.required |= writes;
    }

    pub fn writes_since(&self, time: Timestamp) -> WriteSet {
        self.history.range(time..).fold(0, |all, (_, writes)| all | writes)
    }

    /// Lets the volume continue without these writes.
    pub fn give_up(&mut self, writes: WriteSet) {
        self.required &= !writes;
    }

    /// Accepts an adopted copy as it is now, if its disk has gone back in time since the user chose it.
    pub fn accept_reverted(&mut self, writes: WriteSet) {
        self.give_up(self.reverted & !writes);
    }

    /// Records that a disk has gone back in time and lost `lost`. Lasting copies still have `remaining`, and the
    /// volume continues without `unnoticed`.
    pub fn revert_disk(&mut self, lost: WriteSet, remaining: WriteSet, unnoticed: WriteSet) {
        self.reverted = lost;
        self.destroy(!remaining);
        self.required &= !unnoticed;
    }

    /// Lets the writes of a copy that a user has replaced expire, unless the volume still needs them.
    pub fn allow_expiry(&mut self, writes: WriteSet) {
        self.protected &= !writes | self.required;
    }

    /// Lets the writes of a copy that a user has deleted vanish, unless the volume's own copy must have them.
    pub fn allow_deletion(&mut self, writes: WriteSet) {
        self.destroy(writes & (!self.required | self.reverted));
    }

    /// Records that no copy needs to have these writes. The volume must still not be served without them.
    pub fn destroy(&mut self, writes: WriteSet) {
        self.protected &= !writes;
        self.existing &= !writes;
    }

    /// Checks the copies that pods have mounted on nodes that were not given up. `None` is a deleted copy.
    pub fn check_serving(&self, mounted: &[Option<&SimCopy>]) -> Result<(), VolumeViolation> {
        if mounted.len() > 1 {
            return VolumeInvariant::OneWriter.violated(format!("pods write to {mounted:?}"));
        }

        let Some(copy) = mounted.first() else { return Ok(()) };
        let missing = self.required & !copy.map_or(0, |copy| copy.writes);
        if missing != 0 {
            return VolumeInvariant::NoLostWrite.violated(format!("{copy:?} is served without {missing:#x}"));
        }
        Ok(())
    }

    pub fn check_kept<'a>(&self, copies: impl Iterator<Item = &'a SimCopy>) -> Result<(), VolumeViolation> {
        let mut erased = self.existing;
        let mut expiring = self.protected;
        for copy in copies {
            erased &= !copy.writes;
            if !copy.marker.role.expires() {
                expiring &= !copy.writes;
            }
        }

        if erased != 0 {
            return VolumeInvariant::LastCopyKept.violated(format!("no copy has the writes {erased:#x}"));
        }
        if expiring != 0 {
            return VolumeInvariant::LastCopyKept.violated(format!("all copies of the writes {expiring:#x} expire"));
        }
        Ok(())
    }
}
