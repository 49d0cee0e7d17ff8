//! The copies of one volume on one node. The methods model those of the same names in the agent's `LocalVolumes`.
//!
//! Each method is atomic here. The agent's own tests cover crashes between its renames.

use std::{collections::BTreeMap, fmt};

use copepod_api::{
    Timestamp,
    standby::{SourceFacts, StandbyMember, StandbyReason},
    volume_copies::{CopyClaim, CopyMarker, CopyRole, CopySuccessor, StandbyMarker},
};

/// A set of writes, with one bit for each.
pub type WriteSet = u128;

/// The error is the reason for which a node refuses an order.
pub type NodeResult<T> = Result<T, &'static str>;

#[derive(Clone, PartialEq)]
pub struct SimCopy {
    pub id: String,
    pub marker: CopyMarker,
    pub writes: WriteSet,
    pub created: Timestamp,
}

#[derive(Clone, Default, PartialEq)]
pub struct SimStorage {
    /// The directory that has the volume's name.
    pub live: Option<SimCopy>,
    pub standby: Option<SimCopy>,
    /// The files of a restore, with the name of its operation. They are no copy until they are installed.
    pub staged: Option<(String, SimCopy)>,
    /// The copies that were set aside, the newest last.
    old: Vec<SimCopy>,
    /// The generation of the last round that was sent, and the latest time that was stated in that generation.
    sent: Option<(u64, Timestamp)>,
    /// What `covers_until` returned for each directory when it was set aside, by its ID.
    covered: BTreeMap<String, Option<Timestamp>>,
}

impl SimStorage {
    pub fn copies(&self) -> impl Iterator<Item = &SimCopy> {
        self.live.iter().chain(&self.standby).chain(&self.old)
    }

    pub fn find(&self, id: &str) -> Option<&SimCopy> {
        self.copies().find(|copy| copy.id == id)
    }

    /// Writes to a mounted directory, which may have been renamed since it was mounted.
    pub fn write(&mut self, id: &str, write: WriteSet) {
        if let Some(copy) = self.live.iter_mut().chain(&mut self.old).find(|copy| copy.id == id) {
            copy.writes |= write;
        }
    }

    pub fn existing(&self) -> NodeResult<&SimCopy> {
        self.live.as_ref().ok_or("the directory is missing")
    }

    /// Returns the directory if a pod may get it for a PV of this generation.
    pub fn admit(&self, generation: u64) -> Option<&SimCopy> {
        self.live.as_ref().filter(|copy| !copy.marker.is_outdated(generation))
    }

    /// Returns the directory unless it is known to be obsolete.
    pub fn current(&self) -> Option<&SimCopy> {
        self.live.as_ref().filter(|copy| copy.marker.successor.is_none())
    }

    pub fn stamp(&mut self, generation: u64, claim: Option<CopyClaim>) -> NodeResult<u64> {
        let marker = &mut self.live.as_mut().ok_or("the directory is missing")?.marker;
        if marker.is_outdated(generation) {
            return Err("the directory is not the newest copy");
        }

        let generation = marker.generation.unwrap_or(generation);
        let claim = claim.map(|claim| claim.replacing(marker.claim.as_ref())).or(marker.claim.take());
        *marker = live_marker(generation, claim);
        Ok(generation)
    }

    pub fn supersede(&mut self, successor: &CopySuccessor, retires: bool) -> NodeResult<()> {
        let Some(SimCopy { marker, .. }) = &mut self.live else { return Ok(()) };
        if marker.generation > Some(successor.generation) {
            return Err("its copy is newer than the successor");
        }

        let has_own_writes = marker.role == CopyRole::Live && marker.successor.is_some();
        marker.successor = Some(successor.clone());
        if retires {
            self.set_aside(if has_own_writes { CopyRole::Abandoned } else { CopyRole::Moved });
        }
        Ok(())
    }

    /// Frees the volume's name. The directory gets `role`, unless it was superseded and so may have writes of its own.
    pub fn displace(&mut self, role: CopyRole) {
        self.set_aside(if self.current().is_some() { role } else { CopyRole::Abandoned });
    }

    pub fn adopt(&mut self, id: &str, at_least: u64, claim: &CopyClaim) -> NodeResult<u64> {
        let copy = self.delete_copy(id).ok_or("there is no such copy")?;
        let generation = at_least.max(self.generation_after()).max(after(&copy.marker));
        if copy.marker.role == CopyRole::Standby {
            self.set_aside(CopyRole::Abandoned);
        }

        self.install(copy, live_marker(generation, Some(claim.clone())));
        Ok(generation)
    }

    pub fn promote(&mut self, generation: u64, taken: Option<Timestamp>) -> NodeResult<u64> {
        if let Some(reached) = self.current().and_then(|copy| copy.marker.generation).filter(|own| *own >= generation) {
            return Ok(reached);
        }

        if self.standby_marker().is_some_and(|standby| Some(standby.taken) < taken) {
            return Err("its standby is older than expected");
        }

        let copy = self.standby.take().ok_or("it has no standby")?;
        let marker = live_marker(generation, copy.marker.claim.clone());
        self.set_aside(CopyRole::Abandoned);
        self.install(copy, marker);
        Ok(generation)
    }

    /// Returns the marker that a restore will write.
    pub fn restored_marker(&self, at_least: u64) -> CopyMarker {
        let claim = self.live.as_ref().and_then(|copy| copy.marker.claim.clone());
        live_marker(at_least.max(self.generation_after()), claim)
    }

