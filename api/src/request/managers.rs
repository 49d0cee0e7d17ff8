//! The field managers of the command line, which the registry treats as one.

/// The field manager of `copepod apply`. The other commands have this name too, from their user agent.
pub const CLI_MANAGER: &str = "copepod";

/// Restores an earlier pod template. Its fields count as applied, so the next manifest replaces the template as a
/// whole. Otherwise the two would mix, as in a probe with two handlers.
pub const ROLLBACK_MANAGER: &str = "copepod-rollback";

/// The commands that grant access, such as `user add`. Servers confine all that such a transaction grants, including
/// what was granted before.
pub const GRANT_MANAGER: &str = "copepod-grant";
