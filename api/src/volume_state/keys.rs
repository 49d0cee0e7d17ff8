//! The names of the annotations that store a volume's state. `VolumeMarks` and `ClaimMarks` say what they mean.

pub(super) const OPERATION_KEY: &str = "local.copepod.io/operation";
pub(super) const GENERATION_KEY: &str = "local.copepod.io/generation";
pub(super) const CREATED_KEY: &str = "local.copepod.io/created";
pub(super) const MOVE_KEY: &str = "local.copepod.io/move";
pub(super) const MOVING_TO_KEY: &str = "local.copepod.io/moving-to";
pub(super) const RETURNS_TO_KEY: &str = "local.copepod.io/returns-to";
pub(super) const LEFTOVERS_KEY: &str = "local.copepod.io/leftovers";
pub(super) const MOVED_FROM_KEY: &str = "local.copepod.io/moved-from";
pub(super) const PROMOTING_KEY: &str = "local.copepod.io/promoting";
pub(super) const HELD_KEY: &str = "local.copepod.io/held";
pub(super) const UNVERIFIED_KEY: &str = "local.copepod.io/unverified";
pub(super) const MISSING_ON_KEY: &str = "local.copepod.io/missing-on";
pub(super) const ADOPTED_FROM_KEY: &str = "local.copepod.io/adopted-from";
pub(super) const STANDBY_NODE_KEY: &str = "local.copepod.io/standby-node";
pub(super) const STANDBY_INTERVAL_KEY: &str = "local.copepod.io/standby-interval";
pub(super) const ADOPT_KEY: &str = "local.copepod.io/adopt";
pub(super) const AWAITS_RESTORE_KEY: &str = "copepod.io/awaits-restore";