    pub fn install(&mut self, copy: SimCopy, marker: CopyMarker) {
        if let Some(replaced) = &mut self.live {
            replaced.marker.replaced_by = marker.generation;
        }
        self.displace(CopyRole::Replaced);
        self.live = Some(SimCopy { marker, ..copy });
    }

    pub fn take_staged(&mut self, operation: &str) -> Option<SimCopy> {
        self.staged.take_if(|(own, _)| own == operation).map(|(_, copy)| copy)
    }

    pub fn delete_copy(&mut self, id: &str) -> Option<SimCopy> {
        if let Some(index) = self.old.iter().position(|copy| copy.id == id) {
            return Some(self.old.remove(index));
        }
        self.live.take_if(|copy| copy.id == id).or_else(|| self.standby.take_if(|copy| copy.id == id))
    }

    /// Checks that the volume may overwrite its standbys, and returns its generation.
    pub fn open_round(&mut self, member: &StandbyMember) -> Result<u64, StandbyReason> {
        self.existing().map_err(|_| StandbyReason::SourceLost)?;
        let generation = self.stamp(member.generation, None).map_err(|_| StandbyReason::SourceOlder)?;

        let newest = self.sent.filter(|(own, _)| *own == generation).map(|(_, newest)| newest);
        let facts = SourceFacts { generation, newest, was_emptied: false };
        let replaced =
            member.replaced.map(|taken| StandbyMarker { generation: member.generation, taken, ..Default::default() });
        let doubt = member.standby.iter().chain(&replaced).find_map(|standby| facts.doubt(standby));
        doubt.map_or(Ok(generation), Err)
    }

    pub fn covers_until(&self, copy: &SimCopy) -> Option<Timestamp> {
        if copy.marker.role != CopyRole::Live {
            return self.covered.get(&copy.id).copied().flatten();
        }

        let sent = self.sent.filter(|(generation, _)| *generation == copy.marker.generation.unwrap_or(0));
        Some(sent.map_or(Timestamp::UNIX_EPOCH, |(_, newest)| newest))
    }

    pub fn record_sent(&mut self, generation: u64, taken: Timestamp) {
        self.sent = Some((generation, taken));
    }

    /// Checks that a round may be committed. `base` is the standby that it continues, if it sends only changes.
    pub fn check_round(&self, next: &SimCopy, base: Option<&StandbyMarker>) -> NodeResult<()> {
        if base.is_some_and(|base| self.standby_marker().is_none_or(|own| own.pass != base.pass)) {
            return Err("the standby has changed during the round");
        }
        if self.standby.iter().chain(self.current()).any(|own| own.marker.generation > next.marker.generation) {
            return Err("the standby is of a later generation, or has been promoted");
        }
        Ok(())
    }

    pub fn apply_part(&mut self, next: SimCopy, has_base: bool) {
        if has_base && let Some(standby) = &mut self.standby {
            standby.marker = next.marker;
            standby.writes = next.writes;
            return;
        }

        self.set_standby_aside(next.marker.standby.as_ref());
        self.standby = Some(next);
    }

    pub fn drop_standby(&mut self, taken: Option<Timestamp>) {
        if self.standby_marker().map(|standby| standby.taken) <= taken {
            self.set_standby_aside(None);
        }
    }

    pub fn standby_marker(&self) -> Option<&StandbyMarker> {
        self.standby.as_ref()?.marker.standby.as_ref()
    }

    fn set_standby_aside(&mut self, next: Option<&StandbyMarker>) {
        let Some(mut copy) = self.standby.take() else { return };
        let own = copy.marker.standby.take().expect("a standby has a marker");
        let later = next.filter(|next| own.generation < next.generation);
        if later.is_some() {
            copy.marker.role = CopyRole::Abandoned;
        } else {
            copy.marker.role = CopyRole::Replaced;
            copy.marker.generation = None;
        }

        let StandbyMarker { source, generation, .. } = later.unwrap_or(&own);
        copy.marker.successor = Some(CopySuccessor { node: source.clone(), generation: *generation });
        self.old.push(copy);
    }

    fn set_aside(&mut self, role: CopyRole) {
        let Some(mut copy) = self.live.take() else { return };
        let until = self.covers_until(&copy);
        self.covered.insert(copy.id.clone(), until);
        copy.marker.role = role;
        // Of a volume that moves back and forth, the agent keeps one old copy.
        self.old.pop_if(|last| last.marker.role == CopyRole::Moved && role == CopyRole::Moved);
        self.old.push(copy);
    }

    fn generation_after(&self) -> u64 {
        self.live.as_ref().map_or(0, |copy| after(&copy.marker))
    }
}

impl fmt::Debug for SimCopy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CopyMarker { role, generation, successor, .. } = &self.marker;
        write!(out, "{} {role:?} {generation:?} writes {:#x}", self.id, self.writes)?;
        successor.iter().try_for_each(|next| write!(out, " superseded by {} {}", next.node, next.generation))
    }
}

fn live_marker(generation: u64, claim: Option<CopyClaim>) -> CopyMarker {
    CopyMarker { generation: Some(generation), claim, ..CopyMarker::default() }
}

fn after(marker: &CopyMarker) -> u64 {
    marker.generation.max(marker.successor.as_ref().map(|successor| successor.generation)).unwrap_or(0) + 1
}
